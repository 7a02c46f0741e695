"""Measures how fast slots move, and how that affects the latency of a client.

Slots move from one node to another. Meanwhile, a client reads and writes keys in the moving slots
and in other slots of the same node, and checks every reply.
"""

import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import cycle, takewhile
from random import Random
from typing import Final

from attrs import evolve, frozen

from clustrio.node.resp.encoder import pack_many_strings
from clustrio.slots.hashing import hash_tag_for_slot
from clustrio.tools.local.bootstrap import wait_for_agreement
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.node import Node, myself_of
from clustrio.tools.local.shape import NO_FAST_FAILOVER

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
_SETTLE_S: Final = 0.3
_BASELINE_S: Final = 0.4
_PROBED_SLOT_COUNT: Final = 50
#: The number of commands that the writer sends before it waits for their replies.
_WRITER_PIPELINE_DEPTH: Final = 100
_FIELDS_PER_HSET: Final = 1000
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
    move_count: int = 1
    #: The number of fields of each key, or 0 if the keys are strings.
    field_count: int = 0
    #: Whether another client overwrites the data as fast as it can.
    has_writer: bool = False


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


_STRINGS: Final = MigrationSize(4000, 250)
_HUGE_HASH: Final = MigrationSize(1, 1, value_bytes=10, field_count=1_000_000)
#: The cases for each number of replicas per primary. Clusters with replicas also have an AOF.
_CASES: Final[Mapping[int, Mapping[str, tuple[SlotMover, MigrationSize]]]] = {
    0: {
        "Strings": (move_atomically, _STRINGS),
        "Strings, heavy writes": (move_atomically, evolve(_STRINGS, has_writer=True)),
        "Small hashes": (move_atomically, MigrationSize(4000, 50, value_bytes=10, field_count=5)),
        "Huge hash": (move_atomically, _HUGE_HASH),
        "Huge hash, heavy writes": (move_atomically, evolve(_HUGE_HASH, has_writer=True)),
        "Key by key": (_move_key_by_key, MigrationSize(100, 60)),
    },
    1: {
        "Strings, replicas and AOF": (move_atomically, _STRINGS),
        "Key by key, replicas and AOF": (_move_key_by_key, MigrationSize(40, 60)),
    },
}


def _keys_of(slot: int, count: int) -> list[bytes]:
    tag = hash_tag_for_slot(slot)
    return [b"{%b}%d" % (tag, number) for number in range(count)]


def _connect(node: Node) -> socket.socket:
    return socket.create_connection((node.host, node.port), _TIMEOUT_S)


def _run_pipeline(connection: socket.socket, requests: bytes) -> bytes:
    """Send encoded requests and return their replies. Parsing them would slow down the client."""
    connection.sendall(requests + b"PING\r\n")
    replies = b""
    while not replies.endswith(b"+PONG\r\n"):
        if not (data := connection.recv(1 << 16)):
            raise LocalServerError("the server has closed the connection")
        replies += data
    return replies.removesuffix(b"+PONG\r\n")


def _fill_slots(node: Node, size: MigrationSize) -> None:
    value = b"v" * size.value_bytes
    with _connect(node) as connection:
        for slot in range(size.slot_count):
            keys = _keys_of(slot, size.keys_per_slot)
            if not size.field_count:
                pairs = [arg for key in keys for arg in (key, value)]
                _run_pipeline(connection, pack_many_strings((b"MSET", *pairs)))
            for start in range(0, size.field_count, _FIELDS_PER_HSET):
                numbers = range(start, min(start + _FIELDS_PER_HSET, size.field_count))
                pairs = [arg for number in numbers for arg in (b"f%d" % number, value)]
                requests = [pack_many_strings((b"HSET", key, *pairs)) for key in keys]
                _run_pipeline(connection, b"".join(requests))


def _count_missing(node: Node, size: MigrationSize) -> int:
    """Count the missing keys, and the missing fields of the first key."""
    count = size.slot_count * size.keys_per_slot + size.field_count
    with _connect(node) as connection:
        for slot in range(size.slot_count):
            request = pack_many_strings((b"EXISTS", *_keys_of(slot, size.keys_per_slot)))
            count -= int(_run_pipeline(connection, request)[1:])
    return count - (node.call_int("HLEN", *_keys_of(0, 1)) if size.field_count else 0)


def _write_pipelines(size: MigrationSize) -> list[bytes]:
    """Return pipelines that overwrite random keys or fields."""
    rng = Random(1)
    value = b"w" * size.value_bytes

    def write() -> bytes:
        tag = hash_tag_for_slot(rng.randrange(size.slot_count))
        key = b"{%b}%d" % (tag, rng.randrange(size.keys_per_slot))
        if size.field_count:
            return pack_many_strings(
                (b"HSET", key, b"f%d" % rng.randrange(size.field_count), value)
            )
        return pack_many_strings((b"SET", key, value))

    return [b"".join(write() for _ in range(_WRITER_PIPELINE_DEPTH)) for _ in range(1000)]


@contextmanager
def _writing(node: Node, pipelines: Sequence[bytes]) -> Iterator[None]:
    """Send the pipelines repeatedly in a thread."""
    stopped = threading.Event()

    def write() -> None:
        with _connect(node) as connection:
            for requests in takewhile(lambda _: not stopped.is_set(), cycle(pipelines)):
                _run_pipeline(connection, requests)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stopped.set()
        writer.result()


def _wait_for_deletion(source: Node) -> None:
    deadline_s = time.monotonic() + _TIMEOUT_S
    while int(source.cluster_info().get("cluster_slot_migration_active_trim_running", 0)):
        if time.monotonic() > deadline_s:
            raise LocalServerError("the source didn't delete the moved keys")
        time.sleep(10 * _POLL_S)


def _p99_ms(latencies_s: Sequence[float]) -> float:
    return 1000 * sorted(latencies_s or [0.0])[len(latencies_s) * 99 // 100]


def _move_under_load(
    server: str, nodes: Sequence[Node], move: SlotMover, size: MigrationSize, turn: int
) -> Sample:
    """Move the slots away in an even turn, and back in an odd one."""
    source, target = (nodes[2], nodes[0]) if turn % 2 else (nodes[0], nodes[2])
    slots = range(size.slot_count)
    staying = range(slots.stop, slots.stop + _PROBED_SLOT_COUNT)
    probed = [*slots[:: max(1, len(slots) // _PROBED_SLOT_COUNT)], *staying]
    prefixes = [f"{{{hash_tag_for_slot(slot).decode()}}}turn{turn}:" for slot in probed]
    model = PerThreadStringsModel(prefixes, keys_per_prefix=10)
    connect = partial(NonRetryingClient, nodes, _TIMEOUT_S)
    pipelines = _write_pipelines(size) if size.has_writer else []
    with CheckedWorkload(model, connect, threads=1) as workload:
        time.sleep(_SETTLE_S)
        first_before = workload.completed_step_count
        time.sleep(_BASELINE_S)
        first_during = workload.completed_step_count
        started_s = time.perf_counter()
        with _writing(source, pipelines):
            move(server, source, target, slots)
            move_s = time.perf_counter() - started_s
        _wait_for_deletion(source)
        first_after = workload.completed_step_count
        # The source may still be freeing memory, which only counts toward the longest request.
        time.sleep(_SETTLE_S)
    wait_for_agreement(nodes)
    missing_count = _count_missing(target, size)
    during_s = workload.latencies_s[first_during:]
    metrics = {
        "move_s": move_s,
        "p99_before_ms": _p99_ms(workload.latencies_s[first_before:first_during]),
        "p99_during_ms": _p99_ms(workload.latencies_s[first_during:first_after]),
        "max_during_ms": 1000 * max(during_s, default=0.0),
        "errors": len(workload.failures or workload.find_differences()) + missing_count,
    }
    return Sample(server, metrics)


@contextmanager
def _clusters(
    servers: Mapping[str, ClusterServer], replicas: int
) -> Iterator[dict[str, Sequence[Node]]]:
    with ExitStack() as stack:
        nodes: dict[str, Sequence[Node]] = {}
        for name, command in servers.items():
            cluster = without_relay(
                LocalCluster(
                    3,
                    replicas,
                    mode="processes",
                    server=command,
                    node_timeout_ms=DEFAULT_NODE_TIMEOUT_MS,
                    like_redis=False,
                    options={
                        **NO_FAST_FAILOVER,
                        "appendonly": "yes" if replicas else "no",
                        "auto-aof-rewrite-percentage": "0",
                    },
                )
            )
            nodes[name] = stack.enter_context(cluster).nodes
        yield nodes


def _measure_in(
    clusters: Mapping[str, Sequence[Node]], move: SlotMover, size: MigrationSize
) -> Iterator[Sample]:
    for name, nodes in clusters.items():
        if nodes[2].serves(0):
            # Return the slots of the previous case, which are empty by now.
            _, last = myself_of(nodes[2]).slots.ranges()[0]
            move_atomically(name, nodes[2], nodes[0], range(last + 1))
            wait_for_agreement(nodes)
        _fill_slots(nodes[0], size)
        for turn in range(size.move_count):
            yield _move_under_load(name, nodes, move, size, turn)
        for node in nodes[0], nodes[2]:
            node.call("FLUSHALL", "SYNC")


def _cases(setup: Setup) -> Iterator[Case]:
    require_program("redis-cli", "redis-tools")
    for replicas, cases in _CASES.items():
        with _clusters(cluster_servers(setup), replicas) as clusters:
            for name, (move, size) in cases.items():
                small = evolve(
                    size,
                    slot_count=size.slot_count // 20 + 1,
                    field_count=min(size.field_count, 50_000),
                )
                yield Case(
                    name, partial(_measure_in, clusters, move, small if setup.is_quick else size)
                )


def _publish(results: SectionResults) -> Iterator[Publication]:
    rows = [["Method", "Server", *_COLUMNS.values(), "Errors"]]
    for method in results.cases:
        for server in (REDIS, VALKEY, CLUSTRIO):
            cells = [format_number(results.median(method, server, each)) for each in _COLUMNS]
            errors = sum(results.values(method, server, "errors"))
            rows.append([method, results.label(server), *cells, f"{errors:,.0f}"])
    yield Table("migration", rows)


def _violations(results: SectionResults) -> Iterator[str]:
    for method in results.cases:
        if errors := sum(results.values(method, CLUSTRIO, "errors")):
            yield f"{method}: {errors:.0f} failed requests, wrong replies or lost keys"


MIGRATION: Final = Section(
    "migration", "the speed of slot migrations under load", 4, _cases, _publish, _violations
)
