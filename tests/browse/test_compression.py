"""The estimate of the gain from value compression, and the actual saving."""

import contextlib
import json
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from clustrio.node.client.channel import Command
from clustrio.node.core import IS_COMPILED
from clustrio.node.core.store.dictionaries import MissingLibraryError
from clustrio.tools.browse import compression
from clustrio.tools.browse.cli import BrowsePort, main
from clustrio.tools.browse.packed_forms import inline_form
from clustrio.tools.browse.view import DataView
from clustrio.tools.common.wire import Caller
from clustrio.tools.dev.browser import CHROMIUM, Browser

from ..support.servers import start_clustrio, start_redis
from ..support.waiting import wait_for
from .conftest import address_of, ask, info_of
from .test_page import see

pytestmark = pytest.mark.slow

COUNT = 900


@contextlib.contextmanager
def connected(start: Callable[[], Any]) -> Iterator[Caller]:
    with start() as server, contextlib.closing(Caller(server.port, 120)) as client:
        yield client


@pytest.fixture(params=["clustrio", pytest.param("redis", marks=pytest.mark.redis_server)])
def client(request: pytest.FixtureRequest) -> Iterator[Caller]:
    with connected(start_clustrio if request.param == "clustrio" else start_redis) as client:
        yield client


def fill(client: Caller, write: Callable[[str, random.Random], Command], prefix: str = "k") -> None:
    dice = random.Random(prefix)
    client.send(*(write(f"{prefix}:{number}", dice) for number in range(COUNT)))
    assert not any(isinstance(client.read(), Exception) for _ in range(COUNT))


def document(key: str, dice: random.Random, count: int = 12) -> Command:
    rows = [{"customer": "a private name", "order": dice.randbytes(6).hex()} for _ in range(count)]
    return ("SET", key, json.dumps(rows), "EX", 9999)


def profile(key: str, dice: random.Random) -> Command:
    fields = [(f"setting-number-{n}", dice.choice(("enabled", "disabled"))) for n in range(20)]
    return ("HSET", key, "token", dice.randbytes(20).hex(), *(it for row in fields for it in row))


def estimate(view: DataView) -> Any:
    found = ask(view, "compression", again=True)
    while found.get("is_growing"):
        found = ask(view, "compression")
    return found


def test_the_memory_is_divided_by_what_compression_can_do(view: DataView, client: Caller) -> None:
    fill(client, document)
    fill(client, lambda key, _: ("SET", key, "x" * 63), "short")
    # A dictionary would shrink these if it were measured on its own training values.
    fill(client, lambda key, dice: ("SET", key, dice.randbytes(100)), "random")
    client.call("SET", "large", "x" * 500_000)
    client.call("XADD", "stream", "*", "a", "b")
    changes = info_of(client, "persistence", "rdb_changes_since_last_save")
    found = estimate(view)
    parts = found["parts"]
    assert parts["too_short"] == pytest.approx(63 * COUNT, rel=0.25)
    assert parts["incompressible"] == pytest.approx(100 * COUNT, rel=0.25)
    assert 500_000 < parts["not_inline"] < 600_000
    assert parts["saved"] > 2 * parts["compressed"] > 0
    assert sum(parts.values()) == found["plain_bytes"] == found["compressed_bytes"] + parts["saved"]
    assert found["read_keys"] == 3 * COUNT
    assert found["notes"] == []
    assert "private" not in json.dumps(found)
    assert info_of(client, "persistence", "rdb_changes_since_last_save") == changes


def test_reading_is_bounded(
    view: DataView, client: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compression, "READ_BYTES", 100_000)
    fill(client, document)
    found = estimate(view)
    assert 100 < found["read_keys"] < 200
    assert found["plain_bytes"] == pytest.approx(found["current_bytes"], rel=0.3)


def test_what_prevents_an_estimate_is_explained(
    view: DataView, client: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> None:
        raise MissingLibraryError("pip install 'clustrio[compression]'")

    assert "no keys" in estimate(view)["error"]
    client.call("MSET", "a", "x" * 100, "b", "y" * 100)
    view.sample.restart()
    found = estimate(view)
    assert (found["ratio"], "too few values" in found["notes"][0]) == (1, True)
    client.call("ACL", "SETUSER", "default", "-getrange")
    assert "+@read" in estimate(view)["next"]
    monkeypatch.setattr(compression, "load_zstd", fail)
    assert "clustrio[compression]" in estimate(view)["next"]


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
def test_only_small_values_are_inline(type_name: str, reply: Any, size: int | None) -> None:
    form = inline_form(type_name, reply)
    assert (None if form is None else len(form)) == size


@pytest.mark.parametrize("reply", [None, b"", 1, [], [b"0", []], [b"0", [1]], [b"a"], OSError()])
def test_other_replies_are_rejected(reply: Any) -> None:
    for type_name in ("string", "hash", "zset"):
        with pytest.raises(ValueError, match="isn't"):
            inline_form(type_name, reply)


@pytest.mark.skipif(not IS_COMPILED, reason="the estimate is for the compiled core")
def test_the_estimate_matches_the_actual_saving(capsys: pytest.CaptureFixture[str]) -> None:
    def printed(*words: str) -> str:
        assert main([str(address_of(server)), "--connect-timeout", "60", *words]) == 0
        return capsys.readouterr().out

    with connected(start_clustrio) as server:
        fill(server, lambda key, dice: document(key, dice, 80))
        fill(server, profile, "profile")
        server.call("SET", "ballast", bytes(8 << 20))
        before = json.loads(printed("--compression", "--json"))
        assert not before["actual"]["is_enabled"]
        assert "in Clustrio with compression" in printed("--compression")
        server.call("CONFIG", "SET", "maxmemory", "16mb", "value-compression", "yes")
        wait_for(lambda: int(info_of(server, "memory", "compression_values")) >= 2 * COUNT - 10)
        after = json.loads(printed("--compression", "--json"))
        assert after["estimate"] is None
        expected = before["estimate"]["parts"]["saved"]
        assert after["actual"]["saved_bytes"] == pytest.approx(expected, rel=0.1)
        assert "compression: saves" in printed("--print")


@pytest.mark.skipif(CHROMIUM is None, reason="there is no chromium (apt-get install chromium)")
@pytest.mark.timeout(300)
def test_the_page_only_reads_values_on_request(view: DataView, client: Caller) -> None:
    fill(client, document)
    with BrowsePort(view) as port, Browser() as browser:
        browser.open(port.page)
        see(browser, "#gain", "Would compression help?")
        assert not info_of(client, "commandstats", "cmdstat_getrange")
        browser.evaluate("document.querySelector('#compression button').click()")
        see(browser, "#gain", "times as many keys")
        see(browser, "#compression", "Key names and overhead")
        assert browser.problems == []
