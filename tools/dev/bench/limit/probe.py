"""A client that measures how long its GET requests wait."""

import multiprocessing
import time
from collections.abc import Callable
from contextlib import closing
from multiprocessing.connection import Connection
from typing import Final

from clustrio.tools.common.wire import LocalConnection

from ...workloads.memory.loads import TIMEOUT_S

_PROBE_INTERVAL_S: Final = 0.001


def latencies_of_stalled_requests(stall_s: float) -> list[float]:
    """Return the wait of each request that was due during a stall of this length."""
    return [
        stall_s - due * _PROBE_INTERVAL_S for due in range(int(stall_s / _PROBE_INTERVAL_S) + 1)
    ]


def _run_latency_probe(port: int, start_s: float, parent: Connection) -> None:
    waits_s: list[float] = []
    with closing(LocalConnection(port, TIMEOUT_S)) as caller:
        time.sleep(max(0.0, start_s - time.time()))
        caller.call("PING")
        parent.send(None)
        while not (waits_s and parent.poll()):
            sent_s = time.perf_counter()
            caller.call("GET", "other-key")
            took_s = time.perf_counter() - sent_s
            waits_s += latencies_of_stalled_requests(took_s)
            time.sleep(_PROBE_INTERVAL_S - took_s % _PROBE_INTERVAL_S)
    waits_s.sort()
    p99_s = waits_s[len(waits_s) * 99 // 100]
    parent.send({"p99_ms": 1000 * p99_s, "longest_ms": 1000 * waits_s[-1]})


def latency_during(
    port: int, action: Callable[[], object], start_s: float = 0.0
) -> dict[str, float]:
    """Measure GET latency during `action`, from a separate process to avoid the GIL.

    Neither the measurement nor the action starts before the Unix time `start_s`.
    """
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_run_latency_probe, args=(port, start_s, theirs))
    process.start()
    theirs.close()
    try:
        ours.recv()
        action()
        ours.send(None)
        return dict(ours.recv())
    finally:
        process.kill()
        process.join()
        ours.close()


def latency_and_duration(
    port: int, work: Callable[[], object], *, minimum_s: float = 0.0, extra_s: float = 0.0
) -> dict[str, float]:
    """Time `work`. Measure latency for at least `minimum_s`, and until `extra_s` after the work."""
    took_s: dict[str, float] = {}

    def run() -> None:
        started_s = time.monotonic()
        work()
        took_s["duration_s"] = time.monotonic() - started_s
        time.sleep(max(extra_s, minimum_s - took_s["duration_s"]))

    return latency_during(port, run) | took_s
