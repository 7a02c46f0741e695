"""Tests for `clustrio chaos durability`: the plans that it runs, and when the durability guarantee
counts as met.
"""

import json
from pathlib import Path

import pytest
from attrs import evolve

from clustrio.tools.chaos.cli import main
from clustrio.tools.chaos.compare import RunOutcome
from clustrio.tools.chaos.durable_guarantee import (
    FAULT_SCENARIOS,
    RANDOM_SCENARIO_NAME,
    as_json,
    plan_for_scenario,
    random_plan,
    totals_by_scenario,
)
from clustrio.tools.chaos.history import plan_to_dict
from clustrio.tools.chaos.plan import parse_plan_untrusted
from clustrio.tools.chaos.verdict import check_history

from .histories import final_read, make_history, write_op


def make_outcome(plan: str, final_values: list[int], round_number: int = 0) -> RunOutcome:
    run = make_history(
        [write_op("k", 1, 10), write_op("k", 2, 20)], [final_read("k", list(final_values))]
    )
    run.plan = plan_for_scenario("killed")
    return RunOutcome(plan, "clustrio", round_number, check_history(run))


def test_chaos_durability_fails_on_single_lost_write() -> None:
    runs = [
        make_outcome("killed", [1, 2]),
        make_outcome("seed-1", [1, 2]),
        make_outcome("killed", [1], 1),
    ]
    killed, generated = totals_by_scenario(runs)
    assert (killed.name, killed.runs, killed.acknowledged, killed.lost) == ("killed", 2, 4, 1)
    assert not killed.has_passed
    assert killed.violations[0].startswith("killed, round 2: ")
    assert (generated.name, generated.has_passed) == (RANDOM_SCENARIO_NAME, True)
    assert json.loads(as_json([killed, generated]))["has_passed"] is False


def test_chaos_durability_fails_if_run_did_not_start() -> None:
    (totals,) = totals_by_scenario([RunOutcome("killed", "clustrio", 0, None, "no port is free")])
    assert (totals.has_passed, totals.violations) == (
        False,
        ("killed, round 1 did not run: no port is free",),
    )


@pytest.mark.parametrize("name", [*FAULT_SCENARIOS, RANDOM_SCENARIO_NAME])
def test_chaos_durability_plans_are_durable_and_round_trip_through_json(name: str) -> None:
    plan = random_plan(3) if name == RANDOM_SCENARIO_NAME else plan_for_scenario(name)
    assert plan.options["cluster-durable"] == "yes"
    parsed = parse_plan_untrusted(json.dumps(plan_to_dict(plan)), is_json=True)
    assert evolve(parsed, faults=plan.faults) == plan


@pytest.mark.nightly
@pytest.mark.slow
def test_chaos_durability_command_passes_on_real_durable_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "durability.json"
    assert main(["durability", "killed", "--rounds", "1", "--json", str(path)]) == 0
    assert "the guarantee held in 1 run" in capsys.readouterr().out
    (fault,) = json.loads(path.read_text())["faults"]
    assert fault["acknowledged"] > 0
    assert main(["durability", "kiled"]) == 2
