"""Tests of the benchmarks that measure failovers and their effect on clients."""

from functools import partial

import pytest

from clustrio.tools.dev import REPOSITORY_ROOT
from clustrio.tools.dev.bench import availability
from clustrio.tools.dev.bench.availability import (
    AVAILABILITY,
    EVENTS,
    PARTITIONS,
    Event,
    downtime_s,
)
from clustrio.tools.dev.bench.gossip_scale import simulate
from clustrio.tools.dev.bench.harness import DEAD_MACHINE, DURABLE, HUNG_PROCESS
from clustrio.tools.dev.bench.lost_writes import FAULTS, LOST_WRITES, Fault, run_trial
from clustrio.tools.dev.bench.results import Conditions, Sample, SectionResults
from clustrio.tools.dev.bench.section import BENCHMARK_PAGE, Table
from clustrio.tools.dev.bench.servers import CLUSTRIO, REDIS, VALKEY
from clustrio.tools.dev.gen.benchmarks import updated_pages
from clustrio.tools.dev.workloads.network_namespace import run_in_namespace

pytestmark = pytest.mark.posix


def _availability_results(**values: float) -> SectionResults:
    """Return results in which all clients have these values for every event."""
    metrics = {
        f"{client}_{name}": values.get(name, 0)
        for client in ("default", "recommended", "impatient")
        for name in ("longest_wait_s", "downtime_s", "errors", "wrong_replies", "lost_writes")
    }
    versions = {CLUSTRIO: "Clustrio 0.1.0", REDIS: "Redis 8.8.0", VALKEY: "Valkey 9.1.0"}
    samples = [Sample(server, {**metrics, "outage_s": 1}) for server in versions]
    cases = dict.fromkeys([*(event.name for event in EVENTS), "Loss of a zone"], samples)
    return SectionResults(
        Conditions("0123abcd", "2026-01-01", "a machine, Python 3.14.8", 0.0, versions), cases
    )


def test_downtime_is_sum_of_stalls_or_else_longest_wait() -> None:
    assert downtime_s([0.001, 0.5, 0.002, 0.25]) == 0.75
    assert downtime_s([0.001, 0.004, 0.002]) == 0.004


def test_yearly_budget_fits_52_events_with_a_minute_of_downtime() -> None:
    table, *_ = AVAILABILITY.publish(_availability_results(downtime_s=60))
    assert isinstance(table, Table)
    assert table.rows[1][-2:] == ["60.0 s", "52"]


def test_lost_writes_are_violations_only_in_planned_events_and_durable_shards() -> None:
    assert not list(AVAILABILITY.violations(_availability_results(errors=1)))
    assert list(AVAILABILITY.violations(_availability_results(lost_writes=1))) == [
        f"{event.name}: 3 lost writes"
        for event in EVENTS
        if event.is_durable or event.kind in ("Rolling upgrade", "Reshard")
    ]


def test_one_run_publishes_failover_times_with_default_and_tuned_node_timeouts() -> None:
    results = {"availability": _availability_results(downtime_s=1)}
    page = updated_pages(REPOSITORY_ROOT, [AVAILABILITY], results)[REPOSITORY_ROOT / BENCHMARK_PAGE]
    assert "| Dead machine    | 15 s         | 1.0 (" in page
    assert "| Dead machine    | 5 s          | 1.0 (" in page


@pytest.mark.slow
def test_simulated_dead_machine_and_crash_take_less_than_node_timeout() -> None:
    steps = simulate(8, 1, is_cold_start=False)
    metrics = {name: value for step in steps for name, value in step.items()}
    assert metrics["crash_outage_s"] < 1 < metrics["dead_machine_outage_s"] < 2.5
    assert 2 < metrics["sent_kb_per_s"] / metrics["sent_messages_per_s"] < 3


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.nftables
@pytest.mark.parametrize("fault", [DEAD_MACHINE, HUNG_PROCESS])
def test_only_failover_trial_with_hung_process_measures_node_timeout(fault: str) -> None:
    sample = run_in_namespace(partial(availability.run_trial, Event(fault), CLUSTRIO, None, 100))
    assert (sample.metrics["outage_s"] > 14) == (fault == HUNG_PROCESS)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.nftables
def test_short_partition_loses_the_writes_of_one_lease() -> None:
    fault = PARTITIONS["Partition of 4 s"]
    sample = run_in_namespace(partial(availability.run_partition, fault, CLUSTRIO, None))
    assert 0 < sample.metrics["lost_writes_s"] < 2.5


@pytest.mark.parametrize(
    ("server", "changes", "violation_count"),
    [
        (CLUSTRIO, {"lost_writes": 3, "outage_s": 5}, 0),
        (CLUSTRIO, {"lost_writes": 4}, 12),
        (CLUSTRIO, {"lost_writes": 50, "fast_failover_lost_writes": 50}, 0),
        (CLUSTRIO, {"lost_writes": 1, "lost_outside_lease": 1}, 12),
        (CLUSTRIO, {"outage_s": 7}, 11),
        (DURABLE, {"lost_writes": 1}, 12),
    ],
)
def test_doing_worse_than_redis_in_a_fault_is_a_violation(
    server: str, changes: dict[str, int], violation_count: int
) -> None:
    base = {"lost_writes": 0, "fast_failover_lost_writes": 0, "outage_s": 1}
    metrics = {REDIS: base | {"lost_writes": 3}, CLUSTRIO: base, DURABLE: base}
    metrics[server] = base | changes
    cases = {case: [Sample(*each) for each in metrics.items()] for case in FAULTS}
    results = SectionResults(_availability_results().conditions, cases)
    assert len([*LOST_WRITES.violations(results)]) == violation_count


@pytest.mark.slow
@pytest.mark.nightly
def test_trial_counts_deleted_keys_as_lost_writes() -> None:
    sample = run_trial(Fault(lambda trial: trial.primary.call("FLUSHALL")), CLUSTRIO, None)
    assert 200 <= sample.metrics["lost_writes"] < sample.metrics["acknowledged_writes"]
    assert sample.metrics["fast_failover_lost_writes"] == 0
