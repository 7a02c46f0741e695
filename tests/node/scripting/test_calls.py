"""Tests of command replies as scripts see them. Short and long arrays must convert the same way,
whether Lua or the node parses them.
"""

import re

import pytest

from clustrio.node.data.effects import PropagationTarget
from clustrio.node.data.propagation import CommandStream

from ...support.memory_node import MemoryNode

_ELEMENT_TYPES_SCRIPT = (
    "local out = {} for i, x in ipairs(redis.call(unpack(ARGV))) do "
    "out[i] = type(x) .. ':' .. tostring(x) end return out"
)


@pytest.mark.parametrize("count", [0, 1, 3, 10, 200, 999, 1000, 1001, 1500])
def test_redis_call_returns_arrays_of_any_length(count: int) -> None:
    node = MemoryNode()
    values = [f"value {number}" for number in range(count)]
    if values:
        node.call("RPUSH", "list", *values)
    script = "return redis.call('LRANGE', 'list', 0, -1)"
    assert node.call("EVAL", script, 0) == [value.encode() for value in values]
    assert node.call("EVAL", "redis.setresp(3) " + script, 0) == [v.encode() for v in values]
    assert node.call("EVAL", "return #redis.call('LRANGE', 'list', 0, -1)", 0) == count


@pytest.mark.parametrize(
    "value", ["x", "x" * 100, "", "a\n+b", "a\r\n+OK\r\n" * 20, "\0\r\n$5\r\n"]
)
def test_redis_call_converts_bulk_strings_to_strings_and_nulls_to_false(value: str) -> None:
    node = MemoryNode()
    node.call("SET", "key", value)
    reply = node.call("EVAL", _ELEMENT_TYPES_SCRIPT, 0, "MGET", "key", "missing", "key", "missing")
    text = f"string:{value}".encode()
    assert reply == [text, b"boolean:false", text, b"boolean:false"]


def test_redis_call_converts_integer_replies_to_lua_numbers() -> None:
    node = MemoryNode()
    node.call("SADD", "set", *range(30))
    members = [*range(30), "missing"] * 2
    reply = node.call("EVAL", _ELEMENT_TYPES_SCRIPT, 0, "SMISMEMBER", "set", *members)
    assert reply == [*[b"number:1"] * 30, b"number:0"] * 2


def test_redis_call_converts_nested_arrays_and_status_replies() -> None:
    node = MemoryNode()
    for number in range(20):
        node.call("XADD", "stream", f"{number + 1}-1", "field", "value")
    script = "local r = redis.call('XRANGE', 'stream', '-', '+') return {#r, r[20][2][2], r[1][1]}"
    assert node.call("EVAL", script, 0) == [20, b"value", b"1-1"]
    script = "return type(redis.call('COMMAND', 'INFO', 'get')[1][3][1].ok)"
    assert node.call("EVAL", script, 0) == b"string"
    assert node.call(
        "EVAL", _ELEMENT_TYPES_SCRIPT, 0, "COMMAND", "GETKEYS", "MGET", *"abcdefghijklmnop"
    ) == [f"string:{name}".encode() for name in "abcdefghijklmnop"]


@pytest.mark.parametrize(
    ("word", "expected"),
    [
        ("0", b"0"),
        ("-0", b"0"),
        ("1e15", b"1000000000000000"),
        ("2^53 - 1", b"9007199254740991"),
        ("2^53", b"9007199254740992"),
        ("1e17", b"100000000000000000"),
        ("-2^63", b"-9223372036854776000"),
        ("99.5", b"99.5"),
        ("0.1", b"0.1"),
        ("1/0", b"inf"),
    ],
)
def test_redis_call_formats_lua_number_arguments_as_strings(word: str, expected: bytes) -> None:
    node = MemoryNode()
    for before in (0, 8):
        padding_args = "'x', " * before
        script = (
            f"redis.call('RPUSH', 'list', {padding_args}{word}) "
            "return redis.call('LPOP', 'list', 9)"
        )
        assert node.call("EVAL", script, 0) == [*[b"x"] * before, expected]


def test_redis_call_accepts_as_many_arguments_as_unpack_allows() -> None:
    node = MemoryNode()
    script = "local a = {} for i = 1, ARGV[1] do a[i] = i end return redis.call('RPUSH', 'l', %s)"
    assert node.call("EVAL", script % "unpack(a)", 0, 7999) == 7999
    assert node.call("LRANGE", "l", -1, -1) == [b"7999"]
    assert "too many results to unpack" in node.call("EVAL", script % "unpack(a)", 0, 8000)
    assert node.call("EVAL", script % "unpack(a, 1, 7997)", 0, 7999) == 7999 + 7997


def test_blocking_commands_in_script_return_immediately() -> None:
    node = MemoryNode()
    node.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
    for call, reply in (
        ("'XREAD', 'BLOCK', 0, 'STREAMS', 's', '$'", None),
        ("'XREADGROUP', 'GROUP', 'g', 'c', 'BLOCK', 0, 'STREAMS', 's', '>'", None),
        ("'BLPOP', 'l', 0", None),
        ("'WAIT', 1, 0", 0),
        ("'WAITAOF', 0, 1, 0", [0, 0]),
    ):
        assert node.call("EVAL", f"return redis.call({call})", 0) == reply, call


def test_eval_ro_rejects_publish_and_spublish() -> None:
    node = MemoryNode()
    for command in ("PUBLISH", "SPUBLISH"):
        reply = node.call("EVAL_RO", f"return redis.call('{command}', 'a', 'b')", 0)
        assert reply.startswith("ERR Write commands are not allowed from read-only scripts.")


def test_time_is_frozen_in_script_until_busy_reply_threshold() -> None:
    node = MemoryNode()
    timestamps = iter(range(1_000_000, 9_000_000, 7))
    node.clock.exact_us = lambda: next(timestamps)
    script = "return {redis.call('TIME')[2], redis.call('TIME')[2]}"
    assert node.call("EVAL", script, 0) == [b"0", b"0"]
    assert node.call("EVAL", script, 0) == [b"7", b"7"]
    node.call("CONFIG", "SET", "busy-reply-threshold", 1)
    script = "local first = redis.call('TIME')[2] while redis.call('TIME')[2] == first do end"
    assert node.call("EVAL", script, 0) is None


def test_redis_call_skips_resp3_attributes() -> None:
    node = MemoryNode(enable_debug_command="yes")
    node.call("DEBUG", "SET-DISABLE-DENY-SCRIPTS", 1)
    script = "redis.setresp(3) return redis.call('DEBUG', 'PROTOCOL', 'ATTRIB')"
    assert node.call("EVAL", script, 0) == b"Some real reply following the attribute"


def test_set_repl_selects_propagation_to_aof_and_replicas() -> None:
    node = MemoryNode()
    node.take_batches()
    node.call(
        "EVAL",
        "for i, to in ipairs({'REPL_NONE', 'REPL_AOF', 'REPL_REPLICA', 'REPL_ALL'}) do "
        "redis.set_repl(redis[to]) redis.call('SET', KEYS[1], i) end",
        1,
        "k",
    )
    node.call("SET", "k", "after")
    batches = node.take_batches()
    for audience, expected in (
        (PropagationTarget.AOF, b"24a"),
        (PropagationTarget.REPLICAS, b"34a"),
    ):
        stream = CommandStream(audience)
        sent = b"".join(chunk for batch in batches for chunk in stream.encode(batch))
        assert b"".join(re.findall(rb"\r\nk\r\n\$\d\r\n(.)", sent)) == expected


def test_returned_lua_table_becomes_array_unless_it_has_own_ok_field() -> None:
    node = MemoryNode()
    for script, expected in (
        ("local t = {} t.ok = 'fine' t[1] = 1 t[2] = 2 return t", "fine"),
        ("local t = {1, 2} t.other = 1 return t", [1, 2]),
        ("return setmetatable({1}, {__index = {ok = 'x'}})", [1]),
        ("return {1, 'a', {2, {'b'}}, nil, 5}", [1, b"a", [2, [b"b"]]]),
    ):
        assert node.call("EVAL", script, 0) == expected
