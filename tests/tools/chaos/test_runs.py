"""Complete chaos runs on real clusters. The checkers must report real violations, and none in a run
without faults.
"""

from pathlib import Path

import pytest
from attrs import evolve

from clustrio.gossip.model.config import Config
from clustrio.node.platforms import USES_LINUX_FEATURES
from clustrio.slots.address import Address
from clustrio.tools.chaos.cli import load_plan, main
from clustrio.tools.chaos.history import (
    ACTION_WRITE,
    History,
    history_to_json_lines,
    parse_history_untrusted,
)
from clustrio.tools.chaos.plan import FaultPlan, Guarantees, Plan, WorkloadPlan, plan_from_dict
from clustrio.tools.chaos.run import run_load_on_existing_cluster, run_plan
from clustrio.tools.chaos.verdict import check_history
from clustrio.tools.local.cluster import LocalCluster, without_relay

pytestmark = pytest.mark.slow

SERVERS = [
    None,
    pytest.param("redis-server", marks=[pytest.mark.redis_server, pytest.mark.nightly]),
]


def with_light_load(plan: Plan) -> Plan:
    """Return the plan with a fifth of the load, because clients, links and nodes share two CPUs
    here.
    """
    return evolve(plan, workloads=tuple(evolve(each, rate=5.0) for each in plan.workloads))


def make_short_plan(plan: Plan, duration_s: float, *faults: FaultPlan) -> Plan:
    return evolve(
        with_light_load(plan),
        duration_s=duration_s,
        faults=faults,
        operation_timeout_ms=400,
        guarantees=Guarantees(converge_s=30),
    )


@pytest.mark.ci_cases("None-False")
@pytest.mark.parametrize(
    ("server", "mix"),
    [
        (None, False),
        pytest.param("redis-server", False, marks=pytest.mark.redis_server),
        pytest.param("redis-server", True, marks=pytest.mark.redis_server),
    ],
)
def test_chaos_run_without_faults_finds_no_violations(server: str | None, mix: bool) -> None:
    # A busy machine can delay any request, so this test doesn't limit unavailability.
    baseline = with_light_load(load_plan("baseline"))
    plan = evolve(
        baseline, duration_s=1.5, guarantees=evolve(baseline.guarantees, unavailable_s=None)
    )
    history = run_plan(plan, server=server, mix=mix)
    assert history.server == ("redis-server + clustrio" if mix else server or "clustrio")
    verdict = check_history(history)
    assert verdict.has_passed, verdict.violations
    assert verdict.stats.lost_writes == 0
    assert {each.workload for each in history.operations} >= {"register", "set", "transaction"}
    assert parse_history_untrusted(history_to_json_lines(history)) == history


@pytest.mark.parametrize("server", SERVERS)
def test_chaos_run_records_failover_and_downtime_after_primary_is_killed(
    server: str | None,
) -> None:
    # The node stays down long enough for an election, even on a busy machine.
    plan = make_short_plan(load_plan("smoke"), 16.0, FaultPlan("kill", 2.0, 13.5, ("primary:1",)))
    history = run_plan(plan, server=server)
    verdict = check_history(history)
    assert verdict.has_passed, verdict.violations
    failover = verdict.failovers[0]
    assert (failover.fault, failover.node, failover.successor) == ("kill", 0, 3)
    assert failover.duration_s > 0.7
    assert verdict.stats.unavailable_s > 0.7
    assert [fault.nodes for fault in history.faults] == [(0,)]
    (killed,) = history.faults
    # On a busy machine, the signal is sent some time after the recorded start of the fault.
    while_down = [
        each
        for each in history.operations
        if each.node == 0 and each.outcome == "ok"
        if failover.end_ms - 700 < each.start_ms and each.end_ms < killed.end_ms
    ]
    assert while_down == []


@pytest.mark.redis_server
def test_chaos_run_detects_lost_writes_when_all_nodes_crash() -> None:
    """All nodes crash at the same time, without persistence."""
    plan = make_short_plan(load_plan("smoke"), 4, FaultPlan("kill", 2.0, 0.2, ("all",)))
    plan = evolve(plan, workloads=(WorkloadPlan("append"), WorkloadPlan("register")))
    verdict = check_history(run_plan(plan, server="redis-server"))
    assert verdict.stats.lost_unexplained > 0
    assert verdict.exit_code == 1


@pytest.mark.nightly
def test_chaos_run_on_existing_cluster_discovers_nodes_and_applies_load() -> None:
    plan = evolve(load_plan("baseline"), duration_s=1.0, workloads=(WorkloadPlan("append"),))
    with without_relay(LocalCluster(3, 0, node_timeout_ms=2000, seed=1)) as cluster:
        address = Address(cluster.nodes[1].host, cluster.nodes[1].port)
        earlier = run_load_on_existing_cluster(plan, address)
        history = run_load_on_existing_cluster(plan, address)
    earlier_keys = {each.key for each in earlier.final_reads if each.workload == "append"}
    assert earlier_keys
    assert earlier_keys.isdisjoint(each.key for each in history.final_reads)
    assert history.node_count == 3
    assert sorted(history.addresses) == sorted(cluster.addresses)
    assert sum(each.action == ACTION_WRITE for each in history.operations) > 10
    assert check_history(history).stats.lost_writes == 0


@pytest.mark.nightly
def test_chaos_run_executes_plan_file_and_saves_history(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    plan = tmp_path / "mine.toml"
    record = tmp_path / "mine.jsonl"
    plan.write_text(
        'name = "mine"\nduration_s = 0.8\nreplicas = 0\n[[workload]]\nkind = "counter"\n'
        '[[fault]]\nkind = "slow"\nat_s = 0.2\nfor_s = 0.3\ntargets = "all"\nlatency_ms = 5\n'
    )
    arguments = ["run", str(plan), "--mode", "threads", "--quiet", "--history", str(record)]
    assert main(arguments) == 0
    assert "mine on clustrio" in capsys.readouterr().out
    history: History = parse_history_untrusted(record.read_text().splitlines())
    assert [fault.kind for fault in history.faults] == ["slow"]


@pytest.mark.nightly
@pytest.mark.parametrize("server", SERVERS)
def test_fill_disk_fault_causes_misconf_errors_but_no_lost_writes(server: str | None) -> None:
    plan = make_short_plan(
        load_plan("disk-full"), 3, FaultPlan("fill_disk", 0.5, 2.0, ("primary:1",))
    )
    history = run_plan(plan, server=server)
    errors = {each.error[:7] for each in history.operations if each.node in (0, -1)}
    assert "MISCONF" in errors
    assert check_history(history).stats.lost_writes == 0


@pytest.mark.nightly
def test_chaos_run_without_like_redis_uses_fast_failover() -> None:
    plan = make_short_plan(load_plan("smoke"), 8, FaultPlan("kill", 1, 6, ("primary:1",)))
    plan = evolve(plan, like_redis=False, node_timeout_ms=15_000)
    assert check_history(run_plan(plan)).stats.primary_changes == 1


@pytest.mark.skipif(not USES_LINUX_FEATURES, reason="needs dropped packets")
@pytest.mark.ci_cases("nothing")
@pytest.mark.parametrize("answers", ["nothing", "reads", "everything"])
def test_replaced_primary_is_only_a_split_brain_while_it_answers_requests(
    monkeypatch: pytest.MonkeyPatch, answers: str
) -> None:
    # The fault outlasts the failover by several seconds, even on a busy machine.
    plan = make_short_plan(load_plan("smoke"), 8, FaultPlan("isolate", 0.5, 7.5, ("primary:1",)))
    options = {"cluster-allow-reads-when-down": "yes" if answers == "reads" else "no"}
    plan = evolve(plan, like_redis=False, node_timeout_ms=15_000, options=options)
    if answers == "everything":
        monkeypatch.setattr(Config, "fences_writes", False)  # Disables the lease.
    stats = check_history(run_plan(plan, mode="threads")).stats
    assert stats.primary_changes >= 1, stats
    assert (stats.split_brain_s > 0.5) == (answers != "nothing"), stats


@pytest.mark.parametrize(
    ("settings", "timeout_ms"),
    [
        ({}, 3000),
        ({"node_timeout_ms": 1000}, 1000),
        ({"options": {"cluster-node-timeout": 2000}}, 2000),
    ],
)
def test_busy_machine_only_raises_node_timeout_that_plan_does_not_set(
    monkeypatch: pytest.MonkeyPatch, settings: dict[str, object], timeout_ms: int
) -> None:
    monkeypatch.setattr("clustrio.tools.local.cluster_lifecycle.timeout_scale_factor", lambda: 3)
    shape = {"name": "one node", "duration_s": 0.5, "primaries": 1, "replicas": 0}
    plan = with_light_load(plan_from_dict(shape | settings))
    progress: list[str] = []
    history = run_plan(plan, mode="threads", progress=progress.append)
    assert history.node_timeout_ms == timeout_ms
    assert any("the machine is busy" in line for line in progress) == (not settings)
