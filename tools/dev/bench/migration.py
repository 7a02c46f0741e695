"""Measures how fast slots move, and how that affects the latency of a client.

The same slots move from one node to another and back. Meanwhile, a client reads and writes keys in
the moving slots and in other slots of the same node, and checks every reply.
"""

import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final

from attrs import frozen

from ....slots.hashing import hash_tag_for_slot
from ...local.bootstrap import wait_for_agreement
from ...local.cluster import LocalCluster
from ...local.errors import LocalServerError
from ...local.internal_options import NO_RELAY_OPTIONS
from ...local.node import Node
from ..workloads.checked import CheckedWorkload, PerThreadStringsModel
from ..workloads.clients import NonRetryingClient
from ..workloads.production import DEFAULT_NODE_TIMEOUT_MS
from .harness import ClusterServer, cluster_servers
from .measure import require_program
from .report import format_number
from .results import Sample, SectionResults
from .section import Case, Publication, Section, Setup, Table
from .servers import CLUSTRIO, REDIS, VALKEY

_POLL_S: Final = 0.005
_TIMEOUT_S: Final = 30.0
_SETTLE_S: Final = 0.5
_BASELINE_S: Final = 1.5
_PROBED_SLOT_COUNT: Final = 50
_COLUMNS: Final = {
    "move_s": "Duration in seconds",
    "p99_before_ms": "p99 before, in ms",
    "p99_during_ms": "p99 during, in ms",
    "max_during_ms": "Longest request in ms",
}

#: Moves slots from one node of a server to another.
SlotMover = Callable[[str, Node, Node, range], None]


@frozen
class MigrationSize:
    """How much data moves, and how often."""

    #: With fewer slots, a move would be too short for a meaningful 99th percentile.
    slot_count: int = 2000
    keys_per_slot: int = 20
    value_bytes: int = 100
    move_count: int = 4


def move_atomically(server: str, source: Node, target: Node, slots: range) -> None:
    """Move slots with the server's own command for atomic migrations."""
    if server == REDIS:
        target.call("CLUSTER", "MIGRATION", "IMPORT", slots[0], slots[-1])
    else:
        ends = ("SLOTSRANGE", slots[0], slots[-1], "NODE", target.node_id)
        source.call("CLUSTER", "MIGRATESLOTS", *ends)
    deadline_s = time.monotonic() + _TIMEOUT_S
    while source.serves(slots[-1]) or not target.serves(slots[-1]):
        if time.monotonic() > deadline_s:
            raise LocalServerError(f"the migration didn't finish:\n{source.log()[-1000:]}")
        time.sleep(_POLL_S)


def _move_key_by_key(server: str, source: Node, target: Node, slots: range) -> None:
    """Move slots with `redis-cli --cluster reshard`, which starts with the lowest ones."""
    ends = ("--cluster-from", source.node_id, "--cluster-to", target.node_id)
    count = ("--cluster-slots", str(len(slots)), "--cluster-yes")
    done = subprocess.run(
        ["redis-cli", "--cluster", "reshard", source.address, *ends, *count],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise LocalServerError(f"{server}: {done.stdout[-1000:]}{done.stderr}")


_METHODS: Final[Mapping[str, SlotMover]] = {
    "Atomic": move_atomically,
    "Key by key": _move_key_by_key,
}


def _filled_keys(size: MigrationSize) -> Iterator[list[str]]:
    """Yield the keys of each moving slot."""
    for slot in range(size.slot_count):
        tag = hash_tag_for_slot(slot).decode()
        yield [f"{{{tag}}}{number}" for number in range(size.keys_per_slot)]


def _fill_slots(node: Node, size: MigrationSize) -> None:
    value = "v" * size.value_bytes
    for keys in _filled_keys(size):
        node.call("MSET", *(arg for key in keys for arg in (key, value)))


def _p99_ms(latencies_s: Sequence[float]) -> float:
    return 1000 * sorted(latencies_s or [0.0])[len(latencies_s) * 99 // 100]


def _move_under_load(
    server: str, nodes: Sequence[Node], move: SlotMover, size: MigrationSize, turn: int
) -> Sample:
    """Move the slots away in an even turn, and back in an odd one."""
    source, target = (nodes[2], nodes[0]) if turn % 2 else (nodes[0], nodes[2])
    slots = range(size.slot_count)
    staying = range(slots.stop, slots.stop + _PROBED_SLOT_COUNT)
    probed = [*slots[:: len(slots) // _PROBED_SLOT_COUNT], *staying]
    prefixes = [f"{{{hash_tag_for_slot(slot).decode()}}}turn{turn}:" for slot in probed]
    model = PerThreadStringsModel(prefixes, keys_per_prefix=10)
    connect = partial(NonRetryingClient, nodes, _TIMEOUT_S)
    with CheckedWorkload(model, connect, threads=1) as workload:
        time.sleep(_SETTLE_S)
        first_before = workload.completed_step_count
        time.sleep(_BASELINE_S)
        first_during, started_s = workload.completed_step_count, time.perf_counter()
        move(server, source, target, slots)
        move_s = time.perf_counter() - started_s
    wait_for_agreement(nodes)
    missing_count = sum(len(keys) - target.call_int("EXISTS", *keys) for keys in _filled_keys(size))
    during_s = workload.latencies_s[first_during:]
    metrics = {
        "move_s": move_s,
        "p99_before_ms": _p99_ms(workload.latencies_s[first_before:first_during]),
        "p99_during_ms": _p99_ms(during_s),
        "max_during_ms": 1000 * max(during_s, default=0.0),
        "errors": len(workload.failures or workload.find_differences()) + missing_count,
    }
    return Sample(server, metrics)


def measure_moves(
    servers: Mapping[str, ClusterServer], move: SlotMover, size: MigrationSize
) -> Iterator[Sample]:
    """Move slots back and forth in a cluster of each server, and yield a sample for each move."""
    with ExitStack() as stack:
        nodes = {}
        for name, command in servers.items():
            cluster = LocalCluster(
                3,
                0,
                mode="processes",
                server=command,
                node_timeout_ms=DEFAULT_NODE_TIMEOUT_MS,
                _internal=NO_RELAY_OPTIONS,
            )
            nodes[name] = stack.enter_context(cluster).nodes
            _fill_slots(nodes[name][0], size)
        for turn in range(size.move_count):
            for name in servers:
                yield _move_under_load(name, nodes[name], move, size, turn)


def _cases(setup: Setup) -> Iterator[Case]:
    require_program("redis-cli", "redis-tools")
    size = MigrationSize(slot_count=200, move_count=2) if setup.is_quick else MigrationSize()
    for name, move in _METHODS.items():
        yield Case(name, partial(measure_moves, cluster_servers(setup), move, size))


def _publish(results: SectionResults) -> Iterator[Publication]:
    rows = [["Method", "Server", *_COLUMNS.values(), "Errors"]]
    for method in _METHODS:
        for server in (REDIS, VALKEY, CLUSTRIO):
            cells = [format_number(results.median(method, server, each)) for each in _COLUMNS]
            errors = sum(results.values(method, server, "errors"))
            rows.append([method, results.label(server), *cells, f"{errors:,.0f}"])
    yield Table("migration", rows)


def _violations(results: SectionResults) -> Iterator[str]:
    for method in _METHODS:
        if errors := sum(results.values(method, CLUSTRIO, "errors")):
            yield f"{method}: {errors:.0f} failed requests, wrong replies or lost keys"


MIGRATION: Final = Section(
    "migration", "the speed of slot migrations under load", 5, _cases, _publish, _violations
)
