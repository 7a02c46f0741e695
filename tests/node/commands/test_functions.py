"""Tests for the state that FUNCTION and FCALL keep, and for what they propagate. Their errors are
compared with a real server in `tests/differential`.
"""

from itertools import count
from typing import Final

import pytest

from clustrio.node.dispatch.context import NodeContext

from ...support.engines import REDIS_7_4
from ...support.memory_node import DecodedReply, MemoryNode
from ...support.raw import RawClient
from ...support.servers import client_of, start_clustrio
from ...support.waiting import wait_for

_LIBRARY_SHEBANG: Final = "#!lua name=lib\n"
_LIBRARY: Final = (
    _LIBRARY_SHEBANG
    + """
redis.register_function('echo', function(keys, args) return {keys, args} end)
redis.register_function('put', function(keys) return redis.call('set', keys[1], 'v') end)
redis.register_function{
    function_name = 'peek', callback = function(keys) return redis.call('get', keys[1]) end,
    flags = {'no-writes', 'allow-stale'}, description = 'Reads.'}
redis.register_function('fail', function() error('boo') end)
redis.register_function('spoil', function() x = 1 end)
local count = 0
redis.register_function('count', function() count = count + 1 return count end)
redis.register_function('keys', function() return KEYS end)
"""
)
#: A replica returns this error for a write function, which proves that the function exists there.
_READONLY_ERROR: Final = b"READONLY You can't write against a read only replica."


def _node_with_library() -> MemoryNode:
    node = MemoryNode()
    assert node.call("FUNCTION", "LOAD", _LIBRARY) == b"lib"
    return node


def _library_names(node: MemoryNode) -> set[bytes]:
    return {library[1] for library in node.call("FUNCTION", "LIST")}


def _library_with_one_function(library: str, function: str) -> str:
    return f"#!lua name={library}\nredis.register_function('{function}', function() return 1 end)"


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("x = 1", "user_function:2: Attempt to modify a readonly table"),
        ("while true do end", "FUNCTION LOAD timeout"),
    ],
)
def test_failed_function_load_replace_keeps_old_library(code: str, reason: str) -> None:
    node = _node_with_library()
    # Each timer reading advances by 100 ms, so the time limit is reached quickly.
    readings = count(step=100_000_000)
    node.machine.parts[NodeContext].timer_ns = lambda: next(readings)
    library_code = f"{_LIBRARY_SHEBANG}local new = redis.register_function new('new', new) {code}"
    reply = node.call("FUNCTION", "LOAD", "REPLACE", library_code)
    assert reply == f"ERR Error registering functions: ERR {reason}"
    assert node.call("FCALL", "new", 0) == "ERR Function not found"
    assert node.call("FCALL", "ECHO", 1, "k", "a") == [[b"k"], [b"a"]]


def test_library_local_variables_persist_across_fcalls_until_reload() -> None:
    node = _node_with_library()
    assert [node.call("FCALL", "count", 0) for _ in range(3)] == [1, 2, 3]
    # Reloading the library resets its state.
    node.call("FUNCTION", "LOAD", "REPLACE", _LIBRARY)
    assert node.call("FCALL", "count", 0) == 1


def test_register_function_fails_outside_function_load() -> None:
    node = MemoryNode()
    body = "local r = redis.register_function r('f', function() r('g', r) end)"
    node.call("FUNCTION", "LOAD", _LIBRARY_SHEBANG + body)
    reply = node.call("FCALL", "f", 0)
    assert reply.startswith("ERR redis.register_function can only be called on FUNCTION LOAD")
    assert "nil value" in node.call("EVAL", "redis.register_function('g', redis.log)", 0)


def test_function_list_and_stats_describe_loaded_library() -> None:
    node = MemoryNode()
    node.call("HELLO", 3)
    code = _LIBRARY_SHEBANG + (
        "redis.register_function{function_name = 'f', callback = redis.log, description = 'd', "
        "flags = {'allow-oom', 'NO-WRITES'}}"
    )
    node.call("FUNCTION", "LOAD", code)
    function_info = {b"name": b"f", b"description": b"d", b"flags": ["no-writes", "allow-oom"]}
    library = {b"library_name": b"lib", b"engine": b"LUA", b"functions": [function_info]}
    assert node.call("FUNCTION", "LIST") == [library]
    library[b"library_code"] = code.encode()
    assert node.call("FUNCTION", "LIST", "WITHCODE", "LIBRARYNAME", "L?B") == [library]
    assert node.call("FUNCTION", "LIST", "LIBRARYNAME", "x*") == []
    assert node.call("FUNCTION", "STATS") == {
        b"running_script": None,
        b"engines": {b"LUA": {b"libraries_count": 1, b"functions_count": 1}},
    }


def test_function_names_must_be_unique_case_insensitively() -> None:
    node = MemoryNode()
    node.call("FUNCTION", "LOAD", _library_with_one_function("one", "f"))
    reply = node.call("FUNCTION", "LOAD", _library_with_one_function("two", "F"))
    assert reply == "ERR Function F already exists"
    reply = node.call("FUNCTION", "LOAD", _library_with_one_function("one", "g"))
    assert reply == "ERR Library 'one' already exists"
    assert (
        node.call("FUNCTION", "LOAD", "REPLACE", _library_with_one_function("one", "F")) == b"one"
    )
    assert node.call("FUNCTION", "DELETE", "one") == "OK"
    assert node.call("FCALL", "f", 0) == "ERR Function not found"


@pytest.mark.parametrize(
    ("policy", "reply", "names"),
    [
        ("APPEND", "ERR Library one already exists", {b"one", b"other"}),
        ("REPLACE", "OK", {b"one", b"two", b"other"}),
        ("flush", "OK", {b"one", b"two"}),
    ],
)
def test_function_restore_honors_append_replace_and_flush_policies(
    policy: str, reply: str, names: set[bytes]
) -> None:
    source, target = MemoryNode(), MemoryNode()
    for name in ("one", "two"):
        source.call("FUNCTION", "LOAD", _library_with_one_function(name, f"of_{name}"))
    target.call("FUNCTION", "LOAD", _library_with_one_function("one", "old"))
    target.call("FUNCTION", "LOAD", _library_with_one_function("other", "of_other"))
    assert target.call("FUNCTION", "RESTORE", source.call("FUNCTION", "DUMP"), policy) == reply
    assert _library_names(target) == names
    is_new = reply == "OK"
    assert target.call("FCALL", "of_one" if is_new else "old", 0) == 1


def test_function_restore_rejects_duplicate_function_and_bad_checksum() -> None:
    source, target = MemoryNode(), MemoryNode()
    source.call("FUNCTION", "LOAD", _library_with_one_function("one", "f"))
    target.call("FUNCTION", "LOAD", _library_with_one_function("other", "f"))
    payload = source.call("FUNCTION", "DUMP")
    for policy in ("APPEND", "REPLACE"):
        reply = target.call("FUNCTION", "RESTORE", payload, policy)
        assert reply == "ERR Function f already exists"
    assert _library_names(target) == {b"other"}
    broken = payload[:-1] + bytes([payload[-1] ^ 1])
    reply = target.call("FUNCTION", "RESTORE", broken)
    assert reply == "ERR DUMP payload version or checksum are wrong"


def test_successful_function_subcommands_are_propagated_verbatim() -> None:
    node = MemoryNode()
    payload = _node_with_library().call("FUNCTION", "DUMP")
    code = _library_with_one_function("one", "f")
    requests = [
        ("FUNCTION", "LOAD", code),
        ("FUNCTION", "LOAD", code),
        ("FUNCTION", "DELETE", "one"),
        ("FUNCTION", "DELETE", "one"),
        ("FUNCTION", "RESTORE", payload, "APPEND"),
        ("FUNCTION", "FLUSH"),
    ]
    for request in requests:
        node.call(*request)
    sent = [request for index, request in enumerate(requests) if index not in (1, 3)]
    expected = [[w.encode() if isinstance(w, str) else w for w in request] for request in sent]
    assert node.take_propagated() == expected


def test_fcall_is_propagated_as_its_effects() -> None:
    node = _node_with_library()
    node.take_batches()
    assert node.call("FCALL", "put", 1, "k") == "OK"
    assert node.take_propagated() == [[b"set", b"k", b"v"]]
    assert node.call("FCALL_RO", "peek", 1, "k") == b"v"
    assert node.take_propagated() == []


def test_fcall_and_function_delete_run_in_order_inside_multi() -> None:
    node = _node_with_library()
    node.call("MULTI")
    for args in (
        ("FCALL", "put", 1, "k"),
        ("FUNCTION", "DELETE", "lib"),
        ("FCALL", "put", 1, "k"),
    ):
        assert node.call(*args) == "QUEUED"
    assert node.call("EXEC") == ["OK", "OK", "ERR Function not found"]


def test_info_memory_counts_functions_and_libraries() -> None:
    node = _node_with_library()
    text = node.call("INFO", "memory").decode()
    assert "number_of_functions:7\r\n" in text
    assert "number_of_libraries:1\r\n" in text
    assert "used_memory_vm_functions:0\r\n" not in text
    node.call("FUNCTION", "FLUSH")
    assert "used_memory_vm_functions:0\r\n" in node.call("INFO", "memory").decode()


def _wait_for_reply(client: RawClient, *request: str, value: DecodedReply) -> None:
    wait_for(lambda: client.call(*request).value == value)


@pytest.mark.slow
@pytest.mark.redis_model
@pytest.mark.parametrize("is_ours", [True, False])
def test_functions_replicate_to_and_from_redis_and_survive_restart(is_ours: bool) -> None:
    options = ("--repl-diskless-sync-delay", "0", "--appendonly", "yes")
    starts = (start_clustrio, REDIS_7_4.start) if is_ours else (REDIS_7_4.start, start_clustrio)
    put = "redis.register_function('{}', function(k) return redis.call('incr', k[1]) end)"
    with starts[0](*options) as primary, starts[1]("--appendonly", "yes") as replica:
        with client_of(primary) as primary_client, client_of(replica) as replica_client:
            # The first function arrives in the snapshot, and the second in the replication stream.
            primary_client.call("FUNCTION", "LOAD", _LIBRARY_SHEBANG + put.format("old"))
            replica_client.call("REPLICAOF", "127.0.0.1", str(primary.port))
            _wait_for_reply(replica_client, "FCALL_RO", "old", "0", value=_READONLY_ERROR)
            primary_client.call("FUNCTION", "LOAD", "REPLACE", _LIBRARY_SHEBANG + put.format("new"))
            assert primary_client.call("FCALL", "new", "1", "k").value == 1
            primary_client.call("EVAL", "redis.call('incr', 'k') redis.call('incr', 'k')", "0")
            _wait_for_reply(replica_client, "GET", "k", value=b"3")
            assert replica_client.call("FCALL_RO", "new", "0").value == _READONLY_ERROR
            assert replica_client.call("FCALL", "old", "0").value == b"ERR Function not found"
            replica_client.call("REPLICAOF", "NO", "ONE")
            _wait_for_reply(replica_client, "FCALL", "new", "1", "k", value=4)
            for client in (replica_client, primary_client):
                client.call("DEBUG", "RELOAD")
                assert client.call("FCALL", "new", "1", "other").value == 1
        for server in (primary, replica):
            server.restart()
            with client_of(server) as client:
                assert client.call("FCALL", "new", "1", "other").value == 2
