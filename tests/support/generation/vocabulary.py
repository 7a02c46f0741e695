"""The values that generated requests use for each argument.

All commands share a few keys and members, so that they often hit existing values and wrong types. A
command must give the same reply whenever it runs, so nothing has a short TTL, and commands that
depend on randomness or the clock have a comparator in `grammars.py`. To bound memory, offsets are
either small or so large that they are rejected.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from clustrio.node.dispatch.argument_syntax import Argument, ArgumentType
from clustrio.node.values.conditions import digest

from ..rdb.samples import REDIS_7_0_DUMPS
from .requests import ArgumentGenerator, Command
from .scripts import FUNCTION_CODE, SCRIPTS

STRING_VALUES: Final = (
    b"", b"0", b"1", b"-1", b"7", b"10000", b"OK", b"foo", b"foobar", b"ab\x00\xff\r\n",
    b"9223372036854775807", b"-9223372036854775808", b"9223372036854775808", b"1.5", b"3.0e3",
    b"1e400", b"inf", b"nan", b"007", b" 1", b"+5", b"x" * 44, b"y" * 45, b"z" * 300, b"-0",
)  # fmt: skip
_FAR_FUTURE_S: Final = 4_000_000_000

#: The values for each argument: first the common ones, and after a slash the rare ones. A name that
#: starts with a command or a group only applies to that command or group.
ARGUMENT_VALUES: Final = {
    "key": r"a b c a b c {a}d '' bin\x00\xff\r\n",
    "member": r"x y z a b 1 10 '' -3 3.5 \xfe\x00 longlonglonglonglonglonglonglonglonglonglonglong",
    "index": "0 1 2 5 -1 -2 -7 12 / 9223372036854775807 -9223372036854775807 2147483648 x 1.0 ''",
    "count": r"1 2 5 1000 0 -1 / -5 -30 9223372036854775807 -9223372036854775807 x '' 1.0 \x201",
    "cursor": "0 / x -1 '' 5",
    "pattern": r"* ? a [a-c] [^a] [c-a] *a* \\a '' [ [a \\ {a}* ** [\\a] *[ b?* [^ bin* [a- *\xff*",
    "seconds": "1000 2000 100000000 / 0 -1 9223372036854775807 9223372036854775 x '' 1.5",
    "milliseconds": "1000000 2000000 100000000000 / 0 -1 9223372036854775807 x '' 1.5",
    "unix-time-seconds": (
        f"{_FAR_FUTURE_S} {_FAR_FUTURE_S + 1} {_FAR_FUTURE_S + 900} / 0 -1 1 9223372036854775807 x"
    ),
    "unix-time-milliseconds": (
        f"{_FAR_FUTURE_S}000 {_FAR_FUTURE_S}001 {_FAR_FUTURE_S}999 / 0 -1 1 9223372036854775807 x"
    ),
    "timeout": "0.001 0.0001 1e-3 / -1 -0.5 x nan ''",
    "db": "0 1 2 15 / 16 -1 x 99999999999999999999",
    "type": "string list set zset hash stream STRING nonsense",
    "section": "cluster modules module_list nonsense",
    "all": "1000 9223372036854775807 / 0 -1 x",
    "limit": "0 1 2 5 / -1 x",
    "rank": "1 2 3 -1 -2 / 0 x 9223372036854775807",
    # Strings.
    "setrange offset": "0 1 5 64 500 / -1 536870912 9223372036854775807 x",
    "bitmap offset": "0 1 3 7 8 9 13 100 999 / -1 4294967296 9223372036854775807 x 1.0 ''",
    "bitfield offset": r"0 1 7 8 9 100 #0 #1 #3 / -1 #-1 # #x #99999999999999 #\x201 x 4294967296",
    "bitfield_ro offset": "0 1 7 8 9 100 #0 #1 #3 / -1 #-1 # #x",
    "bitfield value": "0 1 -1 7 255 -128 1000 9223372036854775807 -9223372036854775808 / x 1.0",
    "bitfield increment": "1 -1 7 255 -300 1000 -100000 9223372036854775807 -9223372036854775808",
    "setbit value": "0 1 / 2 -1 x ''",
    "bit": "0 1 / 2 -1 x ''",
    "encoding": "u1 u4 u8 i8 i5 u16 i32 u63 i64 i1 / I8 U2 u64 i65 u0 i0 x8 u '' i-1",
    "pfdebug subcommand": "ENCODING DECODE GETREG TODENSE nonsense",
    "header-offset": "0 1 2 3 5 6 7 8 9 10 11 12 13 14 15",
    "header-byte": r"x \x00 \x01 \x80 H",
    "minute": "1000000",
    # Sorted sets. All members of `even` have the same score, because lexicographical ranges are
    # undefined otherwise.
    "even": "even",
    "score": "0 1 1 2 2.5 -1 3 -0 1e17 0.1 inf -inf 17179869184.5 / nan '' x 0x1p3 1e308 1e-320",
    "zincrby increment": "1 2.5 -1 inf -inf 0.1 / nan x",
    "bound": "-inf +inf 0 1 (1 2.5 (2.5 -1 3 (inf 1e17 / ( ((1 [1 1e400 nan (nan x ''",
    "lex": r"- + [x (x [ ( [a (z [10 [long / '' x +a 1 ++ \xff (\xff",
    "weight": "1 2 -1 0.5 0 / inf nan x",
    # Geospatial commands. All distances between members of `apart` differ, so the order of results
    # is defined.
    "longitude": "13.361389 15.087269 2.349014 -179.99 180 0 / 181 x nan",
    "latitude": "38.115556 37.502669 48.864716 85 -85 0 -33.5 / 86 x ''",
    "radius": "0 100 200.5 5000 20000000 1000000 30 / -1 x",
    "apart": "apart",
    # Streams. `*` is omitted, because IDs generated from the clock would differ between the
    # servers.
    "stream key": "s s s t / a b",
    "stream id": "1 2-1 3-1 5-0 5-1 7-2 9 12-1 20 0 / $ > + - 0-* 1-2-3 a-1 1- +1 007-01 1--2 "
    "18446744073709551615 5-18446744073709551615 18446744073709551616",
    "xadd id": "1-* 2-* 5-* 5-* 9-* 12-* 15-* 20-* 1-1 5-3 9-1 30-1 / 0-0 x 1-2-3 99-x -1",
    "xread id": "0 1-1 3 5-1 $ / > x",
    "xreadgroup id": "> > > > 0 3-1 / $ x",
    "stream start": "- + 1 3-1 5 (5-1 9-2 (9 20 / ( (- x $",
    "stream end": "- + 1 3-1 5 (5-1 9-2 (9 20 / ( (- x $",
    "group": r"g g g h / '' gone nul\x00",
    "consumer": r"alice bob / '' nul\x00",
    "threshold": "0 1 4 9 5-1 / -1 x",
    "min-idle-time": "0 0 500000000 / -5 x 9223372036854775807",
    "xread milliseconds": "1 / -1 x 1.5",
    "xreadgroup milliseconds": "1 / -1 x 1.5",
    "ms": "1000000000 2000000000 / -1 x 0",
    "xclaim unix-time-milliseconds": "0 1000 / -1 9223372036854775807 x",
    "entries-read": "0 3 / -1 x",
    "entries-added": "50 100 / 0 -1 x",
    "xsetid last-id": "40-1 50 99-9 / 1-1 x",
    "xsetid max-deleted-id": "1-1 30-1 / 999 x",
    # SORT finds weights under the ordinary keys, and in their fields.
    "by-pattern": "* *->x {*}d *->a nosort # *->",
    "get-pattern": "# * *->x {*}d *->missing none",
    # Scripts.
    "function": "f F g h none",
    "library-name": "la lb lc no",
    "library-name-pattern": "la LB l[c] no*",
    "function serialized-value": r"'' \n\x00 xxxxxxxxxxxxxxxxxxxx",
    # Users.
    "username": "alice bob carol / default nosuch",
    "acl|setuser username": r"alice bob carol / a\x20b a\x00b",
    "rule": "+get -get +set +hset -del +@read -@write +@string +@hash +@LIST -@stream +@keyspace "
    "-@dangerous +@fast -@slow +@all -@all allcommands nocommands +config|get -config|set +config "
    "+object|encoding -sort +select|0 +get|a ~* allkeys resetkeys ~a ~[ab] ~{a}* %R~a %W~a %RW~b "
    "%wr~c %R~* %W~[b-c] &* allchannels resetchannels &news.* on off ON nopass resetpass >secret "
    r"<secret clearselectors reset (+get\x20~a) (+@read\x20%R~b) (+set\x20%W~c\x20+@hash) () / "
    r"+nosuch -@ + +get| +config|nosuch -get|a % %X~a %R~a\x20b &a\x20b #abc !abc nonsense ) (on) "
    r"(~*\x20~a) ((+get)) ( (% > < ''",
    "category": "nonsense",
    "protover": "2 3 / 4 1 x",
    "bits": "5 64 1024 / 0 -1 5000 x",
    # The server.
    "parameter": "slowlog-max-len hz maxmemory-samples lfu-log-factor databases nonsense",
    "config|set value": "1 10 128 / x '' -5 99999999999999999999",
    "event": "command fast-command nonsense",
}
_ALIASES: Final = {
    "member": "field element pivot member1 member2",
    "index": "start stop end offset min-match-len",
    "count": "num-matches len",
    "radius": "width height",
    "bound": "min max",
    "lex": "lex1 lex2",
    "db": "index1 index2 destination-db",
}
_NAME_BY_ALIAS: Final = {
    alias: name for name, aliases in _ALIASES.items() for alias in aliases.split()
}


def _parse_values(text: str) -> tuple[bytes, ...]:
    return tuple(
        b"" if token == "''" else token.encode("latin-1").decode("unicode_escape").encode("latin-1")
        for token in text.split(" ")
    )


def one_of_values(text: str) -> ArgumentGenerator:
    """Return a generator that draws one of the space-separated values in `text`."""
    usual, _, odd = text.partition(" / ")
    often = _parse_values(usual)
    seldom = _parse_values(odd) if odd else _parse_values(usual)
    return lambda random: [random.choice(often if random.random() < 0.93 else seldom)]


def _draw_integer(random: Random) -> Command:
    """Draw a small integer, a boundary value or a malformed integer."""
    chance = random.random()
    if chance < 0.7:
        return [b"%d" % random.randint(-20, 20)]
    if chance < 0.95:
        edge = random.choice((2**63 - 1, -(2**63), 2**63, 2**32, 2**31 - 1, -(2**31), 0, 10**18))
        return [b"%d" % edge]
    return [random.choice((b"1.0", b"a", b"", b" 1", b"01", b"+1", b"-0", b"1e2"))]


def _draw_double(random: Random) -> Command:
    """A floating-point number, in many spellings and with many digits."""
    chance = random.random()
    if chance < 0.4:
        return [b"%g" % (random.randint(-2000, 2000) / random.choice((1, 2, 4, 10, 3)))]
    if chance < 0.6:
        return [b"%.*f" % (random.randrange(20), random.uniform(-1e9, 1e9))]
    if chance < 0.7:
        mantissa = random.randrange(-(10**20), 10**20)
        return [b"%d.%de%d" % (mantissa, random.randrange(10**9), random.randrange(-30, 30))]
    return _draw_unusual_double(random)


_draw_unusual_double: Final = one_of_values(
    r"0 -0 1e3 -1.5e-3 3.0 .5 5. inf -inf +inf nan '' abc 1.5abc \x201 1\x20 0x1p3 1e308 1e-320 "
    "17179869184.5 0.1 1e17 123456789012345678 infinity"
)


def _draw_value(random: Random) -> Command:
    """A value: mostly an odd one, sometimes a number or random bytes."""
    chance = random.random()
    if chance < 0.6:
        return [random.choice(STRING_VALUES)]
    if chance < 0.8:
        return [b"%d" % random.randint(-1000, 1000)]
    return [random.randbytes(random.randint(0, 12))]


def _draw_hll_element(random: Random) -> Command:
    """Draw from a larger pool of elements, so that HyperLogLog registers fill up."""
    return [b"%d" % random.randint(0, 5000)]


_GEO_LOCATIONS: Final = (
    b"13.361389 38.115556 x 15.087269 37.502669 y 2.349014 48.864716 z -0.127758 51.507351 a "
    b"139.839478 35.652832 b 13.41 38.2 1 180 85 10"
).split()


def _any_of(texts: tuple[bytes, ...]) -> ArgumentGenerator:
    return lambda random: [random.choice(texts)]


_GENERATORS_BY_NAME: Final[dict[str, ArgumentGenerator]] = {
    name: one_of_values(text) for name, text in ARGUMENT_VALUES.items()
} | {
    **{f"pfadd element{number or ''}": _draw_hll_element for number in range(5)},
    "serialized-value": _any_of((*(sample.payload for sample in REDIS_7_0_DUMPS), b"", b"\0" * 9)),
    "restore ttl": one_of_values("0 0 0 1000000 / -1 x"),
    "script": _any_of(SCRIPTS),
    "function-code": _any_of(FUNCTION_CODE),
    "places": lambda random: [*_GEO_LOCATIONS],
    "value": _draw_value,
    # Use few values, so that the conditions are sometimes met.
    "comparison-value": _any_of(STRING_VALUES[:8]),
    "comparison-digest": _any_of(tuple(map(digest, STRING_VALUES[:8]))),
}
_GENERATORS_BY_TYPE: Final = {
    ArgumentType.KEY: _GENERATORS_BY_NAME["key"],
    ArgumentType.INTEGER: _draw_integer,
    ArgumentType.DOUBLE: _draw_double,
    ArgumentType.STRING: _draw_value,
    ArgumentType.PATTERN: _GENERATORS_BY_NAME["pattern"],
    ArgumentType.UNIX_TIME: _GENERATORS_BY_NAME["unix-time-seconds"],
}


def make_vocabulary(
    group: str, full_name: str, request: ArgumentGenerator
) -> Callable[[Argument], ArgumentGenerator]:
    """Return a function that finds the generator for each argument of a command. `request`
    generates a nested request.
    """

    def find(argument: Argument) -> ArgumentGenerator:
        if argument.name == "request":
            return request
        names = [argument.name, _NAME_BY_ALIAS.get(argument.name, argument.name)]
        if argument.type is ArgumentType.KEY:
            names.append("key")
        for name in names:
            for qualified_name in (f"{full_name} {name}", f"{group} {name}", name):
                if qualified_name in _GENERATORS_BY_NAME:
                    return _GENERATORS_BY_NAME[qualified_name]
        return _GENERATORS_BY_TYPE[argument.type]

    return find
