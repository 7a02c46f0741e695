"""Atomic slot migration when nodes crash or connections break, at random times and during the
handover.
"""

from random import Random

import pytest

from clustrio.gossip.protocol.messages import MessageType
from clustrio.slots.hashing import hash_tag_for_slot
from clustrio.tools.dev.bootstrap import running_node_processes, wait_until_ready
from clustrio.tools.local.node import Node
from clustrio.tools.local.views import wait_while_pending

from ..support.slot_moves import (
    FINAL_JOB_STATES,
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
from .appenders import list_append_workload

pytestmark = pytest.mark.slow


# --- kills


@pytest.mark.parametrize("victim", ["source", "target"])
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.nightly)])
def test_crash_during_atomic_migration_neither_loses_nor_duplicates_keys(
    victim: str, seed: int
) -> None:
    # With `no`, each write reaches the file before its reply, so it survives a crash. With
    # `everysec`, the reply may be sent first.
    options = {"appendonly": "yes", "appendfsync": "no"}
    with running_node_processes(clustrio_count=3, timeout_ms=1000, options=options) as nodes:
        source, target = nodes[0], nodes[2]
        fill_with_keys(source, 5000)
        with list_append_workload(nodes, threads=1, key_count=2000) as workload:
            workload.wait_for_more_steps(100)
            start_slot_migration(source, target, 0, 1999)
            # Kill the node at a random point of the migration.
            workload.wait_for_more_steps(Random(f"{victim}{seed}").randrange(1, 60))
            killed = source if victim == "source" else target
            killed.kill()
            survivor = target if killed is source else source
            wait_for(
                lambda: all(job["state"] in FINAL_JOB_STATES for job in migration_jobs(survivor))
            )
            killed.restart()
            wait_until_ready(nodes)
            workload.wait_for_more_steps(100)
        check_filled_keys(nodes[1], 5000)
        assert workload.verify() > 50
        wait_while_pending(
            "no job goes on",
            lambda: describe_unfinished_jobs(migration_jobs(source) + migration_jobs(target)),
        )
        # The keys of an aborted migration are deleted some time after the restart.
        wait_while_pending(
            "no key is on two nodes",
            lambda: describe_duplicated_slots(map(key_counts_by_slot, nodes)),
            nodes,
        )


# --- faults during the handover


def drop_handover_messages(node: Node, *, should_drop: bool = True) -> None:
    node.call(
        "DEBUG", "DROP-CLUSTER-PACKET-FILTER", MessageType.MODULE.value if should_drop else -1
    )


@pytest.mark.parametrize("fault", ["connection loss", "target crash"])
@pytest.mark.parametrize("is_committed", [False, True])
def test_fault_during_slot_handover_leaves_one_owner(fault: str, is_committed: bool) -> None:
    """The fault strikes before the target gets the offer, or before the source gets the answer."""
    with running_node_processes(
        clustrio_count=3, timeout_ms=3000, options={"appendonly": "yes"}
    ) as nodes:
        source, target, _ = nodes
        for slot in range(101):
            source.call("SET", hash_tag_for_slot(slot), slot)
        drop_handover_messages(target)
        start_slot_migration(source, target, 0, 100)
        wait_for(lambda: "cluster_migration_closed_slots" in source.info("cluster"))
        if is_committed:
            drop_handover_messages(source)
            drop_handover_messages(target, should_drop=False)
            assert wait_for_migration_end(target)["state"] == "success"
        if fault == "target crash":
            target.kill()
            target.restart()
        else:
            assert target.call_int("CLIENT", "KILL", "TYPE", "normal")
        for node in source, target:
            drop_handover_messages(node, should_drop=False)
        assert wait_for_migration_end(source)["state"] == ("success" if is_committed else "failed")
        wait_until_ready(nodes)
        owner, other = (target, source) if is_committed else (source, target)
        wait_for(lambda: other.call("DBSIZE") == 0)
        assert not other.serves(0)
        for slot in range(101):
            assert owner.call("GET", hash_tag_for_slot(slot)) == b"%d" % slot
        if not is_committed:
            migrate_slot_range(source, target, 0, 100)
