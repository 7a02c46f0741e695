"""`python -m clustrio.tools.dev.bench.migration`: how fast slots move, and what clients notice.

The same slots with the same keys move from one node to another and back in three ways: atomically
between Clustrio nodes, key by key between Clustrio nodes, and key by key between redis-servers (the
latter two with `redis-cli --cluster reshard`). Meanwhile, a client reads and writes keys on the
source, in moving slots and in others. Its p99 is compared with that of the seconds before each
move.

By default 2,000 slots with 40,000 keys move, so that a move lasts long enough for a meaningful p99.
In a move of a tenth of a second, the two moments at which nodes.conf has to reach the disk would
already be one percent of all requests. Finally, the slots move there and back once more under
redis-py's cluster client. Both clients check every reply.
"""

import argparse
import json
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from attrs import define, field

from ....slots.hashing import hash_tag_for_slot
from ...local.bootstrap import running_node_processes, wait_for_agreement
from ...local.errors import LocalServerError
from ...local.node import Node
from ..workloads.checked import CheckedWorkload, PerThreadStringsModel
from ..workloads.clients import Client, NonRetryingClient
from ..workloads.redis_py import RedisPyClient
from .measure import require_program

_PAUSE_LOG_PATTERN: Final = re.compile(r"paused for ([0-9.]+) ms")
_POLL_S: Final = 0.005
_TIMEOUT_S: Final = 30.0
_BASELINE_DURATION_S: Final = 2.0
_SETTLE_S: Final = 0.5
METHOD_ATOMIC: Final = "atomic, Clustrio"
METHOD_KEY_BY_KEY: Final = "key by key, Clustrio"
METHOD_KEY_BY_KEY_REDIS: Final = "key by key, redis-server"

#: The seconds of each move, and the request times before and during the moves.
DurationAndLatencySamples = tuple[list[float], list[float], list[float]]
#: Moves slots from one node to another.
SlotMover = Callable[[Node, Node, range], None]


@define
class MigrationTimings:
    """The results for one way of moving slots."""

    method: str
    move_durations_s: list[float] = field(factory=list)
    handover_pauses_ms: list[float] = field(factory=list)
    baseline_latency_ms: list[float] = field(factory=list)
    moving_latency_ms: list[float] = field(factory=list)
    redis_py_baseline_latency_ms: list[float] = field(factory=list)
    redis_py_moving_latency_ms: list[float] = field(factory=list)
    #: Failed requests and wrong replies of both clients.
    error_count: int = 0

    def stats(self, slot_count: int, byte_count: int) -> dict[str, float]:
        """Return the medians and percentiles over all runs."""
        seconds = statistics.median(self.move_durations_s)
        return {
            "seconds": seconds,
            "slots_per_s": slot_count / seconds,
            "mb_per_s": byte_count / seconds / 1e6,
            "idle_p99_ms": _percentile(self.baseline_latency_ms, 99),
            "busy_p99_ms": _percentile(self.moving_latency_ms, 99),
            "busy_max_ms": max(self.moving_latency_ms, default=0.0),
            "pause_ms": statistics.median(self.handover_pauses_ms)
            if self.handover_pauses_ms
            else 0.0,
            "py_idle_p99": _percentile(self.redis_py_baseline_latency_ms, 99),
            "py_busy_p99": _percentile(self.redis_py_moving_latency_ms, 99),
            "client_errors": self.error_count,
        }


def _percentile(values: list[float], percent: int) -> float:
    if not values:
        return 0.0
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, len(ordered) * percent // 100)]


def fill_slots(node: Node, tags: Sequence[str], per_slot: int, value_bytes: int) -> int:
    """Add this number of keys to each slot and return the total size of the values."""
    value = "v" * value_bytes
    for tag in tags:
        args = [(f"{{{tag}}}{number}", value) for number in range(per_slot)]
        node.call("MSET", *(arg for pair in args for arg in pair))
    return len(tags) * per_slot * value_bytes


def move_atomically(source: Node, target: Node, slots: range) -> None:
    """Move slots with CLUSTER MIGRATESLOTS."""
    ends = (slots.start, slots.stop - 1)
    source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *ends, "NODE", target.node_id)
    while True:
        row = source.call_list("CLUSTER", "GETSLOTMIGRATIONS")[0]
        assert isinstance(row, list)
        state = row[row.index(b"state") + 1]
        if state == b"success":
            return
        if state in (b"failed", b"cancelled"):
            raise LocalServerError(f"the migration ended: {row}")
        time.sleep(_POLL_S)


def move_key_by_key(source: Node, target: Node, slots: range) -> None:
    """Move slots with `redis-cli --cluster reshard`, which starts with the lowest ones."""
    ends = ("--cluster-from", source.node_id, "--cluster-to", target.node_id)
    count = ("--cluster-slots", str(len(slots)), "--cluster-yes")
    done = subprocess.run(
        ["redis-cli", "--cluster", "reshard", f"127.0.0.1:{source.port}", *ends, *count],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise LocalServerError(done.stdout[-1000:] + done.stderr)


def logged_pauses_ms(node: Node) -> list[float]:
    """Return the request pause of each handover, parsed from the node's log."""
    return [float(text) for text in _PAUSE_LOG_PATTERN.findall(node.log())]


def measure(
    method: str, options: argparse.Namespace, move: SlotMover
) -> tuple[MigrationTimings, int]:
    """Move the slots back and forth. Return the timings and the bytes transferred per move."""
    is_redis = method == METHOD_KEY_BY_KEY_REDIS
    slots = range(options.slots)
    result = MigrationTimings(method)
    with running_node_processes(clustrio=0 if is_redis else 3, redis=3 if is_redis else 0) as nodes:
        tags = [hash_tag_for_slot(slot).decode() for slot in slots]
        byte_count = fill_slots(nodes[0], tags, options.keys, options.value_bytes)
        resident = [hash_tag_for_slot(slots.stop + number).decode() for number in range(50)]
        probed_tags = [*tags[:: max(1, len(tags) // 50)], *resident]
        seconds, idle_ms, busy_ms = (
            result.move_durations_s,
            result.baseline_latency_ms,
            result.moving_latency_ms,
        )
        result.error_count = _migrate_under_load(
            _workload(partial(NonRetryingClient, nodes, _TIMEOUT_S), probed_tags, "light"),
            nodes,
            move,
            slots,
            options.moves,
            (seconds, idle_ms, busy_ms),
        )
        result.handover_pauses_ms = [pause for node in nodes for pause in logged_pauses_ms(node)]
        library_samples: DurationAndLatencySamples = (
            [],
            result.redis_py_baseline_latency_ms,
            result.redis_py_moving_latency_ms,
        )
        workload = _workload(partial(RedisPyClient, nodes[0].port), probed_tags, "library")
        result.error_count += _migrate_under_load(workload, nodes, move, slots, 2, library_samples)
    return result, byte_count


def _workload(connect: Callable[[], Client], tags: Sequence[str], name: str) -> CheckedWorkload:
    strings = PerThreadStringsModel([f"{{{tag}}}{name}" for tag in tags], keys_per_prefix=10)
    return CheckedWorkload(strings, connect, threads=1)


def _migrate_under_load(
    workload: CheckedWorkload,
    nodes: Sequence[Node],
    move: SlotMover,
    slots: range,
    moves: int,
    samples: DurationAndLatencySamples,
) -> int:
    """Move slots back and forth under load, record the times, and return the error count."""
    seconds, idle_ms, busy_ms = samples
    with workload:
        for turn in range(moves):
            ends = (nodes[0], nodes[2]) if turn % 2 == 0 else (nodes[2], nodes[0])
            time.sleep(_SETTLE_S)
            first_idle = workload.completed_step_count
            time.sleep(_BASELINE_DURATION_S)
            first_busy, started_s = workload.completed_step_count, time.perf_counter()
            move(*ends, slots)
            seconds.append(time.perf_counter() - started_s)
            busy_ms += [1000 * each for each in workload.latencies_s[first_busy:]]
            idle_ms += [1000 * each for each in workload.latencies_s[first_idle:first_busy]]
            wait_for_agreement(nodes)
    return len(workload.failures or workload.find_differences())


def _print_table(rows: dict[str, dict[str, float]], goals: dict[str, tuple[float, bool]]) -> None:
    names = list(next(iter(rows.values())))
    print(f"{'':26}" + "".join(f"{name:>15}" for name in names))
    for method, stats in rows.items():
        print(f"{method:26}" + "".join(f"{stats[name]:15.2f}" for name in names))
    for goal, (seen, is_met) in goals.items():
        print(f"{goal}: {seen:.2f} ({'met' if is_met else 'missed'})")


def compare_with_goals(rows: dict[str, dict[str, float]]) -> dict[str, tuple[float, bool]]:
    """Compare the results with the goals."""
    atomic, real = rows[METHOD_ATOMIC], rows[METHOD_KEY_BY_KEY_REDIS]
    speed = real["seconds"] / atomic["seconds"]
    p99_ratio = atomic["busy_p99_ms"] / atomic["idle_p99_ms"] if atomic["idle_p99_ms"] else 0.0
    pause = atomic["pause_ms"]
    return {
        "atomic, times as fast as key by key on redis-server (>= 5)": (speed, speed >= 5),
        "client p99 during the move, relative to idle (<= 3)": (p99_ratio, p99_ratio <= 3),
        "hand-over pause in ms (< 50)": (pause, pause < 50),
        "requests that failed or got a wrong reply, in all ways (0)": (
            sum(row["client_errors"] for row in rows.values()),
            not any(row["client_errors"] for row in rows.values()),
        ),
    }


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m clustrio.tools.dev.bench.migration")
    parser.add_argument("--slots", type=int, default=2000, help="number of slots to move")
    parser.add_argument("--keys", type=int, default=20, help="number of keys per slot")
    parser.add_argument("--value-bytes", type=int, default=100, help="size of each value")
    parser.add_argument("--moves", type=int, default=4, help="number of times to move the slots")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args(arguments)
    try:
        require_program("redis-benchmark", "redis-tools")
        rows: dict[str, dict[str, float]] = {}
        for method, move in (
            (METHOD_KEY_BY_KEY_REDIS, move_key_by_key),
            (METHOD_ATOMIC, move_atomically),
            (METHOD_KEY_BY_KEY, move_key_by_key),
        ):
            print(f"{method} ...", file=sys.stderr, flush=True)
            result, byte_count = measure(method, options, move)
            rows[method] = result.stats(options.slots, byte_count)
    except LocalServerError as failure:
        print(failure, file=sys.stderr)
        return 1
    goals = compare_with_goals(rows)
    if options.json:
        print(json.dumps({"ways": rows, "goals": {k: v[0] for k, v in goals.items()}}, indent=2))
    else:
        _print_table(rows, goals)
    return 0


if __name__ == "__main__":
    sys.exit(main())
