"""Atomic slot migration between real processes, under load."""

import contextlib
import subprocess
from collections.abc import Iterator, Sequence

import pytest

from clustrio.slots.hashing import hash_tag_for_slot
from clustrio.tools.common.wire import CallError
from clustrio.tools.dev.bootstrap import (
    running_node_processes,
    wait_for_agreement,
    wait_until_ready,
)
from clustrio.tools.dev.workloads.redis_py import redis_py_workload
from clustrio.tools.local.node import Node
from clustrio.tools.local.views import wait_while_pending

from ..support.servers import client_of
from ..support.slot_moves import (
    check_filled_keys,
    describe_duplicated_slots,
    describe_unfinished_jobs,
    fill_with_keys,
    key_counts_by_slot,
    migrate_slot_range,
    migration_jobs,
    start_slot_migration,
    wait_for_migration_end,
)
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow


def assert_settled(nodes: Sequence[Node], key_count: int) -> None:
    wait_until_ready(nodes)
    primaries = [node for node in nodes if node.role == "primary"]
    counts = [key_counts_by_slot(node) for node in primaries]
    assert [sum(each) for each in counts] == [node.call_int("DBSIZE") for node in primaries]
    assert sum(map(sum, counts)) == key_count
    assert not describe_duplicated_slots(counts)


@pytest.fixture(scope="module")
def shared_nodes() -> Iterator[list[Node]]:
    with running_node_processes(clustrio_count=3) as nodes:
        yield nodes


@pytest.fixture
def nodes(shared_nodes: list[Node]) -> list[Node]:
    """Three empty nodes, with the initial slot assignment restored."""
    for node in shared_nodes:
        node.call("FLUSHALL")
    home = shared_nodes[0]
    for node in shared_nodes[1:]:
        if node.serves(0):
            migrate_slot_range(node, home, 0, 1999)
    wait_for_agreement(shared_nodes)
    return shared_nodes


def test_atomic_migration_under_load_causes_no_client_errors(nodes: list[Node]) -> None:
    fill_with_keys(nodes[0], 10_000)
    with redis_py_workload(nodes[1].port) as load:
        for source, target in ((nodes[0], nodes[2]), (nodes[2], nodes[0])):
            load.wait_for_more_steps()
            job = migrate_slot_range(source, target, 0, 1999)
            assert job["slot_ranges"] == "0-1999"
            assert job["source_node"] == source.node_id
            assert job["target_node"] == target.node_id
            assert job["operation"] == "EXPORT"
            there = migration_jobs(target)[0]
            assert (there["name"], there["operation"]) == (job["name"], "IMPORT")
            assert there["state"] == "success"
            assert target.serves(0)
            assert target.serves(1999)
    assert load.completed_step_count > 50
    check_filled_keys(nodes[0], 10_000)
    assert_settled(nodes, 10_000 + load.verify())


class BenchmarkWriteLoad:
    """Runs redis-benchmark against one migrating slot, writing as fast as the node allows."""

    def __init__(self, node: Node, slot_tag: str) -> None:
        self._command = (
            "redis-benchmark",
            "-p", str(node.port),
            "-n", "100000000",
            "-c", "8",
            "-P", "32",
            "-r", "20000",
            "-q",
            "SET",
            f"{slot_tag}storm:__rand_int__",
            "__rand_int__",
        )  # fmt: skip

    def __enter__(self) -> None:
        self._process = subprocess.Popen(
            self._command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()


@pytest.mark.redis_server
def test_atomic_migration_completes_without_loss_under_heavy_writes(nodes: list[Node]) -> None:
    """The migration must finish even if writes arrive faster than they can be transferred."""
    source, target = nodes[0], nodes[2]
    slot = 5
    tag = f"{{{hash_tag_for_slot(5).decode()}}}"
    with BenchmarkWriteLoad(source, tag):
        wait_for(lambda: source.call_int("DBSIZE") > 5000)
        # A counter reveals any write that is lost or applied twice.
        with client_of(source) as counter:
            done = 0
            start_slot_migration(source, target, slot, slot)
            while (reply := counter.call("INCR", f"{tag}counter")).type_byte == b":":
                done += 1
                assert reply.number == done
                if done % 100 == 0:
                    assert migration_jobs(source)[0]["state"] not in ("failed", "cancelled")
    assert reply.text.startswith(b"MOVED")
    assert wait_for_migration_end(source)["state"] == "success"
    assert target.call("GET", f"{tag}counter") == str(done).encode()
    assert source.call_int("DBSIZE") == 0
    target.call("FLUSHALL")
    migrate_slot_range(target, source, slot, slot)


def test_canceled_atomic_migration_leaves_no_keys_on_target(nodes: list[Node]) -> None:
    source, target = nodes[0], nodes[2]
    fill_with_keys(source, 30_000)
    here = source.call_int("DBSIZE")
    there = target.call_int("DBSIZE")
    for _ in range(20):
        start_slot_migration(source, target, 0, 1999)
        wait_for(lambda: migration_jobs(target))
        with contextlib.suppress(CallError):  # It may be over already.
            source.call("CLUSTER", "CANCELSLOTMIGRATIONS", "ALL")
        job = wait_for_migration_end(source)
        if job["state"] == "cancelled":
            break
        assert job["state"] == "success", job
        migrate_slot_range(target, source, 0, 1999)
    assert job["state"] == "cancelled"
    wait_while_pending("the target knows", lambda: describe_unfinished_jobs(migration_jobs(target)))
    assert (source.call_int("DBSIZE"), target.call_int("DBSIZE")) == (here, there)
    assert sum(key_counts_by_slot(target)) == there
    check_filled_keys(nodes[1], 30_000)
    assert_settled(nodes, 30_000)


@pytest.mark.parametrize("flushed", [0, 2])
def test_flushall_during_atomic_migration_leaves_cluster_consistent(
    nodes: list[Node], flushed: int
) -> None:
    source, target = nodes[0], nodes[2]
    fill_with_keys(source, 20_000)
    counts = [key_counts_by_slot(node) for node in nodes]
    assert sum(map(sum, counts)) == 20_000
    moving_count = sum(counts[0][:2000])
    unaffected_count = 20_000 - moving_count - sum(counts[flushed][2000:])
    start_slot_migration(source, target, 0, 1999)
    was_owner = nodes[flushed].serves(0)
    nodes[flushed].call("FLUSHALL")
    is_owner = nodes[flushed].serves(0)
    wait_for_migration_end(source)
    wait_for_agreement(nodes)
    # Only their owner deletes the moving keys. If it has just changed, both results are correct.
    expected = {
        unaffected_count if owns else unaffected_count + moving_count
        for owns in (was_owner, is_owner)
    }
    total = sum(node.call_int("DBSIZE") for node in nodes)
    assert total in expected
    assert_settled(nodes, total)


def test_migrateslots_with_two_targets_runs_two_jobs(nodes: list[Node]) -> None:
    fill_with_keys(nodes[0], 3000)
    ranges = ("SLOTSRANGE", 0, 99, 200, 299, "NODE", nodes[1].node_id)
    more = ("SLOTSRANGE", 100, 199, "NODE", nodes[2].node_id)
    nodes[0].call("CLUSTER", "MIGRATESLOTS", *ranges, *more)
    wait_while_pending("both end", lambda: describe_unfinished_jobs(migration_jobs(nodes[0])[:2]))
    latest, first = migration_jobs(nodes[0])[:2]
    assert [job["state"] for job in (first, latest)] == ["success", "success"]
    assert (first["slot_ranges"], latest["slot_ranges"]) == ("0-99 200-299", "100-199")
    check_filled_keys(nodes[1], 3000)
    assert_settled(nodes, 3000)
    for node, pairs in ((nodes[1], (0, 99, 200, 299)), (nodes[2], (100, 199))):
        node.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *pairs, "NODE", nodes[0].node_id)
        assert wait_for_migration_end(node)["state"] == "success"


def test_atomic_migration_is_replicated_on_source_and_target() -> None:
    with running_node_processes(clustrio_count=4, replicas=1, timeout_ms=1000) as nodes:
        source, target = nodes[:2]
        fill_with_keys(source, 5000)
        migrate_slot_range(source, target, 0, 4999)

        def differing() -> str:
            # Unlike DBSIZE, the digest includes the moved keys until they have been deleted.
            digests = [node.call_str("DEBUG", "DIGEST") for node in nodes]
            return "" if digests[:2] == digests[2:] else str(digests)

        wait_while_pending("the replicas have what their primaries have", differing, nodes)
        check_filled_keys(source, 5000)


def test_atomic_migration_handover_waits_for_replica_of_target() -> None:
    # The target would skip a replica that is marked as failed.
    with running_node_processes(clustrio_count=4, replicas=1, timeout_ms=15_000) as nodes:
        source, target, _, replica = nodes
        fill_with_keys(source, 1000)
        key_count = source.call_int("DBSIZE") + target.call_int("DBSIZE")
        wait_for(lambda: replica.call_int("DBSIZE") == target.call_int("DBSIZE"))
        replica.pause()
        start_slot_migration(source, target, 0, 8191)
        wait_for(lambda: target.serves(0) or "cluster_migration_wait" in source.info("cluster"))
        assert not target.serves(0)
        replica.resume()
        assert wait_for_migration_end(source)["state"] == "success"
        target.kill()
        assert replica.call_int("DBSIZE") == key_count
