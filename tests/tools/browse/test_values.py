"""How the data browser shows streams, module types and the slow log."""

import contextlib
import pickle
import zlib
from collections.abc import Iterator
from typing import Any

import pytest

from clustrio import Server
from clustrio.tools.browse.view import DataView
from clustrio.tools.common.wire import LocalConnection

from .conftest import CONNECTION_OPTIONS, address_of, info_field, recording_slowlog, request_view


@pytest.fixture
def client() -> Iterator[LocalConnection]:
    with Server() as server, contextlib.closing(LocalConnection(server.port, 120)) as client:
        yield client


def read_key(view: DataView, key: str, cursor: str = "") -> Any:
    return request_view(view, "key", key=key, cursor=cursor)


def test_data_browser_counts_hyperloglog_without_modifying_it(
    view: DataView, client: LocalConnection
) -> None:
    client.call("PFADD", "visitors", "a", "b", "c")
    client.call("SET", "corrupt", b"HYLL\1" + bytes(20))
    before = info_field(client, "persistence", "rdb_changes_since_last_save")
    assert read_key(view, "visitors")["decoded"]["estimated_count"] == 3
    assert "corrupt" in read_key(view, "corrupt")["note"]
    assert info_field(client, "persistence", "rdb_changes_since_last_save") == before


def test_data_browser_decodes_pickle_in_hash_field_and_flags_truncated_one(
    view: DataView, client: LocalConnection
) -> None:
    data = pickle.dumps(("app.send", [1]))
    client.call("HSET", "job", "data", zlib.compress(data))
    client.call("SET", "truncated", data[:-3])
    assert read_key(view, "job")["rows"][0]["pickle"] == '["app.send", [1]]'
    assert "can't be decoded" in read_key(view, "truncated")["note"]


def test_data_browser_shows_stream_groups_and_pending_entries(
    view: DataView, client: LocalConnection
) -> None:
    for number in (1, 2, 3):
        client.call("XADD", "orders", f"{number}-0", "state", "paid")
    client.call("XGROUP", "CREATE", "orders", "billing", 0)
    client.call("XREADGROUP", "GROUP", "billing", "ada", "COUNT", 2, "STREAMS", "orders", ">")
    (group,) = read_key(view, "orders")["groups"]
    assert (group["name"], group["pending_count"], group["lag"]) == ("billing", 2, 1)
    assert [each[:2] for each in group["consumers"]] == [["ada", 2]]
    assert [each[:2] for each in group["pending"]] == [["1-0", "ada"], ["2-0", "ada"]]


def test_data_browser_pages_time_series_newest_first(
    view: DataView, client: LocalConnection
) -> None:
    for number in range(1, 103):
        client.call("TS.ADD", "heat", number, 1.5, "LABELS", "room", "hall")
    first = read_key(view, "heat")
    assert (first["length"], first["rows"][0]["cells"]) == (102, ["102", "1.5"])
    assert ["labels", "room hall"] in first["properties"]
    assert [row["cells"][0] for row in read_key(view, "heat", first["next"])["rows"]] == ["2", "1"]


def test_data_browser_pages_vector_set_by_element_name(
    view: DataView, client: LocalConnection
) -> None:
    pytest.importorskip("numpy")
    for number in range(21):
        client.call("VADD", "docs", "VALUES", 2, 1, 0, f"doc{number:02}", "SETATTR", '{"a":1}')
    first = read_key(view, "docs")
    assert (first["length"], len(first["rows"])) == (21, 20)
    (row,) = read_key(view, "docs", first["next"])["rows"]
    assert row["cells"] == ["doc20", "1, 0", '{"a":1}']
    assert "cursor" in read_key(view, "docs", "not hexadecimal")["error"]


def test_data_browser_shows_length_and_properties_of_module_types(
    view: DataView, client: LocalConnection
) -> None:
    lines = (
        "BF.ADD bloom a; CF.ADD cuckoo a; CMS.INITBYDIM cms 10 2; CMS.INCRBY cms a 1; "
        "TOPK.RESERVE top 3; TOPK.ADD top a; TDIGEST.CREATE digest; TDIGEST.ADD digest 1; "
        "ARSET array 0 a"
    )
    for line in lines.split("; "):
        client.call(*line.split())
    for key in ("bloom", "cuckoo", "cms", "top", "digest", "array"):
        found = read_key(view, key)
        assert (found["length"], bool(found["properties"])) == (1, True), key


def test_data_browser_omits_internal_commands_from_slow_log(client: LocalConnection) -> None:
    with recording_slowlog(client):
        client.call("REPLCONF", "listening-port", 1)
        client.call("GET", "key")
    with contextlib.closing(DataView([address_of(client)], CONNECTION_OPTIONS)) as view:
        names = {each["command"] for each in request_view(view, "activity")["slow"]["commands"]}
    assert names & {"GET", "REPLCONF"} == {"GET"}
