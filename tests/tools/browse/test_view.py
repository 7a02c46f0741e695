"""Tests for the data browser's backend, which must enforce its limits whatever the page
requests.
"""

import contextlib
import json
import time
import urllib.error
import urllib.request
from types import SimpleNamespace
from typing import Any

import pytest
from attrs import evolve

import clustrio
from clustrio.tools.browse import nodes
from clustrio.tools.browse.cli import main
from clustrio.tools.browse.keys import OVERLONG_KEYS_NOTE
from clustrio.tools.browse.view import DataView
from clustrio.tools.common.wire import LocalConnection

from .conftest import (
    CONNECTION_OPTIONS,
    WIDE_HASH_FIELD_COUNT,
    address_of,
    info_field,
    recording_slowlog,
    request_view,
)

pytestmark = pytest.mark.slow


def changes_since_last_save(client: LocalConnection) -> str:
    return info_field(client, "persistence", "rdb_changes_since_last_save")


def test_locked_data_browser_rejects_all_write_commands(
    view: DataView, client: LocalConnection
) -> None:
    before = changes_since_last_save(client)
    for line in (
        "SET text x",
        '"s\\x45t" text x',
        "GETDEL text",
        "GETEX text PERSIST",
        "SORT list ALPHA STORE sorted",
        "EVAL \"redis.call('del', 'text')\" 0",
        "EVAL_RO 'while true do end' 0",
        "SCRIPT FLUSH",
        "FUNCTION FLUSH",
        "PUBLISH channel hello",
        "XGROUP CREATE stream group 0",
        "BITFIELD text SET u8 0 1",
    ):
        assert request_view(view, "console", line=line)["is_locked"], line
    forged: Any = {"command": ["DEL", "text"], "if": [], "version": ""}
    assert request_view(view, "change", **forged)["is_locked"]
    forged |= {"command": ["GET", "text"], "if": ["GETDEL", "text"]}
    assert request_view(view, "change", **forged)["is_locked"]
    assert request_view(view, "console", line="STRLEN list")["reply"].startswith(
        "(error) WRONGTYPE"
    )
    assert request_view(view, "console", line="HGET hash name")["reply"] == '"Ada"'
    assert changes_since_last_save(client) == before


def test_data_browser_relocks_after_timeout_and_can_forbid_unlocking(
    view: DataView, client: LocalConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    request_view(view, "lock", unlock=True)
    assert request_view(view, "console", line="DEL nothing")["reply"] == "(integer) 0"
    later_s = time.time() + 15 * 60
    monkeypatch.setattr(time, "time", lambda: later_s)
    assert request_view(view, "console", line="DEL nothing")["is_locked"]
    with contextlib.closing(
        DataView([address_of(client)], CONNECTION_OPTIONS, may_unlock=False)
    ) as strict:
        assert "cannot be unlocked" in request_view(strict, "lock", unlock=True)["error"]
        assert request_view(strict, "console", line="DEL nothing")["is_locked"]


def test_data_browser_console_never_sends_blocking_or_dangerous_commands(
    view: DataView, client: LocalConnection
) -> None:
    request_view(view, "lock", unlock=True)
    client.call("CONFIG", "RESETSTAT")
    text = (
        "KEYS *; FLUSHALL; MONITOR; SHUTDOWN; BLPOP nothing 0; SUBSCRIBE x; MULTI; SELECT 1; SAVE; "
        "CONFIG SET maxmemory 1; REPLICAOF 127.0.0.1 1; GET huge; MGET text huge; HGETALL wide; "
        "GETRANGE huge 0 -1; GETRANGE huge 0 99999999; SET huge x GET; DUMP wide; HKEYS wide; "
        "SCAN 0 COUNT 1 COUNT 9999999; HRANDFIELD hash -9999999; DEL wide; CONFIG GET requirepass"
    )
    lines = text.split("; ")
    for line in lines:
        assert "error" in request_view(view, "console", line=line), line
    for name in {line.split()[0].lower() for line in lines}:
        assert not info_field(client, "commandstats", f"cmdstat_{name}"), name
    for line in ("GETRANGE huge -3 -1", "HGET wide f7", "HSCAN wide 0", "LRANGE list 0 -1"):
        assert "error" not in request_view(view, "console", line=line), line


def test_data_browser_reads_large_values_in_chunks(view: DataView, client: LocalConnection) -> None:
    def sent() -> int:
        return int(info_field(client, "stats", "total_net_output_bytes"))

    before = sent()
    huge, wide, bomb = (
        request_view(view, "key", key=key, cursor="") for key in ("huge", "wide", "bomb")
    )
    assert sent() - before < 200_000
    assert (huge["length"], huge["version"], wide["length"]) == (
        100_000_000,
        None,
        WIDE_HASH_FIELD_COUNT,
    )
    assert request_view(view, "key", key="huge", cursor="99999997")["text"] == "end"
    assert request_view(view, "key", key="wide", cursor=wide["next"])["rows"][0] not in wide["rows"]
    assert "too long" in bomb["note"]
    assert request_view(view, "key", key="pickled", cursor="")["decoded"] == {"a": 1}
    rows = {
        row["cells"][0]: row for row in request_view(view, "key", key="hash", cursor="")["rows"]
    }
    assert (rows["long"]["version"], rows["long"]["lengths"]) == (None, [4, 5000])


def test_data_browser_skips_oversized_key_name_or_element_and_shows_rest(
    client: LocalConnection,
) -> None:
    huge = "x" * 4_000_001
    client.call("SELECT", 5)
    try:
        client.call("MSET", huge, 1, *(f"key:{n}" for n in range(400)))
        client.call("RPUSH", "list", huge, *range(300))
        with contextlib.closing(DataView([address_of(client)], CONNECTION_OPTIONS, 5)) as view:
            while (memory := request_view(view, "memory"))["is_growing"]:
                pass
            found = request_view(view, "search", pattern="*x*", cursors=None)
            first = request_view(view, "key", key="list", cursor="")
            second = request_view(view, "key", key="list", cursor=first["next"])
    finally:
        client.call("FLUSHDB")
        client.call("SELECT", 0)
    assert memory["notes"] == found["notes"] == [OVERLONG_KEYS_NOTE]
    assert memory["keys"] > 150
    assert "more than 4 MB" in first["note"]
    assert second["rows"][0]["cells"][0] == first["next"]


@pytest.mark.nightly
def test_data_browser_throttles_more_when_node_has_other_traffic(
    view: DataView, client: LocalConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    passed_s = [1000.0]
    replies = nodes.Node.call_pipeline

    def take_a_while(node: nodes.Node, commands: list[Any]) -> object:
        passed_s.append(0.01 * len(commands))
        return replies(node, commands)

    def seconds_for_batches(foreign_count: int) -> float:
        started_s = sum(passed_s)
        for _ in range(100):
            for _ in range(foreign_count):
                client.call("PING")
            node.rate_limited_pipeline([("PING",)])
        return sum(passed_s) - started_s

    clock = SimpleNamespace(monotonic=lambda: sum(passed_s), sleep=passed_s.append)
    monkeypatch.setattr(nodes, "time", clock)
    monkeypatch.setattr(nodes.Node, "call_pipeline", take_a_while)
    with contextlib.closing(nodes.Node(address_of(client), view.nodes, 1)) as node:
        assert seconds_for_batches(0) < 3
        assert seconds_for_batches(2) > 18


def test_data_browser_edit_fails_if_value_changed_concurrently(
    view: DataView, client: LocalConnection
) -> None:
    client.call("HSET", "raced", "a", "1")
    has_field_ttls = client.call("COMMAND", "INFO", "HEXPIRE") != [None]
    (row,) = request_view(view, "key", key="raced", cursor="")["rows"]
    change: Any = {"command": ["HSET", "raced", "a", "\\xff"], "if": ["HGET", "raced", "a"]}
    request_view(view, "lock", unlock=True)
    client.call("HSET", "raced", "a", "2")
    assert "someone else" in request_view(view, "change", **change, version=row["version"])["error"]
    client.call("HSET", "raced", "a", "1")
    if has_field_ttls:
        client.call("HEXPIRE", "raced", 5000, "FIELDS", 1, "a")
    assert request_view(view, "change", **change, version=row["version"]) == {}
    assert client.call("HGET", "raced", "a") == b"\xff"
    assert not has_field_ttls or client.call("HPERSIST", "raced", "FIELDS", 1, "a") == [1]
    client.call("DEL", "raced")


def test_data_browser_shows_restricted_acl_user_only_permitted_data(
    client: LocalConnection,
) -> None:
    client.call("ACL", "SETUSER", "few", "on", ">a@b", "~l*", "+@read", "+@connection", "-memory")
    access = evolve(CONNECTION_OPTIONS, user="few", password="a@b")
    with contextlib.closing(DataView([address_of(client)], access)) as view:
        activity = request_view(view, "activity")
        memory = request_view(view, "memory")
        assert "refuses INFO" in activity["notes"][0]
        assert "refuses SLOWLOG" in activity["slow"]["note"]
        assert [each["pattern"] for each in memory["patterns"]] == ["list"]
        assert "refuses MEMORY USAGE" in memory["notes"][0]
        assert request_view(view, "key", key="list", cursor="")["length"] == 150
        assert "NOPERM" in request_view(view, "key", key="text", cursor="")["error"]
    assert main([f"redis://few:a%40b@{address_of(client)}", "--show", "list"]) == 0
    assert main([f"redis://few:wrong@{address_of(client)}", "--show", "list"]) == 1


def test_browse_cli_prints_same_results_as_web_page(
    view: DataView, client: LocalConnection, capsys: pytest.CaptureFixture[str]
) -> None:
    def printed(*args: str) -> str:
        assert main([str(address_of(client)), "--connect-timeout", "60", *args]) == 0
        return capsys.readouterr().out

    with recording_slowlog(client):
        client.call("LRANGE", "list", 0, -1)
    while (memory := request_view(view, "memory"))["is_growing"]:
        pass
    found = json.loads(printed("--json"))
    assert not found["memory"]["is_estimate"]
    assert found["memory"]["patterns"][0]["pattern"] == memory["patterns"][0]["pattern"] == "huge"
    assert ("LRANGE", "list") in [(it["command"], it["key"]) for it in found["slow"]["commands"]]
    assert "% expire  wide" in printed("--print")
    assert printed("--find", "bin:*").endswith("bin:\\xff\\x00\\x5cx41\n1 key\n")
    assert json.loads(printed("--json", "--show", "cached"))["decoded"]["id"] == 2**63 + 1


def test_server_browse_requires_token_and_stops_with_server() -> None:
    def post(**headers: str) -> Any:
        headers["Content-Type"] = "application/json"
        body = b'{"key": "k", "cursor": ""}'
        try:
            with urllib.request.urlopen(
                urllib.request.Request(f"{url}key", body, headers)
            ) as reply:
                return json.load(reply)["text"]
        except urllib.error.HTTPError as refusal:
            with refusal:
                return refusal.code

    with clustrio.Server(options={"requirepass": "a/b"}) as server:
        server.client().set("k", "v")
        url, token = server.browse().split("#")
        assert server.browse() == f"{url}#{token}"
        assert post(Authorization=f"Bearer {token}") == "v"
        assert post() == post(Authorization=f"Bearer {token}", Origin="http://example.org") == 403
        assert post(Authorization=f"Bearer {token}", Host="example.org") == 403
    with pytest.raises(urllib.error.URLError):
        post()
