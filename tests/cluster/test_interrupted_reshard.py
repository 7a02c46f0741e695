"""`fix` and `rebalance` work after a primary has died in the middle of a reshard."""

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.tools.local.cluster import LocalCluster

from ..support.admin_commands import run_admin
from ..support.redis_cli import redis_cli

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.redis_server]


@pytest.mark.parametrize("tool", ["clustrio", "redis-cli"])
@pytest.mark.parametrize("victim", ["source", "target"])
def test_fix_and_rebalance_work_while_primary_of_half_moved_slot_stays_dead(
    victim: str, tool: str
) -> None:
    keys = [f"{{b}}{number}" for number in range(20)]
    with LocalCluster(3, 1, mode="processes", node_timeout_ms=3000) as cluster:
        source, target, third = map(cluster.primary_of, "bca")
        for key in keys:
            source.call("SET", key, key)
        cluster.migrate(range(5), target)
        cluster.open_slot(key_slot(b"b"), target)
        source.call("MIGRATE", "127.0.0.1", target.port, "", 0, 10_000, "KEYS", *keys[:8])
        dead, own_key = (source, "{3}") if victim == "source" else (target, "{c}")
        dead.call("SET", own_key, 1)
        assert dead.call("WAIT", 1, 10_000) == 1
        dead_id = dead.node_id
        cluster.kill(dead)
        cluster.wait_for_failover(dead)
        cluster.wait_for_ok()
        if tool == "clustrio":
            fixed = run_admin("fix", third.address, "--fix-with-unreachable-primaries", "--yes")
            assert "1 slot repaired" in fixed.out
            # Unlike redis-cli, this tool only rebalances if all members answer.
            run_admin("del-node", third.address, dead_id, "--yes").assert_exit_code()
            run_admin("rebalance", third.address, "--threshold", 0, "--yes").assert_exit_code()
        else:
            redis_cli("--cluster", "fix", third.address, "--cluster-fix-with-unreachable-masters")
            cluster.wait_for_ok()
            redis_cli("--cluster", "rebalance", third.address, "--cluster-threshold", "0.001")
        cluster.wait_for_ok()
        assert cluster.primary_of("b").call_list("MGET", *keys) == [key.encode() for key in keys]
        assert all(
            abs(len(each.myself().slots) - 5461) <= 1 for each in cluster.current_primaries()
        )
