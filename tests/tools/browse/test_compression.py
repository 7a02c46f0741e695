"""The estimate of the gain from value compression, and the actual saving."""

import contextlib
import json
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from clustrio.node.cluster_client.channel import Command
from clustrio.node.core import IS_COMPILED
from clustrio.node.core.store.dictionaries import MissingLibraryError
from clustrio.tools.browse import compression
from clustrio.tools.browse.cli import BrowseServer, main
from clustrio.tools.browse.packed_forms import encode_inline
from clustrio.tools.browse.view import DataView
from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.dev.browser import Browser

from ...support.browser import requires_browser
from ...support.servers import start_clustrio, start_redis
from ...support.waiting import wait_for
from .conftest import address_of, info_field, request_view
from .test_page import wait_for_text

pytestmark = pytest.mark.slow

KEY_COUNT = 900


@contextlib.contextmanager
def client_of_new_server(start: Callable[[], Any]) -> Iterator[LocalConnection]:
    with start() as server, contextlib.closing(LocalConnection(server.port, 120)) as client:
        yield client


@pytest.fixture(params=["clustrio", pytest.param("redis", marks=pytest.mark.redis_server)])
def client(request: pytest.FixtureRequest) -> Iterator[LocalConnection]:
    with client_of_new_server(
        start_clustrio if request.param == "clustrio" else start_redis
    ) as client:
        yield client


def fill(
    client: LocalConnection, write: Callable[[str, random.Random], Command], prefix: str = "k"
) -> None:
    rng = random.Random(prefix)
    client.send(*(write(f"{prefix}:{number}", rng) for number in range(KEY_COUNT)))
    assert not any(isinstance(client.read(), Exception) for _ in range(KEY_COUNT))


def set_json_command(key: str, rng: random.Random, count: int = 12) -> Command:
    rows = [{"customer": "a private name", "order": rng.randbytes(6).hex()} for _ in range(count)]
    return ("SET", key, json.dumps(rows), "EX", 9999)


def hset_profile_command(key: str, rng: random.Random) -> Command:
    fields = [(f"setting-number-{n}", rng.choice(("enabled", "disabled"))) for n in range(20)]
    return ("HSET", key, "token", rng.randbytes(20).hex(), *(it for row in fields for it in row))


def wait_for_estimate(view: DataView) -> Any:
    found = request_view(view, "compression", again=True)
    while found.get("is_growing"):
        found = request_view(view, "compression")
    return found


def test_compression_estimate_breaks_down_memory_by_compressibility(
    view: DataView, client: LocalConnection
) -> None:
    fill(client, set_json_command)
    fill(client, lambda key, _: ("SET", key, "x" * 63), "short")
    # A dictionary would shrink these if it were measured on its own training values.
    fill(client, lambda key, rng: ("SET", key, rng.randbytes(100)), "random")
    client.call("SET", "large", "x" * 500_000)
    client.call("XADD", "stream", "*", "a", "b")
    changes = info_field(client, "persistence", "rdb_changes_since_last_save")
    found = wait_for_estimate(view)
    parts = found["parts"]
    assert parts["too_short"] == pytest.approx(63 * KEY_COUNT, rel=0.25)
    assert parts["incompressible"] == pytest.approx(100 * KEY_COUNT, rel=0.25)
    assert 500_000 < parts["not_inline"] < 600_000
    assert parts["saved"] > 2 * parts["compressed"] > 0
    assert sum(parts.values()) == found["plain_bytes"] == found["compressed_bytes"] + parts["saved"]
    assert found["read_keys"] == 3 * KEY_COUNT
    assert found["notes"] == []
    assert "private" not in json.dumps(found)
    assert info_field(client, "persistence", "rdb_changes_since_last_save") == changes


def test_compression_estimate_reads_limited_number_of_bytes(
    view: DataView, client: LocalConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compression, "READ_BUDGET_BYTES", 100_000)
    fill(client, set_json_command)
    found = wait_for_estimate(view)
    assert 100 < found["read_keys"] < 200
    assert found["plain_bytes"] == pytest.approx(found["current_bytes"], rel=0.3)


def test_compression_estimate_explains_why_it_is_unavailable(
    view: DataView, client: LocalConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> None:
        raise MissingLibraryError("this Python was built without zstd")

    assert "no keys" in wait_for_estimate(view)["error"]
    client.call("MSET", "a", "x" * 100, "b", "y" * 100)
    view.sample.restart()
    found = wait_for_estimate(view)
    assert (found["ratio"], "too few values" in found["notes"][0]) == (1, True)
    client.call("ACL", "SETUSER", "default", "-getrange")
    assert "+@read" in wait_for_estimate(view)["next"]
    monkeypatch.setattr(compression, "load_zstd", fail)
    assert "without zstd" in wait_for_estimate(view)["next"]


@pytest.mark.parametrize(
    ("type_name", "reply", "size"),
    [
        ("string", bytes(65_000), 65_000),
        ("string", bytes(65_001), None),
        ("hash", [b"0", [b"a", bytes(300)]], 307),
        ("hash", [b"7", [b"a", b"b"]], None),
        ("hash", [b"0", [b"a", bytes(1025)]], None),
        ("hash", [b"0", [b"a", bytes(65)] * 17], None),
        ("set", [b"0", [b"1", b"70000"]], 10),
        ("set", [b"0", [b"a"] * 129], None),
        ("zset", [b"a", b"1.5", b"b", b"inf"], 26),
        ("zset", [bytes(65), b"1"], None),
        ("list", [b"abc"] * 2, 10),
        ("list", [b"abc"] * 300, None),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_inline_form_returns_none_for_values_too_large_to_inline(
    type_name: str, reply: Any, size: int | None
) -> None:
    form = encode_inline(type_name, reply)
    assert (None if form is None else len(form)) == size


@pytest.mark.parametrize("reply", [None, b"", 1, [], [b"0", []], [b"0", [1]], [b"a"], OSError()])
def test_inline_form_raises_value_error_for_malformed_replies(reply: Any) -> None:
    for type_name in ("string", "hash", "zset"):
        with pytest.raises(ValueError, match="isn't"):
            encode_inline(type_name, reply)


@pytest.mark.nightly
@pytest.mark.skipif(not IS_COMPILED, reason="the estimate is for the compiled core")
def test_compression_estimate_matches_actual_saving(capsys: pytest.CaptureFixture[str]) -> None:
    def printed(*args: str) -> str:
        assert main([str(address_of(server)), "--connect-timeout", "60", *args]) == 0
        return capsys.readouterr().out

    with client_of_new_server(start_clustrio) as server:
        fill(server, lambda key, rng: set_json_command(key, rng, 80))
        fill(server, hset_profile_command, "profile")
        server.call("SET", "ballast", bytes(8 << 20))
        before = json.loads(printed("--compression", "--json"))
        assert not before["actual"]["is_enabled"]
        assert "in Clustrio with compression" in printed("--compression")
        server.call("CONFIG", "SET", "maxmemory", "16mb", "value-compression", "yes")
        wait_for(
            lambda: int(info_field(server, "memory", "compression_values")) >= 2 * KEY_COUNT - 10
        )
        after = json.loads(printed("--compression", "--json"))
        assert after["estimate"] is None
        expected = before["estimate"]["parts"]["saved"]
        assert after["actual"]["saved_bytes"] == pytest.approx(expected, rel=0.1)
        assert "compression: saves" in printed("--print")


@pytest.mark.nightly
@requires_browser
@pytest.mark.timeout(300)
def test_data_browser_reads_values_for_compression_estimate_only_on_click(
    view: DataView, client: LocalConnection
) -> None:
    fill(client, set_json_command)
    with BrowseServer(view) as port, Browser() as browser:
        browser.page.goto(port.page_url)
        wait_for_text(browser, "#gain", "Would compression help?")
        assert not info_field(client, "commandstats", "cmdstat_getrange")
        browser.page.evaluate("document.querySelector('#compression button').click()")
        wait_for_text(browser, "#gain", "times as many keys")
        wait_for_text(browser, "#compression", "Key names and overhead")
        assert browser.page_errors == []
