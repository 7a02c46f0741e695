"""A Lua preamble that hides the hash tag of `--one-slot` from scripts.

The preamble is prepended to the script's first line, so line numbers in errors stay correct.
Scripts see keys without the tag: `redis.call` and `redis.pcall` add it to a command's keys, and
strip it from keys in the reply. This also works for key names that a script builds itself.

Key positions come from the command table. `LAYOUT` lists every command whose keys aren't just its
first argument. It is a string, because a Lua table would have to be rebuilt on every script call.
"""

import re
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Final

from ...node.dispatch.registry import Flag, declared_commands
from ...slots.keyspec import BeginAfterKeyword, BeginAtIndex, FindByKeyCount, FindRange, KeySpec

#: As in a request, the command name is at position 0. See `_encode_key_spec` for the layout
#: letters.
_PREAMBLE_TEMPLATE: Final = """
local redis = (function()
    local TAG, LAYOUT = '$TAG', '$LAYOUT'
    local type, select, unpack, tonumber = type, select, unpack, tonumber
    local find, format, gmatch, lower = string.find, string.format, string.gmatch, string.lower
    local match, sub, upper, min = string.match, string.sub, string.upper, math.min
    local insert = table.insert
    local OPTIONS = ' BY GET MATCH STORE STOREDIST '
    local function has(list, word)
        return find(list, ' ' .. word .. ' ', 1, true) ~= nil
    end
    local function untag(key)
        if type(key) == 'string' and sub(key, 1, #TAG) == TAG then return sub(key, #TAG + 1) end
        return key
    end
    local function untag_all(keys)
        for i = 1, #keys do keys[i] = untag(keys[i]) end
    end
    untag_all(KEYS)
    local function tag(words, count, first, last, step)
        for i = first + 1, min(last + 1, count), step do
            local key = words[i]
            if type(key) == 'number' then key = format('%.17g', key) end
            if type(key) == 'string' then words[i] = TAG .. key end
        end
    end
    local places = {
        r = function(words, count, first, last, step)
            tag(words, count, first, last < 0 and count + last or last, step)
        end,
        n = function(words, count, number, first, step)
            local last = first + ((tonumber(words[number + 1]) or 0) - 1) * step
            tag(words, count, first, last, step)
        end,
        s = function(words, count, i)
            while i < count and upper(words[i + 1]) ~= 'STREAMS' do i = i + 1 end
            tag(words, count, i + 1, i + (count - i - 1) / 2, 1)
        end,
        o = function(words, count, i)
            while i < count - 1 do
                local option = upper(words[i + 1])
                i = i + 1
                if has(OPTIONS, option) then
                    if option ~= 'GET' or words[i + 1] ~= '#' then tag(words, count, i, i, 1) end
                    i = i + 1
                end
            end
        end
    }
    local function untag_reply(name, reply)
        if type(reply) ~= 'table' or reply.err then return reply end
        if name == 'keys' then
            untag_all(reply)
        elseif name == 'scan' then
            untag_all(reply[2])
        elseif name == 'xread' or name == 'xreadgroup' then
            for i = 1, #reply do reply[i][1] = untag(reply[i][1]) end
        elseif has('$POPPING', name) then
            reply[1] = untag(reply[1])
        end
        return reply
    end
    local function tagging(call)
        return function(...)
            local words, count = {...}, select('#', ...)
            if type(words[1]) ~= 'string' then return call(...) end
            local name = lower(words[1])
            if has('$REFUSED', name) then return call('MULTI') end
            if name == 'scan' and count > 1 then
                insert(words, 3, 'MATCH')
                insert(words, 4, '*')
                count = count + 2
            end
            local _, found = find(LAYOUT, ' ' .. name .. '=', 1, true)
            local layout = found and match(LAYOUT, '^%S*', found + 1) or 'r1:1:1'
            for kind, a, b, c in gmatch(layout, '(%a)(%d+):(-?%d+):(%d+)') do
                places[kind](words, count, tonumber(a), tonumber(b), tonumber(c))
            end
            return untag_reply(name, call(unpack(words, 1, count)))
        end
    end
    return setmetatable(
        {call = tagging(redis.call), pcall = tagging(redis.pcall)}, {__index = redis}
    )
end)()
local server = redis;
"""
#: Commands whose reply includes the key that they popped from.
POP_COMMANDS_RETURNING_KEY: Final = (
    "blpop",
    "brpop",
    "bzpopmin",
    "bzpopmax",
    "lmpop",
    "blmpop",
    "zmpop",
    "bzmpop",
)
#: These commands would affect untagged keys. Scripts get the same "not allowed" error as for MULTI.
_COMMANDS_DENIED_TO_SCRIPTS: Final = ("dbsize", "flushall", "flushdb", "randomkey")
_DEFAULT_KEY_LAYOUT: Final = "r1:1:1"
#: Layouts for commands whose keys the command table doesn't fully describe.
_SPECIAL_KEY_LAYOUTS: Final = {
    "keys": _DEFAULT_KEY_LAYOUT,
    "migrate": "r3:3:1",
    "georadius": "r1:1:1,o6:0:0",
    "georadiusbymember": "r1:1:1,o5:0:0",
    "scan": "o2:0:0",
    "sort": "r1:1:1,o2:0:0",
    "sort_ro": "r1:1:1,o2:0:0",
}


def _encode_key_spec(spec: KeySpec) -> str:
    """Encode a key specification in the format that the Lua preamble parses.

    * `r`: a range, given as first position, last position and step.
    * `n`: a counted list, given as the position of the count, first position and step.
    * `s`: the keys after STREAMS, searching from the given position.
    * `o`: the values of options that take a key, searching from the given position.
    """
    match spec.begin_search, spec.find:
        case BeginAtIndex(first), FindRange(last, step, 0):
            return f"r{first}:{last if last < 0 else first + last}:{step}"
        case BeginAtIndex(first), FindByKeyCount(number, key, step):
            return f"n{first + number}:{first + key}:{step}"
        case BeginAfterKeyword("STREAMS", start), _:
            return f"s{start}:0:0"
    raise ValueError(spec)


def _key_layouts() -> Iterator[tuple[str, str]]:
    """Yield the name and key layout of each command that scripts can call."""
    for spec in declared_commands().values():
        name = spec.full_name
        if Flag.NOSCRIPT in spec.flags:
            continue
        if name in _SPECIAL_KEY_LAYOUTS:
            yield name, _SPECIAL_KEY_LAYOUTS[name]
            continue
        keys = next(
            (each.key_specs for each in spec.subcommands.values() if each.key_specs), spec.key_specs
        )
        yield name, ",".join(map(_encode_key_spec, keys))


def _join_with_spaces(names: Iterable[str]) -> str:
    return f" {' '.join(names)} "


@cache
def _preamble(tag: bytes) -> bytes:
    layout = _join_with_spaces(
        f"{name}={text}" for name, text in _key_layouts() if text != _DEFAULT_KEY_LAYOUT
    )
    source = re.sub(r"\s*\n\s*", " ", _PREAMBLE_TEMPLATE)
    return (
        source.replace("$LAYOUT", layout)
        .replace("$POPPING", _join_with_spaces(POP_COMMANDS_RETURNING_KEY))
        .replace("$REFUSED", _join_with_spaces(_COMMANDS_DENIED_TO_SCRIPTS))
        .replace("$TAG", tag.decode())
        .encode()
    )


def wrap_script(script: bytes, tag: bytes) -> bytes:
    """Return a script with the preamble added, so that it operates on tagged keys."""
    if not script.startswith(b"#!"):
        return _preamble(tag) + script
    shebang, newline, source = script.partition(b"\n")
    return b"%b%b%b%b" % (shebang, newline, newline and _preamble(tag), source)
