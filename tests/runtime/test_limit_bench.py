"""Tests that the benchmark of memory use and stalls takes its measurements and evaluates its
goals.
"""

import json

import pytest

from clustrio.tools.dev.bench.limit.__main__ import main
from clustrio.tools.dev.bench.limit.latency import latencies_of_stalled_requests
from clustrio.tools.dev.workloads.memory.trial import MetricGoal

from ..support.platforms import IS_LINUX


def test_limit_benchmark_counts_stall_for_each_request_due_during_it() -> None:
    assert latencies_of_stalled_requests(0.0002) == [0.0002]
    assert latencies_of_stalled_requests(0.0025) == pytest.approx([0.0025, 0.0015, 0.0005])


def test_limit_benchmark_evaluates_absolute_and_relative_goals() -> None:
    assert MetricGoal("", at_most=1.1).is_met(1.2, [2.0]) is False
    assert MetricGoal("", at_least=10).is_met(11, []) is True
    relative = MetricGoal("", at_most=1.5, is_relative_to_best_competitor=True)
    assert [relative.is_met(3, others) for others in ([2, 9], [1, 9], [])] == [True, False, None]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.skipif(not IS_LINUX, reason="reads /proc")
def test_limit_benchmark_run_reports_memory_and_latency(capsys: pytest.CaptureFixture[str]) -> None:
    scale = ["--maxmemory", "4", "--keys", "2000", "--seconds", "0.2"]
    assert main(["--server", "clustrio", "--only", "sorted sets|BGSAVE", "--json", *scale]) == 0
    stats = json.loads(capsys.readouterr().out)["figures"]
    assert [each["unit"] for each in stats] == [
        *("x maxmemory", "x maxmemory", "p99, ms", "longest, ms", "s")
    ]
    assert all(each["values"]["clustrio"] > 0 for each in stats)
