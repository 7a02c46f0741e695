"""The workloads and their goals, as data.

A workload is a run of redis-benchmark. To measure another command, add a line here:
`_standard_workloads` gives the three standard loads. Goals are ratios between the two servers, so a
noisy machine affects both sides.
"""

from collections.abc import Mapping
from typing import Final, Literal

from attrs import frozen

Metric = Literal[
    "throughput",
    "cpu_us",
    "main_us",
    "p50_ms",
    "p99_ms",
    "bytes_per_key",
    "bytes_per_element",
    "start_ms",
    "cost_percent",
    "seconds",
    "stall_ms",
    "build_s",
    "wheel_mb",
]
_UNITS: Final[Mapping[Metric, str]] = {
    "cpu_us": " µs",
    "cost_percent": " %",
    "build_s": " s",
    "wheel_mb": " MB",
}


@frozen
class Goal:
    """A limit for the ratio B/A of a metric, or for B alone."""

    metric: Metric
    limit: float
    is_lower_bound: bool = False
    is_absolute_not_ratio: bool = False

    def is_met(self, first: float, second: float) -> bool:
        value = second if self.is_absolute_not_ratio else second / first if first else 0.0
        return value >= self.limit if self.is_lower_bound else value <= self.limit

    def __str__(self) -> str:
        sign = "≥" if self.is_lower_bound else "≤"
        unit = _UNITS.get(self.metric, " ms") if self.is_absolute_not_ratio else ""
        return f"{sign} {self.limit:g}{unit}"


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
    goals: tuple[Goal, ...]
    #: Commands that create the data that the command needs; not measured.
    setup_commands: tuple[tuple[str, ...], ...] = ()
    fill_commands: tuple[FillCommand, ...] = ()
    #: Whether it is part of a quick run.
    is_in_quick_run: bool = True


#: Use no more CPU time than the best server, allowing for 10% of measurement noise.
CPU_TIME_GOALS: Final = (Goal("cpu_us", 1.1),)
LATENCY_GOALS: Final = (Goal("p50_ms", 1.5),)
MEMORY_GOAL: Final = Goal("bytes_per_key", 1.1)
STARTUP_GOAL: Final = Goal("start_ms", 400, is_absolute_not_ratio=True)
#: Goals for building one platform's wheel on a single CPU.
BUILD_GOALS: Final = (
    Goal("build_s", 60, is_absolute_not_ratio=True),
    Goal("wheel_mb", 1.5, is_absolute_not_ratio=True),
)

KEY_COUNT: Final = 100_000
VALUE_BYTES: Final = 64
_KEY: Final = "key:__rand_int__"
_VALUE: Final = "v" * VALUE_BYTES
_PREFILL_COMMANDS: Final = (("SET", _KEY, _VALUE),)

#: The numbers of clients, pipelined requests and requests, and the goals, by name suffix.
_LOAD_SETTINGS_BY_NAME_SUFFIX: Final[Mapping[str, tuple[int, int, int, tuple[Goal, ...]]]] = {
    "": (50, 1, 200_000, CPU_TIME_GOALS),
    " -P 16": (50, 16, 1_000_000, CPU_TIME_GOALS),
    " -P 100": (50, 100, 2_000_000, CPU_TIME_GOALS),
    " -c 1": (1, 1, 40_000, LATENCY_GOALS),
}


def _workloads_for_suffixes(
    name: str, command: tuple[str, ...], *profiles: str, filled: bool = False
) -> list[Workload]:
    prepare = _PREFILL_COMMANDS if filled else ()
    return [
        Workload(name + profile, command, *_LOAD_SETTINGS_BY_NAME_SUFFIX[profile], prepare)
        for profile in profiles
    ]


def _standard_workloads(
    name: str, command: tuple[str, ...], filled: bool = False
) -> list[Workload]:
    return _workloads_for_suffixes(name, command, "", " -P 16", " -P 100", filled=filled)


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
    profiles = (
        ("", 1, 100_000, CPU_TIME_GOALS),
        (" -P 16", 16, 400_000, CPU_TIME_GOALS),
    )
    return [
        Workload(
            name + suffix,
            command,
            50,
            pipeline,
            requests if max_requests is None else min(requests, max_requests),
            goals,
            prepare,
            fills,
            is_in_quick_run=False,
        )
        for suffix, pipeline, requests, goals in profiles
    ]


def _slow_command_workload(
    name: str, *command: str, requests: int, fills: tuple[FillCommand, ...] = ()
) -> Workload:
    """Return a workload for a command with a long run time or a large reply."""
    prepare = () if fills else _LONG_LIST_SETUP
    return Workload(
        name, command, 50, 1, requests, CPU_TIME_GOALS, prepare, fills, is_in_quick_run=False
    )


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
    command, prepare = tuple(request.split()), (("XADD", "stream", "*", "field", _VALUE),)
    return Workload(
        *(f"{name} -P 16", command, 50, 16, 20_000, CPU_TIME_GOALS, prepare, fills),
        is_in_quick_run=False,
    )


def _pipelined_workload(*texts: str) -> Workload:
    command, data = (tuple(text.replace("#", "__rand_int__").split()) for text in texts)
    name = f"{texts[0]} -P 16"
    # Random members repeat, so the set is smaller than the request count and BZPOPMIN would block.
    requests = _MAX_POP_REQUESTS if command[0] == "BZPOPMIN" else 100_000
    return Workload(name, command, 50, 16, requests, CPU_TIME_GOALS, (data,), is_in_quick_run=False)


WORKLOADS: Final[list[Workload]] = [
    *_workloads_for_suffixes("PING", ("PING",), "", " -P 100", " -c 1"),
    *_standard_workloads("SET", ("SET", _KEY, _VALUE)),
    *_workloads_for_suffixes("SET", ("SET", _KEY, _VALUE), " -c 1"),
    *_standard_workloads("GET", ("GET", _KEY), filled=True),
    *_workloads_for_suffixes("GET", ("GET", _KEY), " -c 1", filled=True),
    *_standard_workloads("INCR", ("INCR", "counter:__rand_int__")),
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
    _slow_command_workload("LRANGE_100", "LRANGE", "list", "0", "99", requests=50_000),
    _slow_command_workload("LRANGE_300", "LRANGE", "list", "0", "299", requests=20_000),
    _slow_command_workload("LRANGE_600", "LRANGE", "list", "0", "599", requests=10_000),
    _slow_command_workload(
        "HGETALL of 1000", "HGETALL", "hash", requests=5_000, fills=_WIDE_HASH_FILL
    ),
    _slow_command_workload(
        "SINTER of 100000", "SINTER", "one", "other", requests=200, fills=_TWO_SETS_FILL
    ),
    *(
        _pipelined_workload(request, data)
        for data, requests in _COMMANDS_BY_SETUP_COMMAND.items()
        for request in requests
    ),
]
