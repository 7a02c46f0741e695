"""Workloads that grow something other than ordinary keys, or try to outrun eviction.

The goal of each row is a peak of at most 1.15 times `maxmemory` plus 16 MB. A single large request
or reply may add twice its own size.
"""

import socket
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final

from ....common.wire import CallError, RespConnection, connect, encode
from ....local.server_process import CLUSTRIO_SERVER_COMMAND
from ....local.shape import HOST
from .loads import FIELD_TTL_LOAD, TIMEOUT_S, string_load
from .trial import (
    MB,
    BenchmarkCase,
    MetricGoal,
    TrialServer,
    peak_memory_bytes,
    sampling_memory,
    wait_until,
)

_SHARE_OF_MAX_GROWTH_METRIC: Final = MetricGoal("x the bound", at_most=1)
_KEYS_PER_READ: Final = 500


def max_growth_bytes(limit_bytes: int) -> float:
    """Return the most that a server may grow with this `maxmemory`."""
    return 1.15 * limit_bytes + 16 * MB


def _fill_with_strings(trial: TrialServer, size: int, share: float = 1.2) -> None:
    trial.open_load_writer(string_load(size)).send_bytes(share * trial.scale.maxmemory_bytes)


def _connect(trial: TrialServer) -> RespConnection:
    return trial.enter_context(closing(RespConnection(connect(HOST, trial.server.port, TIMEOUT_S))))


def _stall_replica(trial: TrialServer) -> None:
    """Let a replica finish its full sync, and never read from its socket again."""
    replica = _connect(trial)
    replica.send(["SYNC"])
    wait_until(lambda: "state=online" in trial.info("replication").get("slave0", ""))
    for _ in range(4):
        _fill_with_strings(trial, 10_000, 0.8)


def _fill_with_field_ttls(policy: str, trial: TrialServer) -> None:
    trial.configure("maxmemory-policy", policy)
    writer = trial.open_load_writer(FIELD_TTL_LOAD)
    try:
        writer.send_bytes(2 * trial.scale.maxmemory_bytes)
    except CallError as error:
        if policy != "noeviction" or not str(error).startswith("OOM"):
            raise


def _grow_tracking_table(trial: TrialServer) -> None:
    _fill_with_strings(trial, 10_000)
    listener = _connect(trial)
    listener.send(["CLIENT", "TRACKING", "ON"])
    listener.receive_bytes()
    for batch in range(trial.scale.maxmemory_bytes // 200 // _KEYS_PER_READ):
        listener.send(["EXISTS", *(f"tracked:{batch}:{each}" for each in range(_KEYS_PER_READ))])
        listener.receive_bytes()


def _write_and_disconnect(how: int, trial: TrialServer) -> None:
    _fill_with_strings(trial, 200)
    writer, count = _connect(trial), 3 * trial.scale.maxmemory_bytes // MB
    writer.socket.sendall(encode(*(f"SETBIT day:{n} 8000000 1".split() for n in range(count))))
    writer.socket.shutdown(how)
    # Other servers may drop the requests of a client that has disconnected.
    timeout_s = None if trial.command == CLUSTRIO_SERVER_COMMAND else trial.scale.seconds
    calls = f"calls={count},"
    wait_until(lambda: calls in trial.info("commandstats").get("cmdstat_setbit", ""), timeout_s)


def _write_faster_than_eviction(trial: TrialServer) -> None:
    trial.configure("maxmemory", min(trial.scale.maxmemory_bytes, 30 * MB))
    trial.open_load_writer(string_load(200)).send_bytes(min(trial.scale.maxmemory_bytes, 30 * MB))
    trial.open_load_writer(string_load(500_000)).send_bytes(150 * MB)


def _replicate_large_value(trial: TrialServer) -> None:
    trial.configure("appendonly", "yes")
    # If an fsync blocked a write, later writes would be postponed, and pile up in memory.
    trial.configure("appendfsync", "no")
    trial.configure("auto-aof-rewrite-percentage", 0)
    replica = trial.start_another_server()
    replica.replicate_from(trial)
    wait_until(lambda: replica.has_finished_full_sync() and trial.has_finished_saving())
    _fill_with_strings(trial, 10_000)
    trial.call("SET", "large", bytes(trial.scale.maxmemory_bytes // 5))
    # The bound allows for one large transfer at a time.
    trial.call("WAIT", 1, 0)
    trial.call("GET", "large")


def _measure_memory_growth(
    action: Callable[[TrialServer], None], in_flight: float, trial: TrialServer
) -> list[float]:
    trial.configure("maxmemory", trial.scale.maxmemory_bytes)
    with sampling_memory(trial.bytes_above_baseline) as samples:
        action(trial)
    limit_bytes = int(trial.info("memory")["maxmemory"])
    peak_bytes = max(*samples, peak_memory_bytes(trial.server.pid) - trial.baseline_bytes)
    return [peak_bytes / (max_growth_bytes(limit_bytes) + 2 * in_flight * limit_bytes)]


def _overrun_benchmark(
    name: str, action: Callable[[TrialServer], None], in_flight: float = 0
) -> BenchmarkCase:
    """Return a row. `in_flight` is the size of its largest request, as a share of the limit."""
    return BenchmarkCase(
        f"overruns: {name}",
        (_SHARE_OF_MAX_GROWTH_METRIC,),
        partial(_measure_memory_growth, action, in_flight),
    )


BENCHMARKS: Final = (
    _overrun_benchmark("a replica stops reading", _stall_replica),
    _overrun_benchmark(
        "hash fields with TTLs, noeviction", partial(_fill_with_field_ttls, "noeviction")
    ),
    _overrun_benchmark(
        "hash fields with TTLs, allkeys-lru", partial(_fill_with_field_ttls, "allkeys-lru")
    ),
    _overrun_benchmark("client-side caching", _grow_tracking_table),
    _overrun_benchmark(
        "a writer half-closes its connection", partial(_write_and_disconnect, socket.SHUT_WR)
    ),
    _overrun_benchmark(
        "a writer closes its connection", partial(_write_and_disconnect, socket.SHUT_RDWR)
    ),
    _overrun_benchmark("values of 500 KB, maxmemory of at most 30 MB", _write_faster_than_eviction),
    _overrun_benchmark(
        "one large value, with an AOF and a replica", _replicate_large_value, in_flight=0.2
    ),
)
