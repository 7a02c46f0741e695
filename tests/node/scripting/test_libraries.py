"""Tests of the Lua libraries available to scripts: their results, their errors, and their safety.

The expected replies are those of redis-server 7.0.15. `tests/differential/test_scripts.py` compares
them with a running server.
"""

from itertools import count

import pytest

from clustrio.node.dispatch.context import NodeContext

from ...support.memory_node import MemoryNode


@pytest.fixture(scope="module")
def node() -> MemoryNode:
    return MemoryNode()


def test_cjson_null_has_no_metatable_and_cannot_be_indexed(node: MemoryNode) -> None:
    assert node.call("EVAL", "return {getmetatable(cjson.null) == nil}", 0) == [1]
    assert "attempt to index" in node.call("EVAL", "return cjson.null.x", 0)
    assert "must be strings or integers" in node.call("EVAL", "redis.call('get', cjson.null)", 0)


def test_lua_libraries_expose_no_python_functions(node: MemoryNode) -> None:
    # A Python function would have the type `userdata`.
    script = (
        "for _, library in ipairs{cjson, cmsgpack, struct, bit} do "
        "for name, value in pairs(library) do "
        "if type(value) ~= 'function' and type(value) ~= 'string' and value ~= cjson.null then "
        "return name end end end return 'none'"
    )
    assert node.call("EVAL", script, 0) == b"none"


def test_encoding_circular_lua_table_stops_at_depth_limit() -> None:
    node = MemoryNode()
    packed = "local t = {} t[1] = t return cmsgpack.pack(t)"
    assert node.call("EVAL", packed, 0) == b"\x91" * 16 + b"\xc0"
    reply = node.send_undecoded(("EVAL", "local t = {} t[1] = t return t", 0))
    assert reply == b"*1\r\n" * 7995 + b"-ERR reached lua stack limit\r\n"


@pytest.mark.parametrize(
    "script",
    [
        "cjson.encode_sparse_array(false, 0) while true do cjson.encode({[100000] = 1}) end",
        "while true do cmsgpack.unpack('\\220\\255\\255' .. ('\\1'):rep(65535)) end",
        "while true do struct.size(('b'):rep(100000)) end",
    ],
)
def test_script_kill_interrupts_loop_of_slow_library_calls(script: str) -> None:
    node = MemoryNode()
    other = node.machine.connect_client("127.0.0.1:2", "127.0.0.1:6379")

    def serve_others(session: object) -> None:
        assert node.machine.process_input(other, b"SCRIPT KILL\r\n") == b"+OK\r\n"

    node.process.serve_other_clients = serve_others
    ticks = count(step=1_000_000)
    node.machine.parts[NodeContext].timer_ns = lambda: next(ticks)
    assert node.call("CONFIG", "SET", "busy-reply-threshold", 1) == "OK"
    assert "Script killed by user" in node.call("EVAL", script, 0)
    assert node.call("EVAL", "return bit.tobit(1)", 0) == 1


def test_cjson_new_instance_has_independent_settings(node: MemoryNode) -> None:
    script = (
        "local c = cjson.new() c.encode_max_depth(1) "
        "return {cjson.encode({{}}), pcall(c.encode, {{}})}"
    )
    assert node.call("EVAL", script, 0)[0] == b"[{}]"
    assert node.call("EVAL", "return {pcall(cjson.decode, '[')}", 0) == [
        None,
        b"Expected value but found T_END at character 2",
    ]


def test_user_defined_lua_functions_keep_tail_call_optimization(node: MemoryNode) -> None:
    script = (
        "local function f(n) if n == 0 then return 'end' end return f(n - 1) end return f(100000)"
    )
    assert node.call("EVAL", script, 0) == b"end"
    items = ",".join("f()" for _ in range(30000))
    script = f"local function f() return tostring(1) end return #{{{items}}}"
    assert node.call("EVAL", script, 0) == 30000
