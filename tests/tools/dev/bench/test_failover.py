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
from clustrio.tools.dev.bench.harness import DEAD_MACHINE, HUNG_PROCESS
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
