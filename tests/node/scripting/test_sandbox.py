"""Tests of the Lua sandbox: the errors that scripts get, and the operations that are forbidden."""

import pytest

from clustrio.node.scripting.calls import ScriptCommandRunner
from clustrio.node.scripting.scripts import ScriptCache

from ...support.memory_node import MemoryNode, node_without_effect_recording

_EXPECTED_ERRORS = {
    "return redis.call('nope')": "Unknown Redis command called from script",
    "return redis.call()": "Please specify at least one argument for this redis lib call",
    "return redis.call('get', true)": "Lua redis lib command arguments must be strings or integers",
    "return redis.call('multi')": "This Redis command is not allowed from script",
    "return redis.call('get')": "Wrong number of args calling Redis command from script",
    "error('x')": "user_script:1: x",
    "x=1": "user_script:1: Attempt to modify a readonly table",
    "rawset(_G, 'x', 1)": "Attempt to modify a readonly table",
    "setmetatable(string, {})": "Attempt to modify a readonly table",
    "table.insert(string, 1)": "Attempt to modify a readonly table",
    "getmetatable('').x = 1": "user_script:1: Attempt to modify a readonly table",
    "return x": "user_script:1: Script attempted to access nonexistent global variable 'x'",
    "unpack({}, -2147483648, 'x')": (
        "user_script:1: bad argument #3 to 'unpack' (number expected, got string)"
    ),
    "unpack({}, false)": (
        "user_script:1: bad argument #2 to 'unpack' (number expected, got boolean)"
    ),
    "unpack(7)": "user_script:1: bad argument #1 to 'unpack' (table expected, got number)",
    "string.rep(7, 2^31 - 1)": "user_script:1: resulting string too large",
    "string.rep('x', -2^31 - 1)": "user_script:1: resulting string too large",
    "redis.setresp(1)": "RESP version must be 2 or 3.",
    "local function f() return f() + 1 end return f()": "user_script:1: stack overflow",
    "local s = 'a' for i = 1, 40 do s = s .. s end": "not enough memory",
}


@pytest.mark.parametrize("script", _EXPECTED_ERRORS)
def test_script_error_includes_sha_and_line_number(script: str) -> None:
    node = MemoryNode()
    sha = node.call("SCRIPT", "LOAD", script).decode()
    expected = f"ERR {_EXPECTED_ERRORS[script]} script: {sha}, on @user_script:1."
    assert node.call("EVAL", script, 0) == expected
    assert node.call("EVAL", "return 1", 0) == 1


@pytest.mark.parametrize(
    "catch",
    [
        "pcall({})",
        "xpcall({}, tostring)",
        "coroutine.resume(coroutine.create({}))",
        "pcall(coroutine.wrap({}))",
    ],
)
@pytest.mark.parametrize(
    ("function", "reason"),
    [
        ("string.find", b"string expected, got no value"),
        ("coroutine.create", b"Lua function expected"),
    ],
)
def test_caught_argument_error_reveals_no_name_or_line_of_sandbox(
    catch: str, function: str, reason: bytes
) -> None:
    script = f"return select(2, {catch.format(function)})"
    assert MemoryNode().call("EVAL", script, 0) == b"bad argument #1 to '?' (%s)" % reason


@pytest.mark.parametrize(
    "name",
    [
        "python",
        "io",
        "package",
        "require",
        "dofile",
        "loadfile",
        "debug",
        "getfenv",
        "setfenv",
        "newproxy",
        "module",
        "print",
    ],
)
def test_sandbox_omits_unsafe_lua_globals(name: str) -> None:
    reply = MemoryNode().call("EVAL", f"return {name}", 0)
    assert f"nonexistent global variable '{name}'" in reply


@pytest.mark.parametrize(
    "script",
    [
        "local _, real = pairs(string) real.x = 1",
        "local _, real = pairs(_G) real.x = 1",
        "return loadstring('\\27Lua')()",
        "return string.dump(function() end)",
        "return os.execute('true')",
        "return unpack({}, 0, 2147483647)",
        # All three are rounded to 0.
        "return unpack({}, 0/0, 2147483647)",
        "return unpack({}, 1/0, 2147483647)",
        "return unpack({}, 2^40, 2147483647)",
        "return string.find('a', string.rep('a?', 100000))",
        "getmetatable(_G).__index = 1",
    ],
)
def test_sandbox_escape_attempts_fail(script: str) -> None:
    node = MemoryNode()
    assert node.call("EVAL", script, 0).startswith("ERR ")
    assert node.call("EVAL", "return rawget(_G, 'x') == nil", 0) == 1


def test_lua_vararg_call_with_missing_arguments_does_not_corrupt_memory() -> None:
    # The copies of 100 parameters don't fit on the stack of a new coroutine.
    many = ", ".join(f"p{number}" for number in range(100))
    script = (
        f"local f, up = function({many}, ...) return 1 end, 7 "
        "local function g(a, b, c, d, e, ...) "
        "return {a, b or 0, e or 0, up, select('#', ...), ...} end "
        "for i = 1, 500 do coroutine.wrap(f)() end return {g(1), g(1, 2, 3, 4, 5, 6, 8)}"
    )
    assert MemoryNode().call("EVAL", script, 0) == [[1, 0, 0, 7, 0], [1, 2, 5, 7, 2, 6, 8]]
    script = f"return function({many}{', p' * 30}, ...) end"
    assert "function or expression too complex" in MemoryNode().call("EVAL", script, 0)


@pytest.mark.parametrize(
    "script",
    [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "coroutine.wrap(function() while true do end end)()",
        "while true do redis.call('PING') end",
        "local function f() while true do end end xpcall(f, f)",
        "local function f() while true do end end while true do xpcall(f, function() f() end) end",
        pytest.param(
            "local function f() while true do pcall(coroutine.wrap(f)) end end f()",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "local t = {} for i = 1, 9999 do t[i] = i % 7 end "
            "while true do table.sort(t, function(a, b) return a < b end) end",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_script_kill_stops_infinite_loop(script: str) -> None:
    node = MemoryNode()
    other = node.machine.connect_client("127.0.0.1:2", "127.0.0.1:6379")
    replies: list[bytes] = []

    def serve_others(session: object) -> None:
        for request in (b"PING\r\n", b"SCRIPT KILL\r\n"):
            replies.append(node.machine.process_input(other, request))

    node.process.serve_other_clients = serve_others
    assert node.call("CONFIG", "SET", "busy-reply-threshold", 1) == "OK"
    assert "Script killed by user with SCRIPT KILL" in node.call("EVAL", script, 0)
    assert replies[0].startswith(b"-BUSY ")
    assert replies[1] == b"+OK\r\n"
    assert node.call("PING") == "PONG"


@pytest.mark.parametrize("padding", range(12))
def test_redis_call_loop_is_interrupted_regardless_of_instruction_count(padding: int) -> None:
    node = node_without_effect_recording()
    interruptions: list[int] = []
    node.machine.parts[ScriptCache].running_script.elapsed_time_callbacks.append(
        interruptions.append
    )
    for before in range(6):
        interruptions.clear()
        script = "local a " + "a = 1 " * before
        script += "for i = 1, 12000 do redis.call('PING') " + "a = 1 " * padding + "end"
        assert node.call("EVAL", script, 0) is None
        assert interruptions


def test_python_object_leaked_into_lua_denies_attribute_access(node: MemoryNode) -> None:
    node.call("EVAL", "return 1", 0)
    lua = node.machine.parts[ScriptCache].interpreter._lua
    for text in (b"return object.__class__", b"return object['x']", b"object.x = 1"):
        access_object = lua.execute(b"return function(object) " + text + b" end")
        with pytest.raises(AttributeError):
            access_object(node)


def test_python_exception_reaches_script_as_plain_internal_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = MemoryNode()

    def fail(*args: object) -> None:
        raise ValueError("secret")

    monkeypatch.setattr(ScriptCommandRunner, "run", fail)
    monkeypatch.setattr(node.log, "exception", lambda text, failure: None)
    node.call("SCRIPT", "FLUSH")
    for catch in (
        "select(2, pcall(redis.call, 'PING'))",
        "select(2, xpcall(function() redis.call('PING') end, function(e) return e end))",
        "select(2, coroutine.resume(coroutine.create(redis.call), 'PING'))",
        "select(2, pcall(coroutine.wrap(redis.call), 'PING'))",
    ):
        assert "internal error" in str(node.call("EVAL", f"return {catch}", 0))
        assert node.call("EVAL", f"return type({catch})", 0) in (b"string", b"table")
    assert "internal error" in node.call("EVAL", "return redis.call('PING')", 0)


@pytest.mark.parametrize(
    "script",
    [
        "redis.log(0/0, 'x')",
        "redis.set_repl(0/0)",
        "redis.sha1hex(setmetatable({}, {__tostring = function() return {} end}))",
    ],
)
def test_invalid_redis_lib_arguments_never_raise_python_object_into_lua(script: str) -> None:
    caught = f"local ok, e = pcall(function() {script} end) return type(e)"
    assert MemoryNode().call("EVAL", caught, 0) in (b"string", b"nil")


def test_sandbox_provides_server_alias_and_os_clock(node: MemoryNode) -> None:
    assert node.call("EVAL", "return type(os.clock())", 0) == b"number"
    assert node.call("EVAL", "return {server.call('PING'), server == redis}", 0) == ["PONG", 1]
    library = (
        "#!lua name=l\nserver.register_function('f', function() return server.call('PING') end)"
    )
    assert node.call("FUNCTION", "LOAD", library) == b"l"
    assert node.call("FCALL", "f", 0) == "PONG"


@pytest.mark.parametrize("script", ["string.rep('', 2^31 - 1)", "table.insert({1}, -2^31 + 9, 1)"])
def test_string_rep_and_table_insert_with_huge_counts_do_not_hang(script: str) -> None:
    node = MemoryNode()
    # Without a guard, this call would run for longer than the test timeout.
    assert node.call("EVAL", f"return pcall(function() {script} end) and 1", 0) in (1, None)
    assert node.call("EVAL", "local t = {2} table.insert(t, 1, 1) return t", 0) == [1, 2]
