"""The workloads of the `commands` section and of the instruction counts, as data.

A workload is a run of redis-benchmark. To count the instructions of another command, add it to
`_COMMANDS_BY_SETUP_COMMAND`.
"""

from collections.abc import Mapping
from typing import Final

from attrs import frozen

KEY_COUNT: Final = 100_000


@frozen
class FillCommand:
    """A command that creates known data, with many numbered elements."""

    command: tuple[str, ...]
    #: The arguments for an element; `{}` stands for its number.
    element_args: tuple[str, ...]
    element_count: int


@frozen
class Workload:
    """A run of redis-benchmark: the command, the pipeline and the number of requests."""

    name: str
    command: tuple[str, ...]
    clients: int
    pipeline: int
    requests: int
    #: Commands that create the data that the command needs; not measured.
    setup_commands: tuple[tuple[str, ...], ...] = ()
    fill_commands: tuple[FillCommand, ...] = ()
    #: Whether each request uses a new connection.
    reconnects: bool = False
    #: How many values `__rand_int__` can have.
    key_count: int = KEY_COUNT


VALUE_BYTES: Final = 64
_KEY: Final = "key:__rand_int__"
_VALUE: Final = "v" * VALUE_BYTES
_PREFILL_COMMANDS: Final = (("SET", _KEY, _VALUE),)

#: The numbers of clients, pipelined requests and requests, by name suffix.
_LOAD_SETTINGS_BY_NAME_SUFFIX: Final[Mapping[str, tuple[int, int, int]]] = {
    "": (50, 1, 50_000),
    " -P 16": (50, 16, 500_000),
    " -c 1": (1, 1, 10_000),
}


def _workloads_for_suffixes(
    name: str, command: tuple[str, ...], *profiles: str, filled: bool = False
) -> list[Workload]:
    prepare = _PREFILL_COMMANDS if filled else ()
    return [
        Workload(name + profile, command, *_LOAD_SETTINGS_BY_NAME_SUFFIX[profile], prepare)
        for profile in profiles
    ]


#: Limits the number of requests, so that pop commands don't run out of elements.
_MAX_POP_REQUESTS: Final = 80_000
_ELEMENT: Final = "element:__rand_int__"
_SCORE: Final = "__rand_int__"
_LONG_LIST_SETUP: Final = (("LPUSH", "list", _VALUE),)
_LARGE_SET_SETUP: Final = (("SADD", "set", _ELEMENT),)
_LARGE_ZSET_SETUP: Final = (("ZADD", "zset", _SCORE, _ELEMENT),)
_WIDE_HASH_FILL: Final = (FillCommand(("HSET", "hash"), ("field:{}", "value:{}"), 1000),)
_HUGE_ZSET_FILL: Final = (FillCommand(("ZADD", "zset"), ("{}", "element:{:012}"), 1_000_000),)
_TWO_SETS_FILL: Final = (
    FillCommand(("SADD", "one"), ("element:{}",), 100_000),
    FillCommand(("SADD", "other"), ("element:{}0",), 100_000),
)


def _collection_workloads(
    name: str,
    *command: str,
    prepare: tuple[tuple[str, ...], ...] = (),
    fills: tuple[FillCommand, ...] = (),
    max_requests: int | None = None,
) -> list[Workload]:
    """Return workloads for a collection command, with and without pipelines of 16."""
    profiles = (("", 1, 30_000), (" -P 16", 16, 200_000))
    return [
        Workload(
            name + suffix,
            command,
            50,
            pipeline,
            requests if max_requests is None else min(requests, max_requests),
            prepare,
            fills,
        )
        for suffix, pipeline, requests in profiles
    ]


def _slow_command_workload(
    name: str, *command: str, requests: int, fills: tuple[FillCommand, ...] = ()
) -> Workload:
    """Return a workload for a command with a long run time or a large reply."""
    prepare = () if fills else _LONG_LIST_SETUP
    return Workload(name, command, 50, 1, requests, prepare, fills)


#: More commands, keyed by the command that creates their data. They include those sent by Celery,
#: Sidekiq, BullMQ, RQ and django-redis, and run in pipelines of 16. `#` is a random number.
_COMMANDS_BY_SETUP_COMMAND: Final[Mapping[str, tuple[str, ...]]] = {
    "SET key:# 5": (
        "STRLEN key:#",
        "SETEX key:# 1000 value",
        "PSETEX key:# 1000000 value",
        "DECR key:#",
        "INCRBY key:# 3",
        "DECRBY key:# 3",
        "INCRBYFLOAT key:# 1.5",
        "DEL key:#",
        "UNLINK key:#",
        "EXISTS key:#",
        "EXPIRE key:# 1000",
        "PEXPIRE key:# 1000000",
        "TTL key:#",
        "PTTL key:#",
        "PEXPIREAT key:# 4000000000000",
        "SET key:# value NX PX 30000",
        "GETEX key:# EX 1000",
        "APPEND key:# value",
        "GETRANGE key:# 0 0",
        "TYPE key:#",
        "OBJECT ENCODING key:#",
        "SCAN 0",
        "SCAN 0 MATCH key:*1 COUNT 100",
        "TIME",
        "PUBSUB NUMSUB news",
    ),
    "SET key:# 5 EX 1000": ("PERSIST key:#",),
    "SETBIT bits:# 200 1": (
        "BITFIELD bits:# INCRBY u16 48 1",
        "SETBIT bits:# 100 1",
        "GETBIT bits:# 100",
    ),
    "HSET hash:# field 5 other value": (
        "HMSET hash:# field 7 other value",
        "HINCRBY hash:# field 1",
        "HINCRBYFLOAT hash:# field 1.5",
        "HMGET hash:# field other",
        "HEXISTS hash:# field",
        "HGETALL hash:#",
        "HKEYS hash:#",
        "HVALS hash:#",
        "HSETNX hash:# field value",
        "HSTRLEN hash:# field",
        "HRANDFIELD hash:#",
        "HLEN hash:#",
        "HDEL hash:# field",
        "HEXPIRE hash:# 1000 FIELDS 1 field",
        "HSCAN hash:# 0",
    ),
    "RPUSH list value": (
        "LLEN list",
        "LMOVE list other LEFT RIGHT",
        "RPOPLPUSH list list",
        "LMPOP 1 list LEFT",
        "BLPOP list 1",
        "BRPOP urgent normal list 1",
        "BLMOVE list other LEFT RIGHT 1",
        "LTRIM list 0 1000000",
        "LSET list 0 other",
    ),
    "RPUSH list:# one two three": (
        "LPUSH list:# value",
        "LINDEX list:# 1",
        "LPOS list:# three",
        "LREM list:# 1 two",
        "LINSERT list:# AFTER three value",
    ),
    "SADD set element:#": (
        "SREM set element:#",
        "SISMEMBER set element:#",
        "SMISMEMBER set element:# element:# other",
        "SRANDMEMBER set",
        "SRANDMEMBER set 3",
        "SMOVE set other element:#",
        "SCARD set",
        "SSCAN set 0",
    ),
    "SADD few one two three four five": ("SMEMBERS few", "SINTER few few", "SUNION few few"),
    "ZADD zset # element:#": (
        "ZINCRBY zset 1 element:#",
        "ZSCORE zset element:#",
        "ZCARD zset",
        "ZRANGE zset 0 9",
        "ZREVRANGE zset 0 9",
        "ZRANGEBYSCORE zset # +inf LIMIT 0 10",
        "ZREVRANGEBYSCORE zset # -inf LIMIT 0 10",
        "ZCOUNT zset # +inf",
        "ZREMRANGEBYSCORE zset 10 20",
        "ZREMRANGEBYRANK zset 0 -1000001",
        "ZRANGE zset -inf # BYSCORE LIMIT 0 1",
        "ZSCAN zset 0",
        "ZADD zset XX # element:#",
        "ZADD zset GT CH # element:#",
        "ZMSCORE zset element:# element:#",
        "ZRANK zset element:#",
        "ZREVRANK zset element:#",
        "ZRANGE zset 0 9 REV WITHSCORES",
        "ZREM zset element:#",
        "ZPOPMAX zset",
        "BZPOPMIN zset 1",
    ),
    "XADD stream * field value": (
        "XREAD COUNT 10 STREAMS stream 0",
        "XRANGE stream - + COUNT 10",
        "XREVRANGE stream + - COUNT 10",
        "XADD stream MAXLEN ~ 1000 * field value",
        "XADD stream MAXLEN 1000 * field value",
        "XLEN stream",
        "XDEL stream 1-#",
        "XTRIM stream MAXLEN 1000",
        "XTRIM stream MAXLEN ~ 10000",
    ),
    "GEOADD places 2.# 48.# place:#": ("GEOADD places 2.# 48.# place:#",),
    # Spread over an area of 100 by 10 degrees.
    "GEOADD places #e-3 #e-4 place:#": (
        "GEOSEARCH places FROMLONLAT 50 5 BYRADIUS 20 km",
        "GEODIST places place:# place:#",
    ),
    "ZADD few 1 one 2 two 3 three": (
        "ZUNIONSTORE sum 2 few few",
        "ZINTER 2 few few WITHSCORES",
        "COPY few copy REPLACE",
        "SORT few ALPHA",
    ),
    "PFADD visitors #": ("PFADD visitors #", "PFCOUNT visitors"),
    "PFADD page:# #": ("PFADD page:# #",),
}


def _consumer_group_workload(name: str, request: str) -> Workload:
    """Return a workload for a consumer group that hasn't read anything yet."""
    fills = (FillCommand(("XGROUP", "CREATE", "stream", "group", "0"), (), 1),)
    command = tuple(request.split())
    prepare = (("XADD", "stream", "*", "field", _VALUE),)
    return Workload(f"{name} -P 16", command, 50, 16, 20_000, prepare, fills)


def _pipelined_workload(*texts: str) -> Workload:
    command, data = (tuple(text.replace("#", "__rand_int__").split()) for text in texts)
    name = f"{texts[0]} -P 16"
    # Random members repeat, so the set is smaller than the request count and BZPOPMIN would block.
    requests = _MAX_POP_REQUESTS if command[0] == "BZPOPMIN" else 100_000
    return Workload(name, command, 50, 16, requests, (data,))


WORKLOADS: Final[list[Workload]] = [
    *_workloads_for_suffixes("PING", ("PING",), "", " -c 1"),
    *_workloads_for_suffixes("SET", ("SET", _KEY, _VALUE), "", " -P 16", " -c 1"),
    *_workloads_for_suffixes("GET", ("GET", _KEY), "", " -P 16", " -c 1", filled=True),
    *_workloads_for_suffixes("INCR", ("INCR", "counter:__rand_int__"), "", " -P 16"),
    *_workloads_for_suffixes("MGET 10", ("MGET", *[_KEY] * 10), "", filled=True),
    *_workloads_for_suffixes("MSET 10", ("MSET", *[_KEY, _VALUE] * 10), ""),
    *_collection_workloads("LPUSH", "LPUSH", "list", _VALUE),
    *_collection_workloads("RPUSH", "RPUSH", "list", _VALUE),
    *_collection_workloads(
        "LPOP", "LPOP", "list", prepare=_LONG_LIST_SETUP, max_requests=2 * KEY_COUNT
    ),
    *_collection_workloads(
        "RPOP", "RPOP", "list", prepare=_LONG_LIST_SETUP, max_requests=2 * KEY_COUNT
    ),
    *_collection_workloads("SADD", "SADD", "set", _ELEMENT),
    *_collection_workloads(
        "SPOP", "SPOP", "set", prepare=_LARGE_SET_SETUP, max_requests=_MAX_POP_REQUESTS
    ),
    *_collection_workloads("HSET", "HSET", "hash", _ELEMENT, _VALUE),
    *_collection_workloads(
        "HGET", "HGET", "hash", _ELEMENT, prepare=(("HSET", "hash", _ELEMENT, _VALUE),)
    ),
    *_collection_workloads("ZADD", "ZADD", "zset", _SCORE, _ELEMENT),
    *_collection_workloads(
        "ZPOPMIN", "ZPOPMIN", "zset", prepare=_LARGE_ZSET_SETUP, max_requests=_MAX_POP_REQUESTS
    ),
    *_collection_workloads("XADD", "XADD", "stream", "*", "field", _VALUE),
    _consumer_group_workload(
        "XREADGROUP COUNT 10", "XREADGROUP GROUP group one COUNT 10 STREAMS stream >"
    ),
    _consumer_group_workload("XACK", "XACK stream group 1-__rand_int__"),
    *_collection_workloads("ZRANK of 1000000", "ZRANK", "zset", _ELEMENT, fills=_HUGE_ZSET_FILL),
    _slow_command_workload("LRANGE_100", "LRANGE", "list", "0", "99", requests=15_000),
    _slow_command_workload("LRANGE_300", "LRANGE", "list", "0", "299", requests=5_000),
    _slow_command_workload("LRANGE_600", "LRANGE", "list", "0", "599", requests=3_000),
    _slow_command_workload(
        "HGETALL of 1000", "HGETALL", "hash", requests=1_000, fills=_WIDE_HASH_FILL
    ),
    _slow_command_workload(
        "SINTER of 100000", "SINTER", "one", "other", requests=50, fills=_TWO_SETS_FILL
    ),
]
#: Workloads that only have instruction counts.
UNTIMED_WORKLOADS: Final = [
    _pipelined_workload(request, data)
    for data, requests in _COMMANDS_BY_SETUP_COMMAND.items()
    for request in requests
]

_LARGE_SET_COMMAND: Final = ("SET", "large", "v" * 100_000)
#: Workloads that only redis-benchmark can run, so they have no instruction counts.
UNCOUNTED_WORKLOADS: Final = (
    Workload("SET of 100 KB", _LARGE_SET_COMMAND, 50, 1, 5_000),
    Workload(
        "GET of 100 KB",
        ("GET", "large"),
        50,
        1,
        5_000,
        (),
        (FillCommand(_LARGE_SET_COMMAND, (), 1),),
    ),
    # Few requests, because each closed connection occupies a local port for a minute.
    Workload("Connect, PING, disconnect", ("PING",), 50, 1, 1_500, reconnects=True),
    Workload("Connect, PING, disconnect -c 1", ("PING",), 1, 1, 1_500, reconnects=True),
)
