"""Tests for `chaos compare`: summarizing rounds, finding the worse server, and continuing after a
failed run.
"""

import json
from pathlib import Path

import pytest
from attrs import evolve

from clustrio.tools.chaos.cli import builtin_plans, main
from clustrio.tools.chaos.compare import (
    CLUSTRIO_SERVER_NAME,
    COLUMNS,
    QUICK_DURATION_S,
    ComparisonRow,
    RunOutcome,
    as_json,
    compare,
    comparison_rows,
    describe_worse_metrics,
    estimate_comparison_s,
    format_markdown_table,
    shorten_for_quick_run,
    summarize_runs,
)
from clustrio.tools.chaos.history import History
from clustrio.tools.chaos.plan import FaultPlan, Plan
from clustrio.tools.chaos.verdict import check_history
from clustrio.tools.local.errors import WaitTimeoutError

from .histories import fault_span, final_read, make_history, probe_op, view_span, write_op

PLAN = Plan("story", duration_s=4)
ROW = ComparisonRow("story", CLUSTRIO_SERVER_NAME, 100, 5, 0, 0, 2.0, 1.0, 0.1, (1.5,), "held")


def failover_history(final_values: list[int], taken_over_ms: float = 2500) -> History:
    return make_history(
        [
            write_op("k", 1, 900),
            write_op("k", 2, 950),
            *(probe_op(moment) for moment in range(100, 1000, 100)),
            *(probe_op(taken_over_ms + more, 3) for more in range(0, 1000, 100)),
        ],
        [final_read("k", list(final_values))],
        [fault_span("kill", 1000, 3000)],
        [
            view_span(0, 0, 990),
            view_span(3, 0, taken_over_ms - 10, role="replica"),
            view_span(3, 2500, 4000),
        ],
    )


def make_outcome(
    final_values: list[int], taken_over_ms: float = 2500, number: int = 0
) -> RunOutcome:
    return RunOutcome(
        "story",
        CLUSTRIO_SERVER_NAME,
        number,
        check_history(failover_history(final_values, taken_over_ms)),
    )


def test_chaos_compare_sums_counts_and_takes_median_of_times() -> None:
    outcomes = [make_outcome([1, 2]), make_outcome([1], 3500, 1), make_outcome([1, 2], 2600, 2)]
    row = summarize_runs(outcomes)
    assert (row.acknowledged, row.lost) == (63, 1)
    single = [summarize_runs([each]) for each in outcomes]
    assert row.unavailable_s == sorted(each.unavailable_s for each in single)[1]
    assert len(row.failovers_s) == 3
    assert row.failovers_s == tuple(sorted(row.failovers_s))


def test_chaos_compare_groups_rows_by_server_and_renders_markdown_and_json() -> None:
    first = make_outcome([1, 2])
    others = [evolve(first, server="redis-server"), evolve(first, round_number=1)]
    rows = comparison_rows([first, *others])
    assert [(row.server, row.acknowledged) for row in rows] == [
        (CLUSTRIO_SERVER_NAME, 42),
        ("redis-server", 21),
    ]
    lines = format_markdown_table(
        [*rows, evolve(ROW, failovers_s=(1.0, 1.1, 1.2, 1.3, 9.0))]
    ).splitlines()
    assert {line.count("|") for line in lines} == {len(COLUMNS) + 1}
    assert "1.20 (1.00 to 9.00)" in lines[-1]
    assert {run["round"] for run in json.loads(as_json([first, *others], rows))["runs"]} == {0, 1}


def test_chaos_compare_row_mentions_long_machine_stall() -> None:
    assert evolve(ROW, stalled_s=0.3).cells()[-1] == "held"
    assert evolve(ROW, stalled_s=2.0).cells()[-1] == "held (the machine stalled 2.0 s)"


@pytest.mark.parametrize(
    ("mine", "words"),
    [
        (ROW, []),
        (evolve(ROW, lost=6), ["lost writes"]),
        (evolve(ROW, lost=6, acknowledged=200), []),
        (evolve(ROW, lost_unexplained=1), ["unexplained losses"]),
        (evolve(ROW, unavailable_s=2.1, split_brain_s=0.2), []),
        (evolve(ROW, unavailable_s=2.5, unavailable_mean_s=1.5), ["worst slot", "mean"]),
        (evolve(ROW, split_brain_s=0.5), ["split brain"]),
        (evolve(ROW, failovers_s=(1.0, 2.0, 2.5)), ["failover"]),
        (evolve(ROW, failovers_s=()), []),
    ],
)
def test_chaos_compare_reports_worse_metrics_only_beyond_tolerance(
    mine: ComparisonRow, words: list[str]
) -> None:
    found = describe_worse_metrics(
        [mine, evolve(ROW, server="redis-server")], CLUSTRIO_SERVER_NAME, "redis-server"
    )
    assert len(found) == len(words)
    assert all(word in line for word, line in zip(words, found, strict=True))


def test_chaos_compare_records_failed_run_and_continues() -> None:
    def run(plan: Plan, server: str, _: Path | None) -> History:
        if server == CLUSTRIO_SERVER_NAME and plan.seed == 1:
            raise WaitTimeoutError("the nodes sleep\nand more")
        return failover_history([1, 2])

    servers = [CLUSTRIO_SERVER_NAME, "redis-server"]
    outcomes = list(compare([evolve(PLAN, seed=1)], servers, 2, run=run))
    assert [each.server for each in outcomes] == [
        CLUSTRIO_SERVER_NAME,
        "redis-server",
        "redis-server",
        CLUSTRIO_SERVER_NAME,
    ]
    rows = {row.server: row.guarantees for row in comparison_rows(outcomes)}
    assert rows == {
        CLUSTRIO_SERVER_NAME: "did not run: WaitTimeoutError: the nodes sleep",
        "redis-server": "held",
    }


def test_chaos_compare_html_page_shows_both_servers(tmp_path: Path) -> None:
    def run(_: Plan, server: str, __: Path | None) -> History:
        return failover_history([1, 2], 2500 if server == CLUSTRIO_SERVER_NAME else 3100)

    directory = tmp_path / "runs"
    for _ in compare([PLAN], [CLUSTRIO_SERVER_NAME, "/usr/bin/redis-server"], 2, directory, run):
        pass
    page = (directory / "story-2.html").read_text()
    assert "<h1>Keys were unavailable for up to 1.6 s with clustrio and 2.2 s with redis" in page
    assert page.index("<h2>clustrio</h2>") < page.index("<h2>redis-server</h2>")
    assert len(list(directory.glob("story-*.html"))) == 6


def test_quick_chaos_plan_is_shorter_but_keeps_fault_durations() -> None:
    plan = Plan("long", duration_s=60, faults=(FaultPlan("kill", 20.0, 5.0, ("primary:1",)),))
    quick = shorten_for_quick_run(plan)
    assert (quick.duration_s, quick.faults[0].at_s, quick.faults[0].for_s) == (
        QUICK_DURATION_S,
        10.0,
        5.0,
    )
    assert shorten_for_quick_run(PLAN) == PLAN
    crash, dead_machine, _ = shorten_for_quick_run(builtin_plans()["outages"]).faults
    assert crash.for_s is not None
    assert crash.at_s + crash.for_s < dead_machine.at_s
    plans = [shorten_for_quick_run(each) for each in builtin_plans().values()]
    assert estimate_comparison_s(plans, ["clustrio", "redis-server"], 1) < 17 * 60


@pytest.mark.nightly
@pytest.mark.slow
def test_chaos_compare_writes_markdown_and_json_tables(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    table = tmp_path / "table.json"
    directory = tmp_path / "runs"
    arguments = ["baseline", "--duration", "1", "--rounds", "1", "--server", CLUSTRIO_SERVER_NAME]
    # On a busy machine, even a run without faults may violate a guarantee. The table is written in
    # either case.
    assert main(["compare", *arguments, "--json", str(table), "--directory", str(directory)]) in (
        0,
        1,
    )
    assert f"| baseline | {CLUSTRIO_SERVER_NAME} |" in capsys.readouterr().out
    (row,) = json.loads(table.read_text())["rows"]
    assert row["acknowledged"] > 0
    assert (directory / "baseline-clustrio-1.html").is_file()
