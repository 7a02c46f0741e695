"""The benchmarks of the memory limit and of latency take their measurements and check the bound."""

import pytest

from clustrio.tools.dev.bench.limit import latency, memory_usage
from clustrio.tools.dev.bench.limit.large_node import large_node_cases, large_node_table
from clustrio.tools.dev.bench.limit.probe import latencies_of_stalled_requests
from clustrio.tools.dev.bench.results import Conditions, Sample, SectionResults
from clustrio.tools.dev.bench.section import Setup
from clustrio.tools.local.server_process import CLUSTRIO_SERVER_COMMAND

from ....support.platforms import IS_LINUX

SETUP = Setup({"clustrio": CLUSTRIO_SERVER_COMMAND}, is_quick=True)


def test_limit_benchmark_counts_stall_for_each_request_due_during_it() -> None:
    assert latencies_of_stalled_requests(0.0002) == [0.0002]
    assert latencies_of_stalled_requests(0.0025) == pytest.approx([0.0025, 0.0015, 0.0005])


@pytest.mark.parametrize(
    ("case", "server", "is_violation"),
    [
        ("Sets, sorted sets, streams", "clustrio", True),
        ("A replica stops reading", "clustrio", True),
        ("Sets, sorted sets, streams", "redis", False),
        ("Bloom filters, strings", "clustrio", False),
    ],
)
def test_peak_above_bound_is_a_violation_only_where_the_bound_applies(
    case: str, server: str, is_violation: bool
) -> None:
    within = Sample("clustrio", {"peak_mb": 246, "bound_mb": 246})
    cases = {each.name: [within] for each in memory_usage.SECTION.cases(SETUP)}
    cases[case].append(Sample(server, {"peak_mb": 247, "bound_mb": 246}))
    results = SectionResults(Conditions("", "", "", 0, {}), cases)
    violated = [each.partition(":")[0] for each in memory_usage.SECTION.violations(results)]
    assert violated == [case] * is_violation


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.skipif(not IS_LINUX, reason="reads /proc")
def test_limit_benchmark_run_reports_memory_and_latency() -> None:
    metrics: dict[str, float] = {}
    for section, name in ((memory_usage.SECTION, "BGSAVE"), (latency.SECTION, "FLUSHALL")):
        (case,) = [each for each in section.cases(SETUP) if name in each.name]
        (sample,) = case.measure()
        metrics |= sample.metrics
    assert {*metrics} == {
        "maxmemory_mb",
        "peak_mb",
        "bound_mb",
        "p99_ms",
        "longest_ms",
        "duration_s",
    }
    assert all(each > 0 for each in metrics.values())


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.skipif(not IS_LINUX, reason="reads /proc")
def test_large_node_at_half_size_fills_every_row_of_its_table() -> None:
    (case,) = [each for each in large_node_cases(SETUP) if each.name.endswith("1/2")]
    conditions = Conditions("", "", "", 0, {"clustrio": "Clustrio 0.1.0"})
    header, *rows = large_node_table(
        SectionResults(conditions, {case.name: list(case.measure())})
    ).rows
    assert header == ["Measurement", "Clustrio"]
    assert rows[0] == ["Keys, in millions", "0.2"]
    assert all(float(value.replace(",", "")) > 0 for _, value in rows)
