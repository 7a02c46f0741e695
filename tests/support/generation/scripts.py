"""Scripts and function libraries for the generated requests.

Each library has one function, because Redis lists several in random order. Libraries aren't flushed
between episodes, so each episode sees those that earlier ones loaded.
"""

from typing import Final

_BODIES: Final = (
    "return {keys, args}",
    "return redis.call('set', keys[1], args[1])",
    "return redis.pcall('incrby', keys[1], args[1])",
    "return redis.call('get', keys[1])",
    "redis.setresp(3) local n = 0 for _ in pairs(redis.call('hgetall', keys[1]).map) do n = n + 1 "
    "end return {n, true, false}",
    "redis.setresp(3) return {redis.call('zscore', keys[1], args[1]), redis.call('get', 'no') "
    "== nil}",
    "return redis.call(unpack(args))",
    "return {1, 2.9, -3.9, 'x', false, true, {err = 'MY err'}, {ok = 'fine'}}",
    "error('boo')",
    "error({err = 'CODE boo'})",
    "return redis.error_reply('a b')",
    "return redis.sha1hex(args[1] or '')",
    "redis.call('rpush', keys[1], -0, 1.5, 1e20, 0/0) return redis.call('lrange', keys[1], 0, -1)",
    "x = 1",
    "return y",
    "local n = nil\nreturn n.x",
    "\nreturn redis.call('lpush', keys[1])",
    "return #keys + #args",
    "for _, k in ipairs(keys) do redis.call('del', k) end return #keys",
)
_FLAG_SETS: Final = (
    "",
    "'no-writes'",
    "'allow-oom'",
    "'no-cluster', 'allow-stale'",
    "'NO-WRITES'",
    "'bad'",
    "1",
)
_LIBRARY_NAMES: Final = ("la", "lb", "lc", "l-d")


def _library_source(library: str, function: str, body: str, flags: str) -> bytes:
    head = f"#!lua name={library}\n"
    callback = f"function(keys, args) {body}\nend"
    if not flags:
        return f"{head}redis.register_function('{function}', {callback})".encode()
    return (
        f"{head}redis.register_function{{function_name = '{function}', description = 'about', "
        f"flags = {{{flags}}}, callback = {callback}}}"
    ).encode()


_LIBRARY_SOURCES: Final = tuple(
    _library_source(library, function, body, flags)
    for library in _LIBRARY_NAMES
    for function in ("f", "F", "g", "h")
    for body in _BODIES
    for flags in _FLAG_SETS
)
#: Code that fails while a library registers its functions.
_REGISTRATION_ERRORS: Final = (
    "error('x')",
    "redis.call('ping')",
    "x = 1",
    "redis.x = 1",
    "local x x.y = 1",
    "redis.register_function()",
    "redis.register_function('a', function() end, 1)",
    "redis.register_function('a')",
    "redis.register_function({}, function() end)",
    "redis.register_function('a', 1)",
    "redis.register_function('a-b', function() end)",
    "local f = redis.register_function f('a', f) f('a', f)",
    "redis.register_function{1}",
    "redis.register_function{[{}] = 1}",
    "redis.register_function{function_name = {}}",
    "redis.register_function{callback = 1}",
    "redis.register_function{flags = 'no-writes'}",
    "redis.register_function{flags = {'x'}}",
    "redis.register_function{callback = redis.log}",
    "redis.register_function{function_name = 'a'}",
)
#: Library sources, many of which are invalid.
FUNCTION_CODE: Final = (
    *_LIBRARY_SOURCES,
    *(b"#!lua name=la\n" + code.encode() for code in _REGISTRATION_ERRORS * 20),
    b"",
    b"#!lua",
    b"#!lua name=la",
    b"#!lua\n",
    b"#!LUA name=la\nreturn",
    b"#!js name=la\n",
    b"#!lua name=la name=la\n",
    b"#!lua nam=la\n",
    b"#!lua 'name=la\n",
    b"x" * 50,
    b"#!lua name=la\nreturn 1",
    b"#!lua name=la\nnot lua",
    b"#!lua name=la\nredis.call('ping')",
    b"#!lua name=la\nredis.register_function('f')",
    b"#!lua name=la\nlocal t = x",
    b"#!lua name=la\nredis.register_function{1}",
    b"#!lua name=la\nredis.log('x')",
)

_SHEBANGS: Final = (
    "",
    "",
    "#!lua\n",
    "#!lua flags=no-writes\n",
    "#!lua flags=allow-oom,no-cluster\n",
    "#!lua flags=x\n",
    "#!lua name=x\n",
    "#!lua",
    "#!luajit\n",
    "#!lua 'flags=no-writes'\n",
)
SCRIPTS: Final = tuple(
    (shebang + body.replace("keys", "KEYS").replace("args", "ARGV")).encode()
    for shebang in _SHEBANGS
    for body in _BODIES
)
