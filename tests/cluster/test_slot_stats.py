"""CLUSTER SLOT-STATS on a replica counts the writes that it replays."""

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import Node

pytestmark = pytest.mark.slow


def slot_stats(node: Node, slot: int) -> dict[object, object]:
    (row,) = node.call_list("CLUSTER", "SLOT-STATS", "SLOTSRANGE", slot, slot)
    assert isinstance(row, list)
    assert isinstance(row[1], list)
    return dict(zip(row[1][::2], row[1][1::2], strict=True))


def test_slot_stats_on_replica_count_replicated_writes_but_no_replies() -> None:
    with LocalCluster(1, 1, options={"cluster-slot-stats-enabled": "yes"}) as cluster:
        primary, replica = cluster.nodes
        # The compiled core replays SET itself, and leaves RENAME to Python.
        primary.call("SET", "{a}1", "value")
        primary.call("RENAME", "{a}1", "{a}2")
        cluster.wait_for(lambda: primary.call("WAIT", 1, 1000))
        ours, theirs = (slot_stats(node, key_slot(b"a")) for node in (replica, primary))
    assert ours[b"network-bytes-in"] == theirs[b"network-bytes-in"] == 34 + 36
    assert (ours[b"key-count"], ours[b"network-bytes-out"]) == (1, 0)
