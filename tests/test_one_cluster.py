"""Whole clusters for `make test`: redirects, a migration, a failover and a chaos run.

Everything else about clusters is in `tests/cluster`, `tests/tools/local` and `tests/interop`."""

import pytest
from attrs import evolve

from clustrio.slots.hashing import key_slot
from clustrio.tools.chaos.cli import load_plan
from clustrio.tools.chaos.plan import FaultPlan, Guarantees, WorkloadPlan
from clustrio.tools.chaos.run import run_plan
from clustrio.tools.chaos.verdict import check_history
from clustrio.tools.common.wire import CallError
from clustrio.tools.local.cluster import LocalCluster

from .support.admin_commands import run_admin


def test_cluster_client_follows_redirects_while_admin_cli_completes_migration() -> None:
    with LocalCluster(primaries=2, replicas=0, seed=1, node_timeout_ms=15_000) as cluster:
        client = cluster.client()
        slot = key_slot(b"tag")
        client.set("{tag}old", 1)
        source = cluster.primary_of("tag")
        (target,) = (node for node in cluster.nodes if node is not source)

        cluster.open_slot(slot, target)
        with pytest.raises(CallError, match=f"ASK {slot} "):
            source.call("GET", "{tag}new")
        client.set("{tag}new", 2)
        assert (source.call("DBSIZE"), target.call("DBSIZE")) == (1, 1)

        run_admin("fix", f"{source.host}:{source.port}", "--yes").assert_exit_code()
        with pytest.raises(CallError, match=f"MOVED {slot} "):
            source.call("GET", "{tag}old")
        assert client.mget("{tag}old", "{tag}new") == [b"1", b"2"]


def test_chaos_run_loses_no_writes_when_replica_is_killed() -> None:
    plan = evolve(
        load_plan("smoke"),
        primaries=1,
        duration_s=2.0,
        node_timeout_ms=15_000,
        workloads=(WorkloadPlan("append", rate=10.0),),
        faults=(FaultPlan("kill", 0.5, 0.5, ("replica:1",)),),
        # A busy machine can delay any request, so unavailability isn't limited.
        guarantees=Guarantees(converge_s=60),
    )
    history = run_plan(plan)
    verdict = check_history(history)
    assert [fault.nodes for fault in history.faults] == [(1,)]
    assert any(operation.outcome == "ok" for operation in history.operations)
    assert not verdict.violations
    assert verdict.stats.lost_writes == 0


def test_local_cluster_keeps_all_keys_after_primary_is_killed() -> None:
    with LocalCluster(primaries=3, replicas=1, seed=1, node_timeout_ms=2000) as cluster:
        client = cluster.client()
        written = {f"key:{number}": b"%d" % number for number in range(20)}
        for key, value in written.items():
            client.set(key, value)
        primary = cluster.primary_of("key:0")
        primary.wait_for_replicas()
        cluster.wait_for_failover(cluster.kill(primary), timeout_s=60)
        assert {key: client.get(key) for key in written} == written
        assert cluster.primary_of("key:0") is not primary
