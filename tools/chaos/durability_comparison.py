"""Compares the durability of acknowledged writes under the same faults.

It compares another server, that server with WAIT, and Clustrio with `cluster-durable yes`.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from attrs import evolve, frozen

from ..local.system_load import timeout_scale_factor
from .compare import RunOutcome
from .history import ACTION_WRITE, OUTCOME_OK, OUTCOME_UNKNOWN, History
from .plan import Plan
from .run import run_plan

#: The name of the built-in plan that every compared server runs.
PLAN_NAME: Final = "durable"
TABLE_HEADER: Final = ("", "acknowledged writes lost", "stale reads", "not linearizable")


@frozen
class ComparedServer:
    name: str
    #: The server command, or None for Clustrio.
    server_command: str | None
    #: Whether a write only counts as acknowledged once WAIT confirms its replication.
    uses_wait: bool = False

    def run(self, plan: Plan, logs: Path | None) -> History:
        """Run a plan. With `uses_wait`, writes that WAIT didn't confirm count as unacknowledged."""
        workloads = (evolve(each, wait_replicas=int(self.uses_wait)) for each in plan.workloads)
        plan = evolve(plan, workloads=tuple(workloads))
        # Failovers take longer on a busy machine, so stretch the faults to outlast them.
        history = run_plan(
            scale_plan_times(plan, timeout_scale_factor()), server=self.server_command, logs=logs
        )
        return mark_unreplicated_writes_unknown(history) if self.uses_wait else history


def scale_plan_times(plan: Plan, factor: float) -> Plan:
    """Return the plan with all its times multiplied by `factor`."""
    faults = (
        evolve(each, at_s=each.at_s * factor, for_s=each.for_s and each.for_s * factor)
        for each in plan.faults
    )
    return evolve(plan, duration_s=plan.duration_s * factor, faults=tuple(faults))


def compared_servers(server: str) -> dict[str, ComparedServer]:
    """Return the three compared servers by name."""
    found = (
        ComparedServer(server, server),
        ComparedServer(f"{server} with WAIT 1", server, uses_wait=True),
        ComparedServer("clustrio with cluster-durable", None),
    )
    return {each.name: each for each in found}


def mark_unreplicated_writes_unknown(history: History) -> History:
    """Return the history with unreplicated writes marked as having an unknown outcome."""
    operations = [
        evolve(each, outcome=OUTCOME_UNKNOWN)
        if each.action == ACTION_WRITE and each.outcome == OUTCOME_OK and not each.replicas
        else each
        for each in history.operations
    ]
    return evolve(history, operations=operations)


def comparison_rows(outcomes: Iterable[RunOutcome]) -> list[tuple[str, ...]]:
    """Return the table rows, summed over all rounds."""
    by_name: dict[str, list[RunOutcome]] = {}
    for each in outcomes:
        by_name.setdefault(each.server, []).append(each)
    return [TABLE_HEADER, *(_table_row(name, runs) for name, runs in by_name.items())]


def _table_row(name: str, runs: Sequence[RunOutcome]) -> tuple[str, ...]:
    error_message = next((run.error for run in runs if run.verdict is None), "")
    if error_message:
        return name, f"did not run: {error_message}"
    found = [run.verdict.stats for run in runs if run.verdict is not None]
    lost = sum(each.lost_writes for each in found)
    acknowledged = sum(each.acknowledged_writes for each in found)
    stale = sum(each.stale_reads for each in found)
    wrong = sum(each.not_linearizable_keys for each in found)
    checked = sum(each.checked_keys for each in found)
    return name, f"{lost:,} of {acknowledged:,}", f"{stale:,}", f"{wrong:,} of {checked:,} keys"
