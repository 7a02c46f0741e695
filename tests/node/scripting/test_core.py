"""Scripts and transactions that the compiled core runs, without Python if possible."""

import gc

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.node.persistence.aof_buffer import AofBuffer
from clustrio.node.scripting.scripts import Scripts

from ..harness import MemoryNode, unobserved_node

_GET = "return redis.call('GET', KEYS[1])"


@pytest.mark.posix  # The Windows wheels of lupa don't export Lua's C API.
@pytest.mark.skipif(not IS_COMPILED, reason="there is no compiled core")
@pytest.mark.parametrize("is_logged", [False, True])
def test_usual_scripts_and_transactions_stay_in_the_core(
    is_logged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = unobserved_node()
    if is_logged:
        node.machine.keyspace.effects.add_consumer(AofBuffer(node.clock))
    sha = node.call("SCRIPT", "LOAD", _GET)

    def fail(*words: object) -> bytes:
        raise AssertionError("called Python")

    for name in (b"MULTI", b"SET", b"GET"):
        node.machine.gate.commands[name].function = fail
    monkeypatch.setattr(node.machine.gate, "run", fail)
    monkeypatch.setattr(node.machine.parts[Scripts].interpreter, "run_chunk", fail)
    assert node.call("SET", "k", "v") == "OK"
    assert node.call("EVAL", _GET, 1, "k") == b"v"
    assert node.call("EVALSHA", sha, 1, "k") == b"v"
    replies = node.send(("MULTI",), ("SET", "k", 1), ("GET", "k"), ("EXEC",))
    assert replies == ["OK", "QUEUED", "QUEUED", ["OK", b"1"]]


def test_scripts_and_transactions_have_the_rights_of_their_user() -> None:
    node = unobserved_node()
    node.call("ACL", "SETUSER", "app", "on", "nopass", "~*", "+eval", "+multi", "+exec", "+set")
    client = node.connect()
    assert client.call("AUTH", "app", "") == "OK"
    script = "return redis.call(unpack(ARGV))"
    assert client.call("EVAL", script, 0, "SET", "k", 1) == "OK"
    assert "can't run this command" in client.call("EVAL", script, 0, "DEL", "k")
    assert client.send(("MULTI",), ("SET", "k", 2)) == ["OK", "QUEUED"]
    node.call("ACL", "SETUSER", "app", "-set")
    assert "NOPERM" in client.call("EXEC")[0]
    assert "can't run this command" in client.call("EVAL", script, 0, "SET", "k", 3)
    assert node.call("GET", "k") == b"1"


def test_changes_of_scripts_and_transactions_are_logged_together() -> None:
    node = unobserved_node()
    feed = AofBuffer(node.clock)
    node.machine.keyspace.effects.add_consumer(feed)
    one, two = "redis.call('SET', 'a', 1)", "redis.call('SET', 'b', 2)"
    for script in (
        one,
        one + two,
        "redis.call('TIME')" + two,
        one + "redis.call('APPEND', 'a', 1)",
    ):
        node.call("EVAL", script, 0)
    node.send(("MULTI",), ("SET", "c", 1), ("GET", "c"), ("EXEC",))
    node.send(("MULTI",), ("SET", "c", 1), ("SET", "d", 1), ("EXEC",))
    words = [line for line in b"".join(feed.take()).decode().split("\r\n") if line.isalpha()]
    assert " ".join(words) == (
        "SELECT SET a MULTI SET a SET b EXEC SET b MULTI SET a APPEND a EXEC "
        "SET c MULTI SET c SET d EXEC"
    )


@pytest.mark.slow
def test_lua_keeps_little_of_what_it_has_freed(node: MemoryNode) -> None:
    scripts = node.machine.parts[Scripts]
    fill = "local t = {} for i = 1, 40000 do t[i] = {string.rep('x', i % 300) .. i} end return #t"
    for _ in range(2):
        node.call("EVAL", "collectgarbage()", 0)
        before_bytes = scripts.lua_bytes
        assert node.call("EVAL", fill, 0) == 40000
        assert scripts.lua_bytes > before_bytes + 8_000_000
        node.call("EVAL", "collectgarbage() collectgarbage()", 0)
        assert scripts.lua_bytes < before_bytes + 2_000_000
        node.call("SCRIPT", "FLUSH")
        gc.collect()  # Lua is closed now, which the sanitizers watch.
