"""Workloads that grow something other than ordinary keys, or try to outrun eviction."""

import socket
from contextlib import closing
from functools import partial
from typing import Final

from clustrio.tools.common.wire import CallError, RespConnection, connect, encode
from clustrio.tools.local.shape import HOST

from .loads import FIELD_TTL_LOAD, TIMEOUT_S, string_load
from .trial import MB, TrialServer, peak_memory_case, wait_until

_KEYS_PER_READ: Final = 500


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
    writer = _connect(trial)
    count = 3 * trial.scale.maxmemory_bytes // MB
    writer.socket.sendall(encode(*(f"SETBIT day:{n} 8000000 1".split() for n in range(count))))
    writer.socket.shutdown(how)
    calls = f"calls={count},"
    wait_until(lambda: calls in trial.info("commandstats").get("cmdstat_setbit", ""))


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


BENCHMARKS: Final = (
    peak_memory_case("A replica stops reading", _stall_replica),
    peak_memory_case("Hashes with field TTLs", partial(_fill_with_field_ttls, "allkeys-lru")),
    peak_memory_case(
        "Hashes with field TTLs, without eviction", partial(_fill_with_field_ttls, "noeviction")
    ),
    peak_memory_case("Client-side caching tracks many keys", _grow_tracking_table),
    peak_memory_case(
        "A client pipelines 1 MB bitmaps and disconnects",
        partial(_write_and_disconnect, socket.SHUT_RDWR),
    ),
    peak_memory_case(
        "A client pipelines 1 MB bitmaps and half-closes its connection",
        partial(_write_and_disconnect, socket.SHUT_WR),
    ),
    peak_memory_case("Values of 500 KB replace small keys", _write_faster_than_eviction),
    peak_memory_case(
        "One value of a fifth of the limit, with an AOF and a replica",
        _replicate_large_value,
        in_flight=0.2,
    ),
)
