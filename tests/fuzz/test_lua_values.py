"""The core's conversions of Lua values must match the Lua libraries and Redis, for any input.

python -m clustrio.tests.sanitized tests/fuzz/test_lua_values.py --fuzz-inputs 200000 --seed 7
"""

import struct
from collections.abc import Callable, Iterator
from random import Random

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.node.scripting import interpreter
from clustrio.node.scripting.lua_files import lua_source

from ..support.engines import REDIS_8_8
from ..support.memory_node import MemoryNode, node_without_effect_recording
from ..support.raw import RawClient, encode_command
from ..support.servers import client_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.posix,  # The Windows wheels of lupa don't export Lua's C API.
    pytest.mark.skipif(not IS_COMPILED, reason="there is no compiled core"),
]

#: Sends a request with a protocol version, and returns the bytes of the reply.
_Server = Callable[[int, list[bytes]], bytes]
#: Decodes a text, changes the value, and returns either the value or its description and encoding.
_SCRIPT = b"""
local format, text, setting, change, is_reply = unpack(ARGV)
local json = cjson.new()
for name, option in string.gmatch(setting, '(%S+) (%S+)') do json[name](option) end
local ok, value = pcall(format == 'json' and json.decode or cmsgpack.unpack, text)
if not ok then return value end
local out, deepest, is_ordered = {}, 0, true
local function describe(item, depth)
    deepest = math.max(deepest, depth)
    if type(item) == 'table' then
        out[#out + 1] = '{' .. #item .. (getmetatable(item) and 'marked' or '')
        for key, inner in pairs(item) do
            is_ordered = is_ordered and type(key) ~= 'table'
            describe(key, depth + 1)
            describe(inner, depth + 1)
        end
        out[#out + 1] = '}'
    elseif type(item) == 'number' then
        out[#out + 1] = string.format('%.17g', item)
    else
        out[#out + 1] = type(item) .. (type(item) == 'string' and item or tostring(item))
    end
end
describe(value, 0)
if not is_ordered then return 'The order of the keys depends on their addresses.' end
if change == 'metatable' then value = {setmetatable({value}, {__index = {ok = 'no', 1, 2}})} end
if change == 'function' then value = {value, type} end
if change == 'shared' then value = {value, value, {value}} end
if change == 'hole' then value = {value, nil, value} end
if change == 'emptied' then value = {value, a = 1} value.a = nil end
if change == 'resp3' then redis.setresp(3) end
if is_reply == 'yes' and deepest < 100 then return value end
return {table.concat(out, ' '), select(2, pcall(json.encode, value))}
"""
_SETTINGS = (
    b"decode_invalid_numbers off",
    b"encode_invalid_numbers on",
    b"encode_invalid_numbers null",
    b"encode_sparse_array on",
    b"encode_number_precision 3",
    b"decode_array_with_array_mt on",
    *(b"%bcode_max_depth %d" % (way, most) for way in (b"en", b"de") for most in (1, 2, 31, 32)),
)
_CHANGES = (b"metatable", b"function", b"shared", b"hole", b"emptied", b"resp3", *[b""] * 12)
_JSON_SCALARS = (
    b"0 -0 1 -1 7.5 0.1 1e3 1E-3 1e+2 99999999999999 100000000000000 -123456789012345 1e15 1e18 "
    b"9223372036854775807 -9223372036854775809 1e308 1e999 -1e999 4.9e-324 1e-999 true false null"
).split()
_ODD_JSON_SCALARS = b"01 -01 0x1F 0X1p2 1. 1.e2 .5 +1 - 1e 1e+ inf -inf NaN -nan t nul".split()
_STRING_PARTS = (
    *b"a b c ok / \\/ \\\\ \\n \\b \\f \\r \\t \\u0000 \\u007f \\u0080 \\u07FF \\u0800".split(),
    *b'\\" \\uffff \\ud83d\\ude00 \\uDBFF\\uDFFF \xc3\xab \xff \xc0\x80 \xed\xa0\x80'.split(),
    b"\x01",
    b"\x7f",
    b"\r\n",
    b" ",
)
_ODD_STRING_PARTS = b"\\ \\x \\u \\u12 \\u12g4 \\ud800 \\udc00 \\ud800\\u0041 \\ud800\\ \0".split()
#: The depths around the limits of the core and of the libraries.
_DEPTHS = (30, 31, 32, 33, 999, 1000, 1001, 9000)
_MEGABYTE = 1 << 20


def _json_string(rng: Random) -> bytes:
    parts = _STRING_PARTS if rng.random() < 0.97 else _ODD_STRING_PARTS
    return b'"%b"' % b"".join(rng.choices(parts, k=rng.randrange(5)))


def _json_value(rng: Random, depth: int) -> bytes:
    space = rng.choice((b"", b"", b" ", b"\r\n\t"))
    chance = rng.random()
    if depth and chance < 0.6:
        items = [_json_value(rng, depth - 1) for _ in range(rng.randrange(5))]
        if chance < 0.35:
            return b"[%b]" % (space + b",".join(items)) + space
        return b"{%b}" % b",".join(space + _json_string(rng) + space + b":" + it for it in items)
    number = b"%d.%de%d" % (rng.getrandbits(rng.randrange(1, 999)), rng.getrandbits(60), -depth)
    scalars = _ODD_JSON_SCALARS if rng.random() < 0.03 else _JSON_SCALARS
    return space + rng.choice((_json_string(rng), rng.choice(scalars), rng.choice(scalars), number))


def _packed_header(rng: Random, size: int, short: int, first_long: int, widths: str) -> bytes:
    index = rng.randrange(-4, len(widths))
    if index < 0:
        return bytes([short + size])
    return bytes([first_long + index]) + struct.pack(f">{widths[index]}", size)


def _packed_string(rng: Random) -> bytes:
    text = rng.choice((*b" a b ok err map a\0b".split(b" "), rng.randbytes(rng.randrange(9))))
    return _packed_header(rng, len(text), 0xA0, 0xD9, "BHI") + text


def _packed_value(rng: Random, depth: int) -> bytes:
    chance = rng.random()
    size = rng.randrange(5)
    if depth and chance < 0.6:
        items = [_packed_value(rng, depth - 1) for _ in range(size)]
        if chance < 0.4:
            return _packed_header(rng, size, 0x90, 0xDC, "HI") + b"".join(items)
        keys = [_packed_string(rng) if chance < 0.55 else _packed_value(rng, 0) for _ in items]
        return _packed_header(rng, size, 0x80, 0xDE, "HI") + b"".join(
            map(bytes.__add__, keys, items, strict=False)
        )
    kind = rng.randrange(10)
    filler = rng.choice((b"\0", b"\xff", b"\x80", b"\x7f", rng.randbytes(8))) * 8
    number = bytes([0xCA + kind]) + filler[: (4, 8, 1, 2, 4, 8, 1, 2, 4, 8)[kind]]
    single = rng.choice(b"\0\1\2\3\x7f\xe0\xff\xc0\xc2\xc3")
    return rng.choice((_packed_string(rng), number, bytes([single])))


def _random_text(rng: Random, is_json: bool) -> bytes:
    text = (_json_value if is_json else _packed_value)(rng, rng.randrange(5))
    chance = rng.random()
    if chance < 0.02:
        depth = rng.choice(_DEPTHS)
        pairs = (
            ((b"[", b"]"), (b'{"a":', b"}")) if is_json else ((b"\x91", b""), (b"\x81\xa0", b""))
        )
        opening, closing = rng.choice(pairs)
        text = opening * depth + text + closing * depth
    elif chance < 0.022:
        # The text, its encoding or the reply just fits into the core's buffer, or just doesn't.
        size = _MEGABYTE // rng.choice((1, 1, 2, 6)) - rng.randrange(40)
        filler = rng.choice((b"x", b"x", b"/", b"\1")) * size
        packed = b"\x92\xdb" + struct.pack(">I", size) + filler + text
        text = b'["%b",%b]' % (filler, text) if is_json else packed
    while rng.random() < 0.2:
        at = rng.randrange(len(text) + 1)
        inserted = rng.choice((b"", rng.randbytes(1), text[rng.randrange(at + 1) :][:3]))
        text = text[:at] + inserted + text[at + rng.choice((0, 1, len(text))) :]
    return text


def _assert_same_replies(ours: _Server, reference: _Server, rng: Random, count: int) -> None:
    for _ in range(count):
        is_json = rng.random() < 0.6
        protocol = rng.choice((2, 3))
        args = [b"json" if is_json else b"packed", _random_text(rng, is_json)]
        args.append(b" ".join(rng.sample(_SETTINGS, rng.choice((0, 0, 0, 1, 2)))))
        args += rng.choice(_CHANGES), rng.choice((b"yes", b"no", b"no"))
        request = [b"EVAL", _SCRIPT, b"0", *args]
        replies = ours(protocol, request), reference(protocol, request)
        if replies[0] != replies[1]:
            pytest.fail("\n".join(repr(each)[:900] for each in (protocol, *args, *replies)))


def _server_of(node: MemoryNode) -> _Server:
    clients = {protocol: node.connect() for protocol in (2, 3)}
    clients[3].call("HELLO", 3)
    clients[2].call("EVAL", "return", 0)  # Create the Lua state now.

    def send(protocol: int, request: list[bytes]) -> bytes:
        return node.machine.process_input(clients[protocol].session, encode_command(request))

    return send


def _server_with_edited_lua(*edits: tuple[bytes, bytes]) -> _Server:
    unused = {old for old, _ in edits}

    def edited_source(name: str) -> bytes:
        source = lua_source(name)
        for old, new in edits:
            unused.difference_update([old] * (old in source))
            source = source.replace(old, new)
        return source

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(interpreter, "lua_source", edited_source)
        server = _server_of(node_without_effect_recording())
    assert not unused
    return server


def test_core_converts_values_like_lua_libraries(seed: int, pytestconfig: pytest.Config) -> None:
    only_lua = b"native = {call = native.call, encode_reply = function() end} host_call = native"
    reference = _server_with_edited_lua((b"host_call = native", only_lua))
    ours = _server_of(node_without_effect_recording())
    _assert_same_replies(ours, reference, Random(seed), pytestconfig.option.fuzz_inputs // 2)


@pytest.fixture
def redis_client() -> Iterator[RawClient]:
    with REDIS_8_8.start() as server, client_of(server) as client:
        yield client


@pytest.mark.redis_model
def test_core_converts_values_like_redis(
    redis_client: RawClient, seed: int, pytestconfig: pytest.Config
) -> None:
    end = b"the end of the reply"

    def send(protocol: int, request: list[bytes]) -> bytes:
        redis_client.call("HELLO", protocol)
        redis_client.send_raw(encode_command(request) + encode_command([b"ECHO", end]))
        reply = b""
        while not reply.endswith(end + b"\r\n"):
            reply += redis_client.socket.recv(_MEGABYTE) or pytest.fail("Redis has exited")
        return reply.removesuffix(b"$%d\r\n%b\r\n" % (len(end), end))

    ours = _server_of(node_without_effect_recording())
    _assert_same_replies(ours, send, Random(f"{seed} redis"), pytestconfig.option.fuzz_inputs // 4)


def test_ordinary_values_are_converted_without_lua_libraries() -> None:
    calls = (
        b"pcall(encode,",
        b"pcall(encode_value,",
        b"pcall(decode_text,",
        b"pcall(unpack_value,",
    )
    server = _server_with_edited_lua(*((call, b"pcall(error,") for call in calls))
    script = b"return {cjson.encode(cjson.decode(ARGV[1])), cmsgpack.unpack(ARGV[2])}"
    reply = server(2, [b"EVAL", script, b"0", b'{"a":[1.5,null,"\\u00eb"]}', b"\x92\xd0\x80\xc3"])
    assert reply == b'*2\r\n$21\r\n{"a":[1.5,null,"\xc3\xab"]}\r\n*2\r\n:-128\r\n:1\r\n'


def test_running_out_of_memory_during_conversion_only_fails_script(
    seed: int, pytestconfig: pytest.Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interpreter, "MEMORY_MAX_BYTES", 4 * _MEGABYTE)
    # The headroom must cover the allocator's free lists and the arguments of the next script.
    monkeypatch.setattr(interpreter, "_MEMORY_HEADROOM_BYTES", 2 * _MEGABYTE)
    rng = Random(seed)
    server = _server_of(node_without_effect_recording())
    failures = 0
    rounds = pytestconfig.option.fuzz_inputs // 50 + 20
    for _ in range(rounds):
        size = rng.choice((10, rng.randrange(1, 60_000)))
        texts = b"[%b{}]" % (b"{}," * (size - 1)), b"\xdc%b" % size.to_bytes(2) + b"\x90" * size
        expression, expected = rng.choice(
            (
                (b"#cjson.decode(ARGV[1])", b":%d\r\n" % size),
                (b"#cmsgpack.unpack(ARGV[2])", b":%d\r\n" % size),
                (b"#cjson.encode({text, text, text, text})", b":%d\r\n" % (16 * size + 13)),
                (b"{text, text}", b"*2\r\n" + b"$%d\r\n%b\r\n" % (4 * size, b"x" * 4 * size) * 2),
            )
        )
        script = b"""collectgarbage() local kept, text = {}, string.rep('xxxx', ARGV[3])
            while gcinfo() < tonumber(ARGV[4]) do kept[#kept + 1] = ('x'):rep(9999) .. #kept end
            return %b""" % (expression,)
        used_kb = rng.choice((0, rng.randrange(3500, 4500)))
        reply = server(2, [b"EVAL", script, b"0", *texts, b"%d" % size, b"%d" % used_kb])
        assert reply == expected or reply.startswith(b"-ERR not enough memory"), reply[:200]
        failures += reply != expected
        assert server(2, [b"EVAL", b"return cjson.decode('[1]')", b"0"]) == b"*1\r\n:1\r\n"
    assert 0 < failures < rounds


def test_conversions_stop_script_at_memory_limit_before_headroom_is_used_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(interpreter, "MEMORY_MAX_BYTES", 4 * _MEGABYTE)
    script = b"local kept = {} for i = 1, 200 do kept[i] = cjson.decode(ARGV[1]) end return 1"
    server = _server_of(node_without_effect_recording())
    reply = server(2, [b"EVAL", script, b"0", b"[%b1]" % (b"{}," * 2000)])
    assert reply.startswith(b"-ERR not enough memory")
