"""No order of clean stops and restarts loses an acknowledged write.

Unlike in the random runs, no loss is permitted here. In an order such as `apAP`, P is the first
primary, and A and B are its replicas. A lowercase letter stops a node, and a capital starts it.

Schedules that begin with the same steps share them, because the simulation forks at each choice.
"""

import pickle
from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby, permutations, product
from operator import itemgetter
from typing import Any

import pytest

from clustrio.node.platforms.forking import call_in_child
from clustrio.tools.dev.sim.cluster.history import Workload

from .conftest import SimulatedClusterFactory

#: The time between two steps. The long gap outlasts the waits of ten node timeouts, but no node
#: stays away for `cluster-replace-after`.
GAPS_S = {"0": 0.0, "s": 0.3, "L": 12.0}
PERSISTENCE = {"aof": {}, "snapshots": {"appendonly": "no", "save": "3600 1"}}


def orders(names: str) -> Iterator[str]:
    """Yield the orders in which each node stops once and returns. Replicas are interchangeable."""
    for steps in permutations(names + names.upper()):
        stops_first = all(steps.index(name) < steps.index(name.upper()) for name in names)
        if stops_first and ("b" not in names or steps.index("a") < steps.index("b")):
            yield "".join(steps)


#: Orders with their gaps. To see the log of one that fails, add it here by itself.
SCHEDULES = {
    "outdated-replica-first": [("apAP", "sLL")],
    "outdated-primary-first": [("paPA", "ssL")],
    "two-nodes": [*product(orders("pa"), ["000", *map("".join, product("sL", repeat=3))])],
    "three-nodes-short": [*product(orders("pab"), ["00000", "sssss"])],
    "three-nodes-long": [*product(orders("pab"), ["LLLLL"])],
}


def explore(
    schedules: list[list[str]], play: Callable[[str], None], check: Callable[[], str]
) -> list[str]:
    """Play each list of steps, and return the problems that `check` reports at their ends."""
    if not schedules[0]:
        return [f": {problem}"] if (problem := check()) else []

    def follow(step: str, rests: list[list[str]]) -> list[str]:
        play(step)
        return [f"{step} {problem}" for problem in explore(rests, play, check)]

    found: list[str] = []
    for step, group in groupby(sorted(schedules), itemgetter(0)):
        branch = partial(follow, step, [steps[1:] for steps in group])
        if len(schedules) == 1:
            return branch()
        pickled, status = call_in_child(lambda: pickle.dumps(branch()))  # noqa: B023
        found += pickle.loads(pickled) if pickled else [f"{step}: died with status {status}"]
    return found


@pytest.mark.timeout(3600)
@pytest.mark.ci_cases("outdated-replica-first-join-aof", "outdated-primary-first-*-aof")
@pytest.mark.parametrize("persistence", PERSISTENCE)
@pytest.mark.parametrize("mode", ["classic", "handover", "join"])
@pytest.mark.parametrize("name", SCHEDULES)
def test_clean_restarts_lose_no_write(
    simulate: SimulatedClusterFactory, name: str, mode: str, persistence: str
) -> None:
    replica_count = len(SCHEDULES[name][0][0]) // 2 - 1
    options: dict[str, Any] = {"cluster_node_timeout": 1000, **PERSISTENCE[persistence]}
    if mode == "join":
        cluster = simulate(replicas=replica_count, **options)
    else:
        options["shutdown_on_sigterm"] = "failover" if mode == "handover" else "default"
        cluster = simulate.classic(replica_count, 0, 0, cluster_migration_barrier=9, **options)
    primary = cluster.owner_of_key("{b}")
    nodes = dict(zip("pab", [primary, *primary.replicas], strict=False))
    workload = Workload(cluster, ["{b}1", "{b}2"], per_second=10)
    cluster.run(1)
    assert workload.acknowledged_writes

    def play(step: str) -> None:
        gap = step[0]
        action = step[1]
        node = nodes[action.lower()]
        cluster.run(GAPS_S[gap])
        if action.islower():
            node.terminate()
        else:
            assert cluster.run(15, lambda: not node.is_up), f"{node} didn't stop"
            node.start()

    def check() -> str:
        if not cluster.run_until_healthy(60):
            return cluster.unsettled_reason()
        if cluster.uncaught_exceptions:
            return f"crashed: {cluster.uncaught_exceptions}"
        lost = workload.lost_writes()
        return f"{len(lost)} writes were lost, starting with {lost[0]}" if lost else ""

    schedules = [
        [gap + action for gap, action in zip("0" + gaps, order, strict=True)]
        for order, gaps in SCHEDULES[name]
    ]
    problems = explore(schedules, play, check)
    assert not problems, "\n".join(problems)
