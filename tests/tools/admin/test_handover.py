"""Tests of the admin CLI during a slot handover that no job reports."""

from pathlib import Path

import pytest

from clustrio.gossip.protocol.messages import MessageType

from ...support.admin_commands import assert_keys_intact, new_cluster, run_admin, write_keys
from ...support.waiting import wait_for

pytestmark = pytest.mark.slow


def test_admin_commands_report_stalled_handover_and_do_not_override_it(tmp_path: Path) -> None:
    with new_cluster("clustrio") as cluster:
        source, target, _ = cluster.nodes
        written = write_keys(cluster, 100)
        target.call("DEBUG", "DROP-CLUSTER-PACKET-FILTER", MessageType.MODULE.value)
        source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 0, 999, "NODE", target.node_id)
        wait_for(lambda: "cluster_migration_closed_slots" in source.info("cluster"))
        source.call("SAVE")
        source.kill()
        source.restart()
        wait_for(lambda: "an answer" in source.info("cluster").get("cluster_migration_wait", ""))

        problems = run_admin("check", source.address, "--json").document["problems"]
        assert ("migration", "0-999") in [(each["kind"], each["slots"]) for each in problems]
        backup = run_admin("backup", source.address, tmp_path, "--timeout", 0.2)
        assert "slot 0 is moving" in backup.assert_exit_code(1).err
        fix = run_admin("fix", source.address, "--yes", "--json").assert_exit_code(1)
        assert not fix.document["repairs"]
        move = ("--to", target.address, "--slot-ranges", "0-9", "--yes", "--timeout", 0.2)
        assert "is handing over slots 0-9" in run_admin("reshard", source.address, *move).err

        target.call("DEBUG", "DROP-CLUSTER-PACKET-FILTER", -1)
        wait_for(lambda: "cluster_migration_slots" not in source.info("cluster"))
        assert_keys_intact(cluster, written)
