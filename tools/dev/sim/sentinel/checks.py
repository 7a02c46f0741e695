"""Generate random fault histories from seeds, and check invariants in each of them."""

from collections import defaultdict
from collections.abc import Callable
from typing import Final

from attrs import define, field

from clustrio.tools.sentinel.core.messages import Event, SendCommand

from .world import PRIMARY_NAME, FakeServer, SentinelProcess, SentinelWorld, SimulatedProcess

_WARM_UP_MS: Final = 5_000
_FAULT_PHASE_MS: Final = 40_000
#: The deadline for convergence. It allows for two failover attempts and the demotion of a stray
#: primary.
_CONVERGENCE_TIMEOUT_MS: Final = 90_000
#: How long agreement must last to count as convergence.
_STABLE_AGREEMENT_MS: Final = 5_000
_SIMULATION_STEP_MS: Final = 1_000
_VOTER_CRASH_PROBABILITY: Final = 0.15
#: The probability that a server fails permanently at the end of a run.
_SERVER_LOSS_PROBABILITY: Final = 0.5


@define
class InvariantChecker:
    """Checks invariants on the sentinels' outputs, and collects violations in `violations`."""

    violations: list[str] = field(factory=list)
    leaders_by_epoch: dict[int, set[int]] = field(factory=lambda: defaultdict(set))
    promoted_ports_by_epoch: dict[int, set[int]] = field(factory=lambda: defaultdict(set))
    votes_by_sentinel_and_epoch: dict[tuple[int, str], set[str]] = field(
        factory=lambda: defaultdict(set)
    )
    config_epoch_by_sentinel: dict[int, int] = field(factory=lambda: defaultdict(int))

    def check_output(self, sentinel: SentinelProcess, output: Event | SendCommand) -> None:
        """Check the invariants for one output.

        Each epoch has at most one leader, one promotion and one vote per sentinel, and
        configuration epochs never decrease.
        """
        config_epoch = sentinel.core.state.primaries[PRIMARY_NAME].config_epoch
        is_later = config_epoch >= self.config_epoch_by_sentinel[sentinel.port]
        self._check_invariant(is_later, f"{sentinel.port} went back to an older configuration")
        self.config_epoch_by_sentinel[sentinel.port] = config_epoch
        if isinstance(output, Event):
            if output.name == "+vote-for-leader":
                leader, epoch = output.text.split()
                votes = self.votes_by_sentinel_and_epoch[sentinel.port, epoch]
                votes.add(leader)
                self._check_invariant(
                    len(votes) == 1, f"{sentinel.port} voted twice in epoch {epoch}"
                )
            return
        failover = sentinel.core.state.primaries[PRIMARY_NAME].failover
        if failover is None or output.args != ("SLAVEOF", "NO", "ONE"):
            return
        epoch_leaders = self.leaders_by_epoch[failover.epoch]
        promoted = self.promoted_ports_by_epoch[failover.epoch]
        epoch_leaders.add(sentinel.port)
        promoted.add(output.instance.address.port)
        self._check_invariant(len(epoch_leaders) == 1, f"epoch {failover.epoch} has two leaders")
        self._check_invariant(len(promoted) == 1, f"epoch {failover.epoch} has two promotions")

    def _check_invariant(self, condition: bool, problem: str) -> None:
        if not condition and problem not in self.violations:
            self.violations.append(problem)


def run_seed(seed: int, trace: Callable[[str], None] = lambda line: None) -> list[str]:
    """Run one random history and return its violations. `trace` receives each trace line."""
    sentinels = 3 + 2 * (seed % 4 == 0)
    world = SentinelWorld(seed, sentinels=sentinels, quorum=sentinels // 2 + 1)
    checker = InvariantChecker()
    world.output_watchers.append(checker.check_output)
    world.output_watchers.append(lambda sentinel, event: _maybe_crash_voter(world, sentinel, event))
    world.output_watchers.append(
        lambda sentinel, event: _trace_output(world, sentinel, event, trace)
    )
    world.run_until(_WARM_UP_MS)
    while world.now < _WARM_UP_MS + _FAULT_PHASE_MS:
        trace(f"{world.now:>6} {_inject_random_fault(world)}")
        world.run_until(world.now + world.rng.randrange(200, 6_000))
    _repair_all_faults(world)
    trace(f"{world.now:>6} everything is repaired")
    if world.rng.random() < _SERVER_LOSS_PROBABILITY:
        # Give the replicas time to reconnect to their primary.
        world.run_until(world.now + _SIMULATION_STEP_MS)
        trace(f"{world.now:>6} {_kill_server_permanently(world)}")
    if not run_until_converged(world):
        roles = {server.port: server.primary_port for server in world.servers}
        checker.violations.append(
            f"no agreement: {world.primary_ports_seen_by_sentinels()}, roles {roles}"
        )
    return checker.violations


def run_until_converged(world: SentinelWorld) -> bool:
    """Return whether all nodes reach a stable agreement in time.

    An agreement can break again, because commands that a fault delayed may still arrive.
    """
    started_at = world.now
    settled_from = started_at
    while world.now - settled_from < _STABLE_AGREEMENT_MS:
        if world.now - started_at >= _CONVERGENCE_TIMEOUT_MS:
            return False
        world.run_until(world.now + _SIMULATION_STEP_MS)
        if not world.has_converged():
            settled_from = world.now
    return True


def _trace_output(
    world: SentinelWorld,
    sentinel: SentinelProcess,
    output: Event | SendCommand,
    trace: Callable[[str], None],
) -> None:
    """Trace a sentinel's events and the role changes that it requests."""
    if isinstance(output, Event):
        trace(f"{world.now:>6} {sentinel.port} {output.name} {output.text}")
    elif output.args[0] == "SLAVEOF":
        to = output.instance.address
        trace(f"{world.now:>6} {sentinel.port} sends {' '.join(output.args)} to {to}")


def _maybe_crash_voter(
    world: SentinelWorld, sentinel: SentinelProcess, event: Event | SendCommand
) -> None:
    """Occasionally crash a sentinel right after it votes, and restart it immediately."""
    is_vote = isinstance(event, Event) and event.name == "+vote-for-leader"
    if is_vote and world.rng.random() < _VOTER_CRASH_PROBABILITY:

        def crash() -> None:
            if sentinel.is_up:
                world.crash(sentinel)
                world.call_later(world.rng.randrange(1, 50), restart)

        def restart() -> None:
            if not sentinel.is_up:
                sentinel.restart()

        world.call_later(world.rng.randrange(1, 10), crash)


def _inject_random_fault(world: SentinelWorld) -> str:
    """Inject a random fault or repair all faults, and return a description."""
    rng = world.rng
    node: SimulatedProcess = rng.choice([*world.servers, *world.sentinels])
    primaries = [each for each in world.servers if each.primary_port is None and each.is_up]
    match rng.randrange(8):
        case 0 | 1 if primaries:
            node = rng.choice(primaries)
            world.crash(node)
            return f"{node.port} crashes"
        case 2:
            if node.is_up:
                world.crash(node)
            return f"{node.port} crashes"
        case 3:
            world.isolate(node)
            return f"{node.port} is cut off"
        case 4:
            other = rng.choice([*world.servers, *world.sentinels])
            if other is not node:
                world.partition(node, other)
            return f"{node.port} and {other.port} are cut off from each other"
        case 5:
            world.freeze(node, world.now + rng.randrange(500, 5_000))
            return f"{node.port} is frozen until {node.frozen_until}"
        case 6:
            world.network.loss_percent = rng.choice((0, 5, 30))
            return f"{world.network.loss_percent}% of all packets are lost"
        case _:
            _repair_all_faults(world)
            return "everything is repaired"


def _kill_server_permanently(world: SentinelWorld) -> str:
    """Kill a server permanently, possibly with the sentinels frozen. Return a description."""
    rng = world.rng
    world.permanently_failed_server = rng.choice(world.servers)
    world.crash(world.permanently_failed_server)
    stopped_until = world.now + rng.choice((0, rng.randrange(_FAULT_PHASE_MS)))
    for sentinel in world.sentinels:
        world.freeze(sentinel, max(sentinel.frozen_until, stopped_until))
    return (
        f"{world.permanently_failed_server.port} is permanently lost, "
        f"all sentinels are frozen until {stopped_until}"
    )


def _repair_all_faults(world: SentinelWorld) -> None:
    world.network.heal_all()
    world.network.loss_percent = 0
    for node in (*world.servers, *world.sentinels):
        if not node.is_up and isinstance(node, FakeServer | SentinelProcess):
            node.restart()
