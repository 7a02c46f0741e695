"""Chooses the rare events at which a run forks, and the burst of faults that each fork gets.

Reaching a rare state takes much longer than testing it, so several copies of the whole simulation
continue from there. The run itself takes the same course with and without forks.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Final, NamedTuple

from clustrio.node.protocol_events import SyncStep

from .cluster import Cluster, Node
from .episodes import FaultEpisodeRunner
from .operators import OperatorStep
from .triggers import RISKY_MIGRATION_EVENT_NAMES

#: The events at which a run forks, by topic. The names are those of `triggers.event_name`.
FORK_EVENTS: Final[Mapping[str, Sequence[str]]] = {
    "handover": (*RISKY_MIGRATION_EVENT_NAMES, "member skipped", "durable: slots offered"),
    "open-slot": (*OperatorStep, "keys moved with MIGRATE"),
    "failover": ("manual failover: primary paused",),
    "election": (
        "node suspected",
        "votes requested",
        "vote granted",
        "election won",
        "durable: vote granted",
        "durable: election won",
    ),
    "sync": (SyncStep.FULL_SYNC_STARTED.value, "keys of a moved slot deleted"),
    "plan": ("plan: detach", "plan: follow"),
}
#: Each fork starts at one of these occurrences of its event.
_OCCURRENCES: Final = (1, 1, 1, 2, 2, 3, 4, 6)
_LINK_FAULTS: Final = (
    "hold-bus", "hold-bus", "hold-data", "hold-data", "reset", "pair-partition", "isolate",
    "isolate-two",
)  # fmt: skip
_NODE_FAULTS: Final = (
    "restart", "restart", "kill", "kill", "power", "failover", "failover", "sigterm", "pause",
    "suspend",
)  # fmt: skip


class ForkOptions(NamedTuple):
    """Which forks a run makes."""

    per_event: int = 0
    topics: Sequence[str] = tuple(FORK_EVENTS)
    #: The name of the only fork to run, in a replay.
    only: str | None = None


class Fork(NamedTuple):
    """One fork, and the two nodes that its event involves."""

    name: str
    event: str
    node: Node
    peer: Node | None


class Forks:
    """Calls `run_fork` for each fork, as soon as the node with the event has ended its step."""

    def __init__(
        self,
        cluster: Cluster,
        episodes: FaultEpisodeRunner,
        options: ForkOptions,
        run_fork: Callable[[Fork], None],
    ) -> None:
        self._cluster = cluster
        self._episodes = episodes
        self._run_fork = run_fork
        self._counts: Counter[str] = Counter()
        #: The names of the forks, by event and occurrence.
        self._planned: dict[tuple[str, int], list[str]] = {}
        for event in (event for topic in options.topics for event in FORK_EVENTS[topic]):
            prefix = event.replace(":", "").replace(" ", "-").lower() + "."
            names = [f"{prefix}{number}" for number in range(options.per_event)]
            if options.only is not None:
                names = [options.only] * options.only.startswith(prefix)
            for name in names:
                occurrence = Random(f"{cluster.seed} {name}").choice(_OCCURRENCES)
                self._planned.setdefault((event, occurrence), []).append(name)
        episodes.triggers.observers.append(self._on_event)

    def _on_event(self, event: str, node: Node, peer: Node | None) -> None:
        self._counts[event] += 1
        for name in self._planned.get((event, self._counts[event]), ()):
            self._cluster.call_at(self._cluster.now, self._start, Fork(name, event, node, peer))

    def _start(self, fork: Fork) -> None:
        if self._planned and self._episodes.can_be_abandoned:
            self._run_fork(fork)

    def inject_burst(self, fork: Fork, rng: Random) -> None:
        """In a fork, inject up to two faults into links, and then up to two into nodes."""
        cluster = self._cluster
        faults = self._episodes.faults
        self._planned.clear()
        faults.rng.seed(rng.random())
        self._episodes.abandon()
        peer = fork.peer or rng.choice(faults.other_nodes(fork.node))
        ends = [fork.node.primary or fork.node, peer.primary or peer]
        involved = [fork.node, peer, *ends, *ends[0].replicas, *ends[1].replicas]
        link_count, node_count = rng.choice([(2, 2), (2, 2), (2, 1), (1, 2), (1, 1), (0, 2)])
        for kinds in [_LINK_FAULTS] * link_count + [_NODE_FAULTS] * node_count:
            victim = rng.choice(involved)
            others = [each for each in involved if each is not victim] + 2 * victim.replicas
            if rng.random() < 0.2:
                others = faults.other_nodes(victim)
            faults.inject(rng.choice(kinds), victim, rng.choice(others))
            if rng.random() < 0.3:
                self._run_until_next_step(fork, rng.randint(1, 3))
            else:
                cluster.run(cluster.latency_s * rng.choice([0, 0, 2, 8]))

    def _run_until_next_step(self, fork: Fork, count: int) -> None:
        """Run until more events of the fork's topic have happened, but for at most a second."""
        events = next(each for each in FORK_EVENTS.values() if fork.event in each)
        goal = sum(self._counts[each] for each in events) + count
        self._cluster.run(1, lambda: sum(self._counts[each] for each in events) >= goal)
