"""The slots of a durable shard that is down, and what happens if another shard takes them."""

import pytest

from clustrio import LocalCluster
from clustrio.tools.common.wire import CallError
from clustrio.tools.local.node import Node, internals_of

from ..support.admin_commands import run_admin
from ..support.waiting import wait_for
from .test_durable import DURABLE_OPTIONS

pytestmark = pytest.mark.slow

#: The second shard has these slots, and `list` is in one of them.
SLOTS = (8_192, 16_383)


def reply_or_error_code(node: Node, *args: str) -> object:
    """Return the reply to a request, or the error code if it fails."""
    try:
        return node.call(*args)
    except CallError as failure:
        return str(failure).split()[0]


def test_slot_claimed_by_two_durable_shards_is_served_by_neither() -> None:
    with LocalCluster(
        primaries=2, replicas=0, mode="processes", options=DURABLE_OPTIONS
    ) as cluster:
        new_owner, lost = cluster.nodes
        lost_id = lost.node_id
        wait_for(lambda: reply_or_error_code(lost, "RPUSH", "list", "old", "old") == 2)
        lost.kill()
        with pytest.raises(CallError, match="CLUSTER FORGET"):
            new_owner.call("CLUSTER", "DELSLOTS", SLOTS[0])
        wait_for(lambda: "fail" in new_owner.call_str("CLUSTER", "NODES"))
        fixed = run_admin("fix", new_owner.address, "--fix-with-unreachable-masters", "--yes")
        assert fixed.code != 0
        assert "CLUSTER FORGET" in fixed.err

        new_owner.call("CLUSTER", "FORGET", lost_id)
        new_owner.call("CLUSTER", "ADDSLOTSRANGE", *SLOTS)
        wait_for(lambda: reply_or_error_code(new_owner, "RPUSH", "list", "new") == 1)

        # The shard that was presumed lost comes back.
        lost.restart()
        ports = internals_of(lost).plan.ports
        new_owner.call("CLUSTER", "MEET", lost.host, lost.port, ports.announced_bus_port)
        warning = "slots 8192-16383 also belong to"
        wait_for(lambda: all(warning in node.log() for node in cluster.nodes))
        assert {reply_or_error_code(node, "LLEN", "list") for node in cluster.nodes} <= {
            "MOVED",
            "CLUSTERDOWN",
        }
        with pytest.raises(CallError, match="can only be migrated atomically"):
            new_owner.call("CLUSTER", "DELSLOTS", 0)

        new_owner.call("CLUSTER", "DELSLOTSRANGE", *SLOTS)
        wait_for(lambda: reply_or_error_code(lost, "LLEN", "list") == 2)
        wait_for(
            lambda: (
                (reply_or_error_code(new_owner, "LLEN", "list"), new_owner.call("DBSIZE"))
                == ("MOVED", 0)
            )
        )
