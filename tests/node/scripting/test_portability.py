"""Scripts give the same replies on all systems, whatever the C library and the locale."""

import pytest

from clustrio.node.scripting import interpreter
from clustrio.node.scripting.lua_files import lua_source

from ...support.memory_node import MemoryNode

_ALL_FORMATS_SCRIPT = """
local lines = {}
for _, number in ipairs{0, 7, -1, -2.9, 2^31, -2^31 - 1, 2^53 + 2, 2^63, -2^63, 2^64, 1/0, -1/0} do
    for _, flags in ipairs{'', '-', '0', '+', ' ', '#', '#0', '-0', '+ '} do
        for _, size in ipairs{'', '25', '.0', '.', '25.21'} do
            for kind in ('diuoxXgE'):gmatch('.') do
                local form = '%' .. flags .. size .. kind
                lines[#lines + 1] = form .. string.format(form .. '%%%d', number, -1)
            end
        end
    end
end
return lines
"""
_ALL_PATTERNS_SCRIPT = r"""
local text, lines = '', {}
for code = 0, 255 do text = text .. string.char(code) end
local forms = {'%?', '[%?]', '[^%?]', '[]%?]', '[^]%?]', '[%?-z]', '[!-%?]', '[%]%?]', '%%?',
    '%b%?', '%f[%?].', '(%?+)%1', '[%?', '[a-f-%?]', '%[%?', '[%?-]', '%?%'}
for letter in ('acdlpsuwxzACDLPSUWXZ'):gmatch('.') do
    for _, form in ipairs(forms) do
        local pattern = form:gsub('?', letter)
        lines[#lines + 1] = {pattern, pcall(string.gsub, text, pattern, '')}
    end
end
return lines
"""


def _lua_source_with_failing_probes(name: str) -> bytes:
    source = lua_source(name)
    if name != "portability":
        return source
    assert source.count(b"got ~= expected") == 1
    return source.replace(b"got ~= expected", b"true")


@pytest.fixture(scope="module")
def nodes() -> dict[str, MemoryNode]:
    """A normal node, and one that replaces all functions, as if no probe had passed."""
    normal = MemoryNode()
    replaced = MemoryNode()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(interpreter, "lua_source", _lua_source_with_failing_probes)
        assert replaced.call("EVAL", "return 1", 0) == 1
    return {"normal": normal, "replaced": replaced}


@pytest.mark.parametrize("kind", ["normal", "replaced"])
@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("1700000000000", 1_700_000_000_000),
        ("-2^63", -(2**63)),
        ("redis.call('ECHO', 1700000000000)", b"1700000000000"),
        ("redis.call('INCRBY', redis.sha1hex(tostring({})), 2^40) + 1", 2**40 + 1),
        ("string.format('%d %i', 1700000000000, '-4294967296')", b"1700000000000 -4294967296"),
        ("('%x %X %o %u'):format(2^40 + 10, 2^40 + 10, 2^33, -1)",
         b"1000000000a 1000000000A 100000000000 18446744073709551615"),
        ("('%015d|%-12x|%s|%c|%q'):format(-2^33, 2^32, 2^32, 65, 'a')",
         b'-00008589934592|100000000   |4294967296|A|"a"'),
        ("('%d %5.1f %G'):format(2^63, 1/0, -1/0)", b"-9223372036854775808   inf -INF"),
        ("('%g %s'):format(0/0, 0/0):gsub('-', '')", b"nan nan"),
        ("tostring(0/0):gsub('-', '')", b"nan"),
        ("tostring({}):match('^table: 0x[0-9a-f]+$') ~= nil", 1),
        ("tostring(setmetatable({}, {__tostring = function() return 'a: 0F' end}))", b"a: 0F"),
        ("tonumber('1ffffffff', 16)", 0x1FFFFFFFF),
        ("{tonumber(' 0X1ffffffff ', 16), tonumber('0x', 36), tonumber(11, 2), tonumber('9', 8)}",
         [0x1FFFFFFFF, 33, 3]),
        ("tonumber('-1', 16) == 2^64 and tonumber(('z'):rep(20), 36) == 2^64", 1),
        ("tonumber('-ffffffff00000001', 16)", 0xFFFFFFFF),
        ("{tonumber('-0', 2), tonumber('-5.5', 10) * 2, tonumber('0x1ffffffff')}",
         [0, -11, 0x1FFFFFFFF]),
        ("0x1234abcd330e", 0x1234ABCD330E),
        ("{math.randomseed(2^40 + 5) or math.random(2^30), math.random(5, 2^30)}",
         [563_542_208, 292_975_079]),
        ("bit.tohex(-2) .. bit.tobit(2^40 + 5)", b"fffffffe5"),
        ("struct.unpack('>l', struct.pack('>l', -2^40))", -(2**40)),
        ("struct.pack('>d', struct.unpack('>d', '\\127\\248\\0\\0\\0\\0\\0\\0'))",
         b"\x7f\xf8" + bytes(6)),
        ("cmsgpack.unpack(cmsgpack.pack(2^40))", 2**40),
        ("cjson.encode(cjson.decode('[1700000000000,1e300]'))", b"[1700000000000,1e+300]"),
        ("pcall(cjson.decode, '[1\\178]')", None),
        ("('aÉé€Z'):lower() .. ('aÉé€Z'):upper()", "aÉé€zAÉé€Z".encode()),
        ("('à voilà '):gsub('%s', '_'):gsub('[%w]', '.')", "à_....à_".encode()),
        ("('a%d1'):find('%d', 1, true)", 2),
    ],
)  # fmt: skip
def test_lua_expression_result_is_platform_independent(
    nodes: dict[str, MemoryNode], kind: str, expression: str, expected: object
) -> None:
    assert nodes[kind].call("EVAL", f"return ({expression})", 0) == expected


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(_ALL_FORMATS_SCRIPT, id="formats"),
        pytest.param(_ALL_PATTERNS_SCRIPT, id="patterns"),
        "return string.format('%d', {})",
        "return ('%d %d'):format(2^40)",
        "return string.format('%y', 2^40)",
        "return tonumber()",
        "return tonumber('1', 99)",
        "return tostring()",
        "return string.lower()",
        "return string.find(nil, '%d')",
        "return ('a'):gsub('%a')",
    ],
)
def test_portable_lua_replacement_matches_builtin_function(
    nodes: dict[str, MemoryNode], script: str
) -> None:
    assert nodes["replaced"].call("EVAL", script, 0) == nodes["normal"].call("EVAL", script, 0)
