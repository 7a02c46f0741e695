"""Tests that the failover benchmark measures each event, and prints a row for each cluster."""

import json

import pytest

from clustrio.tools.dev.bench.failover import (
    DETECTION_EVENTS,
    EVENT_FAIL_AT_ALL_NODES,
    EVENT_PFAIL,
    FAILOVER_EVENTS,
    FAULT_KILL,
    FAULT_SIGSTOP,
    TrialConfig,
    as_json,
    result_rows,
    run_trials,
    trial_configs,
)
from clustrio.tools.dev.bench.report import render_table

SERVERS = ("redis-server", "clustrio-server")


def test_failover_benchmark_row_shows_median_and_worst_time() -> None:
    seen = {EVENT_PFAIL: [1.0, 1.2, 3.0], EVENT_FAIL_AT_ALL_NODES: [1.5]}
    rows = result_rows([TrialConfig("clustrio-server", False, 1000, False, event_times_s=seen)])
    assert rows[0] == ("timeout", "nodes", "fault", "server", *DETECTION_EVENTS, *FAILOVER_EVENTS)
    assert rows[1][:4] == ("1000 ms", "3+0", "kill -9", "clustrio-server")
    assert rows[1][4:] == ("1.20 (3.00)", "1.50 (1.50)", *"----")
    assert render_table(rows, is_markdown=True).count("\n") == 2
    assert render_table(rows, is_markdown=False).splitlines()[1].split()[:3] == [
        "1000",
        "ms",
        "3+0",
    ]


def test_failover_benchmark_covers_redis_and_clustrio_with_each_fault() -> None:
    found = trial_configs([500], stop_timeout_ms=700)
    assert [(one.name, one.shape, one.fault, one.node_timeout_ms) for one in found] == [
        *((name, "3+0", FAULT_KILL, 500) for name in SERVERS),
        *((name, "3+3", FAULT_KILL, 500) for name in SERVERS),
        *((name, "3+3", FAULT_SIGSTOP, 700) for name in SERVERS),
    ]
    assert {one.fault for one in trial_configs([500], stop_timeout_ms=0)} == {FAULT_KILL}


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.redis_server
@pytest.mark.parametrize(
    "setting",
    [
        TrialConfig("redis-server", True, 500, True),
        TrialConfig("clustrio-server", False, 500, False),
        TrialConfig("clustrio-server", False, 500, True, FAULT_SIGSTOP),
    ],
    ids=lambda setting: f"{setting.name} {setting.shape} {setting.fault}",
)
def test_failover_benchmark_trial_measures_every_event(setting: TrialConfig) -> None:
    run_trials([setting], repeats=1, deadline_s=float("inf"))
    (row,) = json.loads(as_json([setting]))
    medians = {name: stats["median"] for name, stats in row["seconds"].items()}
    assert set(medians) == set(setting.expected_events)
    assert all(0.25 < median < 60 for median in medians.values())
    # A node is always suspected before it is marked as failed.
    assert medians[EVENT_PFAIL] <= min(medians.values())


def test_failover_benchmark_runs_no_trial_after_deadline(
    capsys: pytest.CaptureFixture[str],
) -> None:
    setting = TrialConfig("clustrio-server", False, 1000, False)
    run_trials([setting], repeats=3, deadline_s=0.0)
    assert not setting.event_times_s
    assert "no time left" in capsys.readouterr().err
