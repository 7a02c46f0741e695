"""Check the guarantee of `cluster-durable`: no acknowledged write is lost, and no read is stale.

Each fault is injected into a three-node shard for many rounds. Randomly generated plans then mix
all kinds of faults on complete clusters. The same seed always generates the same plan.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import attrs
from attrs import evolve, frozen

from .compare import CLUSTRIO_SERVER_NAME, RunOutcome, compare, estimate_comparison_s
from .history import History
from .plan import FaultPlan, Guarantees, Plan, WorkloadPlan
from .random_faults import plan_from_seed
from .run import run_plan

RANDOM_SCENARIO_NAME: Final = "random"
DURABLE_SERVER_CONFIG: Final[Mapping[str, str]] = {"appendonly": "yes", "cluster-durable": "yes"}
#: The fraction of keys for which the linearizability check may be inconclusive.
INCONCLUSIVE_SHARE_MAX: Final = 0.01
TABLE_HEADER: Final = (
    "",
    "runs",
    "acknowledged",
    "lost",
    "stale reads",
    "not linearizable",
    "inconclusive",
)
_GUARANTEES: Final = Guarantees(
    lost_writes="none",
    stale_reads="none",
    dirty_reads="none",
    linearizable=True,
    converge_s=60.0,
)
_DURATION_S: Final = 10.0
_FAULT_START_S: Final = 2.0
_FAULT_DURATION_S: Final = 5.0
_WORKLOADS: Final = (
    WorkloadPlan("append", clients=16),
    WorkloadPlan("register", clients=2),
    WorkloadPlan("counter", clients=2),
)


def _fault_on_primary(kind: str, *peers: str, one_way: bool = False) -> tuple[FaultPlan, ...]:
    settings = {"one_way": True} if one_way else {}
    return (FaultPlan(kind, _FAULT_START_S, _FAULT_DURATION_S, ("primary:1",), peers, settings),)


#: The fault scenarios for a shard whose initial primary is node 1.
FAULT_SCENARIOS: Final[Mapping[str, tuple[str, tuple[FaultPlan, ...]]]] = {
    "killed": ("the primary dies", _fault_on_primary("kill")),
    "frozen": ("the primary freezes", _fault_on_primary("pause")),
    "isolated": (
        "the primary reaches its clients, but no other node",
        _fault_on_primary("isolate"),
    ),
    "rejected": (
        "a firewall isolates the primary by refusing connections, as if it had died",
        (FaultPlan("isolate", _FAULT_START_S, _FAULT_DURATION_S, ("primary:1",), (),
                   {"rejects": True}),),
    ),
    "rejected-one-way": (
        "a firewall rejects only the primary's incoming packets, so the primary sees no errors",
        (FaultPlan("isolate", _FAULT_START_S, _FAULT_DURATION_S, ("primary:1",), (),
                   {"rejects": True, "one_way": True}),),
    ),
    "outbound-dropped": (
        "the primary's messages to other nodes are dropped",
        _fault_on_primary("partition", "others", one_way=True),
    ),
    "inbound-dropped": (
        "messages from other nodes to the primary are dropped",
        (FaultPlan("partition", _FAULT_START_S, _FAULT_DURATION_S, ("node:2", "node:3"),
                   ("node:1",), {"one_way": True}),),
    ),
    "lagging-replica": (
        "one replica is missing some writes, and the primary dies while the other one is cut off",
        (
            # Keep this link cut, because healing it would deliver buffered data even from a dead
            # node.
            FaultPlan("partition", _FAULT_START_S, _FAULT_DURATION_S, ("node:2",), ("node:1",)),
            FaultPlan("partition", _FAULT_START_S + 0.7, 3.0, ("node:3",), ("others",)),
            FaultPlan("kill", _FAULT_START_S + 0.8, _FAULT_DURATION_S, ("node:1",)),
        ),
    ),
    "all-killed": ("all nodes die", (FaultPlan("kill", _FAULT_START_S, 1.0, ("all",)),)),
}  # fmt: skip


def plan_for_scenario(fault: str) -> Plan:
    """Return a plan that injects one fault into a three-node shard."""
    description, faults = FAULT_SCENARIOS[fault]
    return Plan(
        name=fault,
        description=description,
        duration_s=_DURATION_S,
        primaries=1,
        replicas=2,
        options=DURABLE_SERVER_CONFIG,
        workloads=_WORKLOADS,
        faults=faults,
        guarantees=_GUARANTEES,
        like_redis=False,
    )


def random_plan(seed: int) -> Plan:
    """Return a random plan. Even seeds use one replica per primary, and therefore witnesses."""
    return evolve(
        plan_from_seed(seed),
        replicas=1 + seed % 2,
        options=DURABLE_SERVER_CONFIG,
        guarantees=_GUARANTEES,
        like_redis=False,
    )


def estimate_duration_s(names: Sequence[str], rounds: int, random_plan_count: int) -> float:
    """Estimate the duration in seconds on an idle machine."""
    own = [plan_for_scenario(name) for name in names if name != RANDOM_SCENARIO_NAME]
    random = [random_plan(0)] * random_plan_count if RANDOM_SCENARIO_NAME in names else []
    return estimate_comparison_s(own, [CLUSTRIO_SERVER_NAME], rounds) + estimate_comparison_s(
        random, [CLUSTRIO_SERVER_NAME], 1
    )


def run_scenarios(
    names: Sequence[str],
    rounds: int,
    random_plan_count: int,
    seed: int,
    directory: Path | None = None,
) -> Iterator[RunOutcome]:
    """Run the named faults in rounds, followed by the random plans."""
    own = [
        evolve(plan_for_scenario(name), seed=seed) for name in names if name != RANDOM_SCENARIO_NAME
    ]
    yield from compare(own, [CLUSTRIO_SERVER_NAME], rounds, directory, _run_without_test_presets)
    if RANDOM_SCENARIO_NAME in names:
        for number in range(seed, seed + random_plan_count):
            yield from compare(
                [random_plan(number)],
                [CLUSTRIO_SERVER_NAME],
                1,
                directory,
                _run_without_test_presets,
            )


def _run_without_test_presets(plan: Plan, server: str, logs: Path | None) -> History:
    """Run without test presets, since the guarantee must hold with default settings."""
    return run_plan(plan, logs=logs, presets=False)


@frozen
class ScenarioTotals:
    """The combined results of all runs of one fault."""

    name: str
    description: str
    runs: int
    acknowledged: int
    lost: int
    stale: int
    not_linearizable: int
    inconclusive_keys: int
    checked_keys: int
    #: Descriptions of the violations, each naming its run.
    violations: tuple[str, ...]

    @property
    def has_passed(self) -> bool:
        """Whether the guarantee held."""
        return (
            not self.violations
            and self.inconclusive_keys <= INCONCLUSIVE_SHARE_MAX * self.checked_keys
        )

    def cells(self) -> tuple[str, ...]:
        """Return the cells of this table row."""
        counts = (self.runs, self.acknowledged, self.lost, self.stale)
        return self.name, *(
            f"{n:,}" for n in (*counts, self.not_linearizable, self.inconclusive_keys)
        )


def totals_by_scenario(outcomes: Iterable[RunOutcome]) -> list[ScenarioTotals]:
    """Sum up the runs of each fault."""
    groups: dict[str, list[RunOutcome]] = {}
    for each in outcomes:
        groups.setdefault(
            each.plan if each.plan in FAULT_SCENARIOS else RANDOM_SCENARIO_NAME, []
        ).append(each)
    return [_total_scenario_runs(name, runs) for name, runs in groups.items()]


def _total_scenario_runs(name: str, runs: Sequence[RunOutcome]) -> ScenarioTotals:
    stats = [run.verdict.stats for run in runs if run.verdict is not None]
    return ScenarioTotals(
        name=name,
        description=FAULT_SCENARIOS[name][0]
        if name in FAULT_SCENARIOS
        else "randomly generated faults",
        runs=len(runs),
        acknowledged=sum(each.acknowledged_writes for each in stats),
        lost=sum(each.lost_writes for each in stats),
        stale=sum(each.stale_reads + each.dirty_reads for each in stats),
        not_linearizable=sum(each.not_linearizable_keys for each in stats),
        inconclusive_keys=sum(each.inconclusive_keys for each in stats),
        checked_keys=sum(each.checked_keys for each in stats),
        violations=tuple(filter(None, map(_describe_violation, runs))),
    )


def _describe_violation(run: RunOutcome) -> str:
    where = (
        run.plan if run.plan not in FAULT_SCENARIOS else f"{run.plan}, round {run.round_number + 1}"
    )
    if run.verdict is None:
        return f"{where} did not run: {run.error}"
    return f"{where}: {run.verdict.violations[0].text}" if run.verdict.violations else ""


def as_json(totals: Sequence[ScenarioTotals]) -> str:
    """Format the totals as JSON."""
    rows = [{**attrs.asdict(each), "has_passed": each.has_passed} for each in totals]
    return json.dumps(
        {"has_passed": all(each.has_passed for each in totals), "faults": rows}, indent=1
    )
