"""Tests that the benchmark runs, evaluates its goals correctly, and prints complete reports."""

import json

import pytest

from clustrio.tools.dev.bench.commands import main
from clustrio.tools.dev.bench.features import FEATURE_BENCHMARKS
from clustrio.tools.dev.bench.measure import require_program
from clustrio.tools.dev.bench.report import (
    Comparison,
    as_json,
    compare_with_best_baseline,
    format_markdown_table,
    format_text_table,
    metric_rows,
)
from clustrio.tools.dev.bench.workloads import LATENCY_GOALS, STARTUP_GOAL, WORKLOADS, Goal
from clustrio.tools.local.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess, StartError

GOALS = (Goal("throughput", 0.9, is_lower_bound=True), Goal("cpu_us", 1.4))
COMPARISONS = [
    compare_with_best_baseline(
        "SET",
        GOALS,
        [
            {"throughput": 100, "cpu_us": 20},
            {"throughput": 50, "cpu_us": 10},
            {},  # It doesn't know the command.
            {"throughput": 89, "cpu_us": 14},
        ],
    ),
    Comparison("SET -c 1", LATENCY_GOALS, {"p50_ms": 0.1}, {"p50_ms": 0.16}),
    Comparison("start", (STARTUP_GOAL,), {"start_ms": 10}, {"start_ms": 300}),
    Comparison("free", (), {"throughput": 0}, {"throughput": 5}),
]
SERVER_NAMES = ["redis-server", "clustrio-server"]


def test_benchmark_report_marks_goals_as_met_or_missed() -> None:
    lines = metric_rows(COMPARISONS)
    assert [line.is_met for line in lines] == [False, True, False, True, None]
    assert lines[0].ratio == 0.89
    assert lines[-1].ratio is None


def test_benchmark_text_markdown_and_json_include_every_measurement() -> None:
    lines = metric_rows(COMPARISONS)
    text = format_text_table(SERVER_NAMES, lines).splitlines()
    assert len(text) == 2 + len(lines)
    assert text[2].split() == ["SET", "requests/s", "100", "89", "0.89", "≥", "0.9", "missed"]
    assert format_markdown_table(SERVER_NAMES, lines).count("\n") == 1 + len(lines)
    stats = json.loads(as_json(SERVER_NAMES, lines))["figures"]
    assert [stat["met"] for stat in stats] == [False, True, False, True, None]


def test_benchmark_workload_names_are_unique() -> None:
    names = [each.name for each in WORKLOADS] + [each.name for each in FEATURE_BENCHMARKS]
    assert len(set(names)) == len(names)


@pytest.mark.redis_server
@pytest.mark.slow
def test_quick_benchmark_run_measures_both_servers(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The run must not move the tests to another processor.
    monkeypatch.setattr("clustrio.tools.dev.bench.measure.reserve_server_cpu", lambda: None)
    arguments = ["--quick", "--rounds", "1", "--json", "--only", "INCR -P 16"]
    assert main([*arguments, "--server", "redis-server", "--server", "redis-server"]) == 0
    stats = json.loads(capsys.readouterr().out)["figures"]
    assert {stat["metric"] for stat in stats} == {"throughput", "cpu_us", "p50_ms", "p99_ms"}
    assert all(stat["first"] >= 0 and stat["second"] >= 0 for stat in stats)
    assert stats[0]["first"] > 100


@pytest.mark.nightly
@pytest.mark.redis_server
@pytest.mark.slow
@pytest.mark.parametrize("name", ["EVALSHA of the token bucket", "MULTI of 10", "PUBLISH to 50"])
def test_script_transaction_and_pubsub_benchmarks_report_all_metrics(name: str) -> None:
    feature = next(each for each in FEATURE_BENCHMARKS if each.name.startswith(name))
    with ServerProcess(CLUSTRIO_SERVER_COMMAND) as server:
        stats = feature.measure(server, 0.002)
    assert stats.keys() == {"throughput", "cpu_us", "p50_ms", "p99_ms"}
    assert stats["throughput"] > 0


def test_missing_benchmark_program_error_names_package_to_install() -> None:
    with pytest.raises(StartError, match=r"no missing on PATH .*apt-get install tools"):
        require_program("missing", "tools")


def test_benchmark_percentage_metric_shows_percent_goal_and_no_ratio() -> None:
    goals = next(
        each for each in FEATURE_BENCHMARKS if each.name == "GET while a client tracks"
    ).goals
    lines = metric_rows([Comparison("GET", goals, {"cost_percent": 1}, {"cost_percent": 2.5})])
    assert lines[0].cells()[-3:] == ("-", "≤ 3 %", "met")
