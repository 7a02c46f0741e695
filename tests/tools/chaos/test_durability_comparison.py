"""Tests for comparing the writes that servers lose under the same faults, and for the printed
table.
"""

import re
from pathlib import Path
from typing import Final

import pytest
from attrs import evolve

from clustrio.tools.chaos import durability_comparison
from clustrio.tools.chaos.cli import load_plan, main
from clustrio.tools.chaos.compare import RunOutcome
from clustrio.tools.chaos.durability_comparison import (
    PLAN_NAME,
    TABLE_HEADER,
    comparison_rows,
    mark_unreplicated_writes_unknown,
)
from clustrio.tools.chaos.report import align_columns
from clustrio.tools.chaos.verdict import check_history

from .histories import final_read, make_history, write_op

CHAOS_REFERENCE_PATH = Path(__file__).resolve().parents[3] / "docs/pages/reference/chaos.md"


def test_chaos_wait_mode_counts_only_writes_confirmed_by_replica() -> None:
    writes = [
        write_op("k", 1, 10, replicas=1),
        write_op("k", 2, 20, replicas=0),
        write_op("k", 3, 30),
    ]
    lost = make_history(writes, [final_read("k", [])])
    assert check_history(lost).stats.lost_writes == 3
    stats = check_history(mark_unreplicated_writes_unknown(lost)).stats
    assert (stats.acknowledged_writes, stats.lost_writes, stats.unknown_outcomes) == (1, 1, 2)


def test_data_loss_table_sums_rounds_and_lists_servers_that_did_not_run() -> None:
    verdict = check_history(
        make_history([write_op("k", 1, 10), write_op("k", 2, 20)], [final_read("k", [1])])
    )
    stats = evolve(verdict.stats, stale_reads=3, not_linearizable_keys=1, checked_keys=5)
    outcomes = [RunOutcome(PLAN_NAME, "one", each, evolve(verdict, stats=stats)) for each in (0, 1)]
    failed = RunOutcome(PLAN_NAME, "other", 0, None, "it is not installed")
    rows = comparison_rows([*outcomes, failed])
    error = "did not run: it is not installed"
    assert rows == [TABLE_HEADER, ("one", "2 of 4", "6", "2 of 10 keys"), ("other", error)]
    lines = align_columns(rows, justify=str.rjust)
    assert lines[1] == f"one    {'2 of 4':>24}  {'6':>11}  {'2 of 10 keys':>16}"
    assert lines[2] == f"other  {error}"


def test_data_loss_plan_keeps_replica_partitioned_while_primary_is_killed() -> None:
    """Otherwise the link would deliver its buffered writes, and WAIT would appear to prevent data
    loss.
    """
    lags, _, kill, *_ = load_plan(PLAN_NAME).faults
    assert (lags.kind, kill.kind, lags.peers) == ("partition", "kill", kill.targets)
    assert lags.at_s + (lags.for_s or 0) >= kill.at_s + (kill.for_s or 0)


def test_slowed_chaos_plan_scales_duration_and_fault_times() -> None:
    plan = durability_comparison.scale_plan_times(load_plan(PLAN_NAME), 2)
    assert (plan.duration_s, plan.faults[0].at_s, plan.faults[0].for_s) == (60, 6, 11.6)


def normalized_cells(table: list[str]) -> list[list[str]]:
    """Split each line into cells, and replace every number with N."""
    cells = [re.split(r"  +", line.strip()) for line in table]
    return [[re.sub(r"\d[\d,]*", "N", cell) for cell in line] for line in cells]


#: A short plan without faults, because data loss can't be measured reliably on a busy machine.
SHORT_PLAN: Final = """
name = "short"
duration_s = 1
options = { appendonly = true, cluster-durable = true }
workload = [{ kind = "append" }]
guarantees = { converge_s = 60 }
"""


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.redis_server
def test_chaos_compare_table_in_docs_matches_command_output(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    text = CHAOS_REFERENCE_PATH.read_text(encoding="utf-8")
    found = re.search(r"^\$ clustrio chaos (compare)\n((?:.+\n)+)```", text, re.MULTILINE)
    assert found is not None
    plan = tmp_path / "short.toml"
    plan.write_text(SHORT_PLAN)
    monkeypatch.setattr(durability_comparison, "PLAN_NAME", str(plan))
    assert main([found[1]]) == 0
    printed = capsys.readouterr().out.splitlines()
    assert normalized_cells(printed) == normalized_cells(found[2].splitlines())
    for table in (printed, found[2].splitlines()):
        assert re.fullmatch(r"\D+ 0 of [1-9][\d,]* +0 +0 of [\d,]+ keys", table[-1])
