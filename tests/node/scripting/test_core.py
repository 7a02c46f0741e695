"""Scripts and transactions that the compiled core runs, without Python if possible."""

import gc

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.node.persistence.aof_buffer import AofBuffer
from clustrio.node.scripting.scripts import ScriptCache

from ...support.memory_node import MemoryNode, node_without_effect_recording

_GET_SCRIPT = "return redis.call('GET', KEYS[1])"


@pytest.mark.posix  # The Windows wheels of lupa don't export Lua's C API.
@pytest.mark.skipif(not IS_COMPILED, reason="there is no compiled core")
@pytest.mark.parametrize("is_logged", [False, True])
def test_simple_scripts_and_transactions_run_in_core_without_python(
    is_logged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = node_without_effect_recording()
    if is_logged:
        node.machine.keyspace.effects.add_consumer(AofBuffer(node.clock))
    sha = node.call("SCRIPT", "LOAD", _GET_SCRIPT)

    def fail(*args: object) -> bytes:
        raise AssertionError("called Python")

    for name in (b"MULTI", b"SET", b"GET"):
        node.machine.gate.commands_by_original_name[name].function = fail
    monkeypatch.setattr(node.machine.gate, "check_and_run", fail)
    monkeypatch.setattr(node.machine.parts[ScriptCache].interpreter, "run_chunk", fail)
    assert node.call("SET", "k", "v") == "OK"
    assert node.call("EVAL", _GET_SCRIPT, 1, "k") == b"v"
    assert node.call("EVALSHA", sha, 1, "k") == b"v"
    replies = node.send(("MULTI",), ("SET", "k", 1), ("GET", "k"), ("EXEC",))
    assert replies == ["OK", "QUEUED", "QUEUED", ["OK", b"1"]]


def test_scripts_and_transactions_enforce_acl_of_calling_user() -> None:
    node = node_without_effect_recording()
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


def test_aof_wraps_multi_write_scripts_and_transactions_in_multi_exec() -> None:
    node = node_without_effect_recording()
    feed = AofBuffer(node.clock)
    node.machine.keyspace.effects.add_consumer(feed)
    one = "redis.call('SET', 'a', 1)"
    two = "redis.call('SET', 'b', 2)"
    for script in (
        one,
        one + two,
        "redis.call('TIME')" + two,
        one + "redis.call('APPEND', 'a', 1)",
    ):
        node.call("EVAL", script, 0)
    node.send(("MULTI",), ("SET", "c", 1), ("GET", "c"), ("EXEC",))
    node.send(("MULTI",), ("SET", "c", 1), ("SET", "d", 1), ("EXEC",))
    tokens = [line for line in b"".join(feed.drain()).decode().split("\r\n") if line.isalpha()]
    assert " ".join(tokens) == (
        "SELECT SET a MULTI SET a SET b EXEC SET b MULTI SET a APPEND a EXEC "
        "SET c MULTI SET c SET d EXEC"
    )


@pytest.mark.slow
def test_lua_releases_most_memory_after_garbage_collection(node: MemoryNode) -> None:
    scripts = node.machine.parts[ScriptCache]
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
