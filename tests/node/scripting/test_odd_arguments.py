"""Call every function of the sandbox's libraries with every unusual value that a script can create.

The functions are discovered in the sandbox itself, so new ones are covered automatically.
"""

import gc

import pytest

from ...support.memory_node import MemoryNode

#: Lists every reachable value with its address. Two such lists differ if the sandbox was modified.
_LIST_REACHABLE_SCRIPT = """
local seen, found = {}, {}
local function walk(value, path)
    found[#found + 1] = path .. ' ' .. tostring(value)
    if type(value) ~= 'table' or seen[value] then return end
    seen[value] = true
    for key, inner in pairs(value) do
        if key ~= 'KEYS' and key ~= 'ARGV' then walk(inner, path .. '.' .. tostring(key)) end
    end
end
walk(_G, '_G')
walk(getmetatable(''), 'strings')
table.sort(found)
return found
"""

_LIBRARIES = ("redis", "cjson", "cmsgpack", "struct", "bit")

#: Returns the number of functions called, and the names of those that leaked a Python object.
_CALL_ALL_FUNCTIONS_SCRIPT = """
local function odd_text() return {} end
local function fail() error(setmetatable({}, {__tostring = odd_text})) end
local odd = {
    0/0, 1/0, -1/0, -0, 2^53, -2^63, 1e308, 1.5, -1, 0, 7, '', 'x', '%d', '\\0', true, {}, {1, 2},
    setmetatable({}, {__tostring = odd_text, __index = fail, __newindex = fail, __call = fail,
        __len = fail, __concat = fail, __eq = fail, __lt = fail, __unm = fail}),
    setmetatable({}, {__index = function(t, key) if key ~= 9 then return key end end}),
    fail, redis.call, coroutine.create(fail), coroutine.wrap(fail), cjson.null,
}
local objects = {}
local function look(name, ...)
    for i = 1, select('#', ...) do
        local value = select(i, ...)
        if type(value) == 'userdata' and value ~= cjson.null then objects[#objects + 1] = name end
    end
end
local function try(name, f, ...)
    local words, count = {...}, select('#', ...)
    local function run() return f(unpack(words, 1, count)) end
    look(name, pcall(f, ...))
    look(name, xpcall(run, function(failure) look(name, failure) return failure end))
    look(name, coroutine.resume(coroutine.create(run)))
    look(name, pcall(coroutine.wrap(run)))
end
local count = 0
for name, f in pairs(_G[ARGV[1]]) do
    if type(f) == 'function' then
        count = count + 1
        try(name, f)
        for i, value in ipairs(odd) do
            try(name, f, value)
            -- The handler fails, too, again and again until Lua gives up.
            look(name, xpcall(fail, function(failure) look(name, failure) f(value) fail() end))
            try(name, f, 'x', value, odd[#odd + 1 - i], value)
            for _, other in ipairs(odd) do try(name, f, value, other) end
        end
    end
end
return {count, objects}
"""


@pytest.mark.slow
def test_lua_library_functions_never_leak_python_objects_or_modify_sandbox() -> None:
    node = MemoryNode()
    before = node.call("EVAL", _LIST_REACHABLE_SCRIPT, 0)
    for library in _LIBRARIES:
        count, objects = node.call("EVAL", _CALL_ALL_FUNCTIONS_SCRIPT, 0, library)
        assert count > 0
        assert objects == [], library
    assert node.call("EVAL", _LIST_REACHABLE_SCRIPT, 0) == before
    # If Python had kept a Lua object, that object would now be freed after its coroutine.
    node.call("EVAL", "collectgarbage()", 0)
    node.call("SCRIPT", "FLUSH")
    gc.collect()
    assert node.call("EVAL", "return 1", 0) == 1
