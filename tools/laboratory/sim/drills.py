"""One fault in a calm cluster, with a limit on how long it may be felt.

Amid random faults, nearly any delay has an excuse. A drill has none, so it finds the bugs that only
make things slow.
"""

from collections.abc import Callable, Mapping
from typing import Final

from .faults import Faults
from .process import Process
from .verdict import NotConverged, Violation
from .world import World

_POLL_MS: Final = 20
#: The next tick connects. If the old link closes late, a second attempt follows two ticks later.
_NOTICED_MS: Final = 350


def _within(world: World, limit_ms: int, trips: int, holds: Callable[[], bool], text: str) -> None:
    """Let time pass until something holds, allowing for a number of packets in a row."""
    limit_ms += trips * world.max_delay_ms
    began = world.queue.now
    while not holds():
        if world.queue.now - began > limit_ms:
            raise NotConverged("drill", f"{text} after {limit_ms} ms")
        world.run(_POLL_MS)


def _maybe_replaceable(world: World) -> Process | None:
    """The first primary, if it has the first replica and is to be replaced at once."""
    first, options = world.processes[0], world.options
    if options.mixed_count or first.config.prefers_restart or len(first.core.state.voters) < 3:
        return None
    return first


def crash(world: World, faults: Faults) -> None:
    """A primary dies, and its replica takes over without waiting for the timeout."""
    victim = _maybe_replaceable(world)
    if victim is None:
        return
    faults.note(f"kill {victim.name}")
    world.kill(victim)
    # A replica that ranks second may have to stand, if it is the only one that can.
    siblings_ms = 800 * (len(victim.core.state.replicas_of(victim.myself)) > 1)

    def is_replaced() -> bool:
        return any(process.myself.mask & victim.myself.mask for process in world.live())

    _within(world, _NOTICED_MS + siblings_ms, 10, is_replaced, f"{victim.name} is not replaced")
    world.revive(victim)


def restart(world: World, faults: Faults) -> None:
    """The last primary, which often has no replica, restarts, and is trusted again at once."""
    victim = world.processes[world.options.primary_count - 1]
    faults.note(f"restart {victim.name}")
    world.kill(victim)
    world.run(world.options.node_timeout_ms // 4)
    world.revive(victim)
    if 8 * world.max_delay_ms > world.options.node_timeout_ms:
        # It may be silent for the whole timeout.
        return
    if not victim.core.state.replicas_of(victim.myself):
        # It connects at its first tick, and asks for promises at the third one at the latest.
        _within(world, 220, 8, lambda: victim.core.state.is_ok, f"{victim.name} does not serve")

    def is_trusted() -> bool:
        return not any(p.core.state.nodes[victim.node_id].is_failing for p in world.live())

    _within(world, 200 + world.options.ping_interval_ms, 8, is_trusted, f"{victim.name} fails")


def reboot(world: World, faults: Faults) -> None:
    """A primary and its replica die. The primary is back first, and waits to compare their data."""
    primary, replica = world.processes[0], world.processes[world.options.primary_count]
    faults.note(f"restart {primary.name} {replica.name}")
    world.kill(primary)
    world.kill(replica)
    world.run(_POLL_MS)
    world.revive(primary)
    world.run(world.options.node_timeout_ms // 2)
    if primary.core.state.is_ok and primary.myself.is_primary:
        raise Violation("drill", f"{primary.name} serves, though {replica.name} may have more data")
    world.revive(replica)


def reject(world: World, faults: Faults) -> None:
    """A firewall rejects everything from and to a primary, which stops serving at once."""
    victim = _maybe_replaceable(world)
    if victim is None:
        return
    faults.note(f"reject {victim.name}")
    ways = [way for p in world.processes[1:] for way in ((victim, p), (p, victim))]
    admit = world.network.reject_all(ways, resets=True)
    _within(world, _NOTICED_MS, 2, lambda: not victim.core.state.is_ok, f"{victim.name} serves")
    admit()


DRILLS: Final[Mapping[str, Callable[[World, Faults], None]]] = {
    drill.__name__: drill for drill in (crash, restart, reboot, reject)
}
