"""Generates random faults. The same seed and plan always produce the same faults.

No fault starts during the quiet periods at the start and end of a run. Targets are symbolic, such
as `random-primary`, and are resolved when the fault starts.
"""

import random
from collections.abc import Callable, Mapping
from typing import Final

from attrs import evolve

from .plan import (
    DEFAULT_WORKLOADS,
    FAULT_DEFAULTS,
    RANDOM_FAULT_KINDS,
    FaultPlan,
    Guarantees,
    Plan,
    RandomFaultPlan,
)

_PROCESS_FAULT_TARGETS: Final = (
    "random-primary",
    "random-primary",
    "random-replica",
    "minority",
    "majority",
    "all",
)


def _process_fault_generator(kind: str) -> Callable[[random.Random], FaultPlan]:
    return lambda rng: FaultPlan(kind, 0.0, targets=(rng.choice(_PROCESS_FAULT_TARGETS),))


def _random_partition(rng: random.Random) -> FaultPlan:
    form = rng.choice(("one", "one", "majority", "ring", "one-way"))
    if form == "ring":
        return FaultPlan("ring", 0.0)
    if form == "one":
        return FaultPlan("isolate", 0.0, targets=("random-primary",))
    targets = ("majority",) if form == "majority" else ("random-primary",)
    settings = {"one_way": form == "one-way"}
    return FaultPlan("partition", 0.0, targets=targets, peers=("others",), settings=settings)


def _random_slow_network(rng: random.Random) -> FaultPlan:
    settings: dict[str, float | str | bool] = {
        "latency_ms": float(rng.randrange(20, 300)),
        "jitter_ms": float(rng.randrange(0, 200)),
        "loss": round(rng.random() * 0.2, 2),
    }
    return FaultPlan("slow", 0.0, targets=("random-primary",), settings=settings)


def _random_migration(rng: random.Random, primaries: int) -> FaultPlan:
    source, target = rng.sample(range(primaries), 2) if primaries > 1 else (0, 0)
    return FaultPlan(
        "migrate",
        0.0,
        targets=(f"primary:{source + 1}",),
        peers=(f"primary:{target + 1}",),
        settings={"slots": float(rng.randrange(1, 30))},
    )


def _random_failover(rng: random.Random) -> FaultPlan:
    option = rng.choice(("", "", "FORCE"))
    return FaultPlan("failover", 0.0, targets=("random-replica",), settings={"option": option})


def generate_random_faults(
    random_plan: RandomFaultPlan, seed: int, duration_s: float, primaries: int
) -> list[FaultPlan]:
    """Choose faults at random."""
    rng = random.Random(f"faults {seed}")
    generators: Mapping[str, Callable[[random.Random], FaultPlan]] = {
        "kill": _process_fault_generator("kill"),
        "pause": _process_fault_generator("pause"),
        "partition": _random_partition,
        "slow": _random_slow_network,
        "migrate": lambda rng: _random_migration(rng, primaries),
        "failover": _random_failover,
    }
    faults = []
    at_s = random_plan.quiet_period_s
    while at_s < duration_s - random_plan.quiet_period_s:
        fault = generators[rng.choice(random_plan.kinds)](rng)
        for_s = round(random_plan.interval_s * (0.5 + rng.random()), 2)
        for_s = min(for_s, duration_s - at_s)
        settings = {**FAULT_DEFAULTS[fault.kind], **fault.settings}
        faults.append(evolve(fault, at_s=round(at_s, 2), for_s=for_s, settings=settings))
        at_s += random_plan.interval_s
    return faults


def expand_random_faults(plan: Plan) -> Plan:
    """Return the plan with its `random_faults` section expanded into concrete faults."""
    if plan.random_faults is None:
        return plan
    generated = generate_random_faults(
        plan.random_faults, plan.seed, plan.duration_s, plan.primaries
    )
    faults = tuple(sorted((*plan.faults, *generated), key=lambda fault: fault.at_s))
    return evolve(plan, faults=faults, random_faults=None)


def plan_from_seed(seed: int, duration_s: float = 30.0) -> Plan:
    """Generate a random plan."""
    rng = random.Random(f"plan {seed}")
    kinds = tuple(kind for kind in RANDOM_FAULT_KINDS if rng.random() < 0.6) or ("kill",)
    return Plan(
        name=f"seed-{seed}",
        description=f"generated from seed {seed}: {', '.join(kinds)}",
        duration_s=duration_s,
        primaries=rng.choice((3, 3, 3, 4)),
        node_timeout_ms=rng.choice((800, 1000, 2000)),
        seed=seed,
        # Enable the AOF, so that data survives when all nodes are killed at the same time.
        options={"appendonly": "yes"},
        workloads=DEFAULT_WORKLOADS,
        random_faults=RandomFaultPlan(kinds, interval_s=round(rng.uniform(2.0, 6.0), 1)),
        guarantees=Guarantees(converge_s=30.0),
    )
