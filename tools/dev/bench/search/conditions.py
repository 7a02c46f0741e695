"""The rows of the search that vary conditions and settings, which no declaration describes."""

import json
from collections.abc import Iterator
from functools import partial
from itertools import combinations
from typing import Final

from .generator import NUMBER, VALUE, Row, repeated

CONDITION: Final = "One condition"
_row: Final = partial(Row, CONDITION)
#: The settings of `fast-path.md` that apply to a standalone server and still allow replies.
_SETTINGS: Final = (
    "CONFIG SET slowlog-log-slower-than 500",
    "CONFIG SET slowlog-log-slower-than 0",
    "CONFIG SET latency-monitor-threshold 1",
    "CONFIG SET notify-keyspace-events KEAm",
    "CONFIG SET commandlog-request-larger-than 999",
    "CONFIG SET commandlog-reply-larger-than 999",
    "HOTKEYS START METRICS 1 CPU",
    "CLIENT PAUSE 60000 WRITE",
    "CLIENT NO-TOUCH ON",
)
#: For each kind of other client: its request, and the request that concerns it.
_OTHER_CLIENTS: Final = {
    "consumers": (f"XREADGROUP GROUP g c{NUMBER} BLOCK 0 COUNT 1 STREAMS s >", "XADD s * a b"),
    "readers": ("XREAD BLOCK 0 STREAMS s $", "XADD s * a b"),
    "workers": ("BLPOP list 0", "RPUSH list job"),
    "subscribers": ("SUBSCRIBE news", "PUBLISH news text"),
    "pattern subscribers": (f"PSUBSCRIBE {NUMBER}*", "PUBLISH 0000 text"),
    "watchers": ("WATCH key", "SET key value"),
}
#: The combined rows run each typical request with every subset of these settings.
COMBINED: Final = "Combined settings"
CLUSTER = "cluster"
TLS = "TLS"
AOF = "AOF"
REPLICA = "replica"
_COMBINED_SETTINGS = (CLUSTER, TLS, AOF, REPLICA)
_TYPICAL_REQUESTS: Final = {
    "GET": "GET key",
    "SET": f"SET key {VALUE} EX 3600",
    "SET of 100 KB": f"SET large {'v' * 100_000}",
    "INCR": "INCR counter",
    "HSET": f"HSET hash field {VALUE}",
    "ZADD": f"ZADD scores {NUMBER} m{NUMBER}",
    "EVAL": "EVAL return(redis.call('INCR',KEYS[1])) 1 counter",
    "WATCH and EXEC": f"WATCH key|MULTI|SET key {VALUE}|EXEC",
}
_MANY_KEYS: Final = f"MSET {repeated('key:# v', 100_000)}"


def _script(text: str, argument: str) -> str:
    return f"EVAL {text.replace(' ', chr(9))} 0 {argument}"


def combined_rows() -> Iterator[tuple[tuple[str, ...], list[Row]]]:
    """Yield each combination of settings, with the rows that share its servers."""
    for count in range(len(_COMBINED_SETTINGS) + 1):
        for settings in combinations(_COMBINED_SETTINGS, count):
            suffix = f" ({', '.join(settings) or 'none'})"
            setup = f"SET key {VALUE}|XGROUP CREATE s g $ MKSTREAM"
            row = partial(Row, COMBINED, setup=setup, repetitions=200)
            rows = [row(name + suffix, text) for name, text in _TYPICAL_REQUESTS.items()]
            for theirs, ours in map(_OTHER_CLIENTS.__getitem__, ("consumers", "workers")):
                rows.append(row(f"Waking {theirs.split()[0]}{suffix}", ours, others=(1, theirs)))
            yield settings, rows


def condition_rows() -> Iterator[Row]:
    """Yield the rows. Each one runs on new servers."""
    for size in (1_000, 15_000, 17_000, 63_000, 66_000, 1_000_000):
        write = f"SET key {'v' * size}"
        yield _row(f"SET of {size:,} bytes", write, repetitions=20)
        yield _row(f"GET of {size:,} bytes", "GET key", write, repetitions=20)
    for size in (100, 1_000, 10_000):
        keys = repeated("key:#", size)
        write = f"MSET {repeated(f'key:# {VALUE}', size)}"
        yield _row(f"MSET of {size:,}", write, repetitions=10)
        yield _row(f"MGET of {size:,}", f"MGET {keys}", write, repetitions=10)
        yield _row(f"SADD of {size:,}", f"SADD s{NUMBER} {keys}", "PING", f"DEL s{NUMBER}", 10)
    for pattern in ("other:*", "*:x:*", "key:?"):
        yield _row(f"KEYS {pattern}", f"KEYS {pattern}", _MANY_KEYS, repetitions=3)
        yield _row(f"SCAN MATCH {pattern}", f"SCAN 0 MATCH {pattern} COUNT 1000", _MANY_KEYS)
    for request in ("INFO", "INFO replication", "INFO all"):
        yield _row(request, request, f"{_MANY_KEYS}|EXPIRE key:1 1000")
    yield _row("INFO, 500 clients", "INFO", others=(500, "PING"))
    yield _row("PFCOUNT after PFADD", f"PFADD key {NUMBER}|PFCOUNT key", refill="DEL key")
    for name, (theirs, ours) in _OTHER_CLIENTS.items():
        for count in (1, 50, 500):
            label = f"{ours.split()[0]}, {count} {name if count > 1 else name[:-1]}"
            setup = "XGROUP CREATE s g $ MKSTREAM"
            yield _row(label, ours, setup, repetitions=20, others=(count, theirs))
    for setting in _SETTINGS:
        label = f"Pipelined GET, {setting.removeprefix('CONFIG SET ')}"
        yield _row(label, "GET key", f"SET key {VALUE}|{setting}").pipelined()
    yield _row("Pipelined GET, MONITOR", "GET key", others=(1, "MONITOR")).pipelined()
    job = {"id": "a" * 32, "job": "App\\Jobs\\Mail", "attempts": 0, "delay": None, "to": "Zoë"}
    retry = "local job = cjson.decode(ARGV[1]) job.attempts = 1 return cjson.encode(job)"
    for count in (1, 80):
        text = json.dumps({**job, "data": [job] * count}, separators=(",", ":"))
        yield _row(f"EVAL, JSON of {len(text):,} bytes", _script(retry, text))
    names = f"RPUSH list {repeated('m#', 200)}"
    yield _row(
        "EVAL, list of 200", _script("return redis.call('LRANGE', 'list', 0, -1)", "-"), names
    )
    pack = "return #cmsgpack.unpack(cmsgpack.pack(cjson.decode(ARGV[1])))"
    yield _row("EVAL, MessagePack", _script(pack, json.dumps([job] * 2, separators=(",", ":"))))
    slots = "CLUSTER ADDSLOTSRANGE 1 16383"
    yield _row("Pipelined CLUSTERDOWN", "GET key", slots, cluster_state="fail").pipelined()
    for count in (0, 10_000):
        yield _row(
            f"Reassigning a slot, {count:,} workers",
            "CLUSTER ADDSLOTS 0|CLUSTER DELSLOTS 0",
            f"CONFIG SET cluster-require-full-coverage no|CONFIG SET maxclients 11000|{slots}",
            repetitions=3,
            others=(count, "BLPOP list 0"),
            cluster_state="ok",
        )
