"""Drills inject a single fault into a healthy cluster and limit the recovery time.

During random faults, almost any delay can be legitimate. A drill has no such noise, so it finds
bugs that only slow down recovery.
"""

from collections.abc import Callable, Mapping
from typing import Final

from ..common.verdict import NotConverged, Violation
from .faults import FaultInjector
from .process import Process
from .world import World

_POLL_MS: Final = 20
#: The next tick reconnects. If the old link closes late, a retry follows two ticks later.
_REFUSAL_DETECTION_MS: Final = 350


def _run_until_or_fail(
    world: World, limit_ms: int, network_delays: int, condition: Callable[[], bool], text: str
) -> None:
    """Run until `condition()` is true, within `limit_ms` plus `network_delays` network delays."""
    limit_ms += network_delays * world.max_packet_delay_ms
    started_at = world.queue.now
    while not condition():
        if world.queue.now - started_at > limit_ms:
            raise NotConverged("drill", f"{text} after {limit_ms} ms")
        world.run(_POLL_MS)


def _early_failover_victim(world: World) -> Process | None:
    """Return the first primary if it's eligible for an early failover, otherwise None."""
    first = world.processes[0]
    options = world.options
    if (
        options.redis_like_count
        or first.config.prefers_restart_to_failover
        or len(first.core.state.voters) < 3
    ):
        return None
    return first


def crash(world: World, faults: FaultInjector) -> None:
    """Kill a primary, and check that a replica takes over before the node timeout."""
    victim = _early_failover_victim(world)
    if victim is None:
        return
    faults.log_fault(f"kill {victim.name}")
    world.kill(victim)
    # The second-ranked replica may have to run for election if no other is eligible.
    siblings_ms = 800 * (len(victim.core.state.replicas_of(victim.myself)) > 1)

    def is_replaced() -> bool:
        return any(
            process.myself.slot_mask & victim.myself.slot_mask for process in world.live_processes()
        )

    _run_until_or_fail(
        world,
        _REFUSAL_DETECTION_MS + siblings_ms,
        10,
        is_replaced,
        f"{victim.name} is not replaced",
    )
    world.start_if_down(victim)


def restart(world: World, faults: FaultInjector) -> None:
    """Restart the last primary, which often has no replica, and check that it rejoins quickly."""
    victim = world.processes[world.options.primary_count - 1]
    faults.log_fault(f"restart {victim.name}")
    world.kill(victim)
    world.run(world.options.node_timeout_ms // 4)
    world.start_if_down(victim)
    if 8 * world.max_packet_delay_ms > world.options.node_timeout_ms:
        # On a network this slow, the node may be unresponsive for the entire timeout.
        return
    if not victim.core.state.replicas_of(victim.myself):
        # The node connects on its first tick and requests promises by the third.
        _run_until_or_fail(
            world, 220, 8, lambda: victim.core.state.is_ok, f"{victim.name} does not serve"
        )

    def is_trusted() -> bool:
        return not any(
            p.core.state.nodes[victim.node_id].is_failing for p in world.live_processes()
        )

    _run_until_or_fail(
        world, 200 + world.options.ping_interval_ms, 8, is_trusted, f"{victim.name} fails"
    )


def reboot(world: World, faults: FaultInjector) -> None:
    """Kill a primary and its replica, and check that the restarted primary waits for
    the replica.
    """
    primary = world.processes[0]
    replica = world.processes[world.options.primary_count]
    faults.log_fault(f"restart {primary.name} {replica.name}")
    world.kill(primary)
    world.kill(replica)
    world.run(_POLL_MS)
    world.start_if_down(primary)
    world.run(world.options.node_timeout_ms // 2)
    if primary.core.state.is_ok and primary.myself.is_primary:
        raise Violation("drill", f"{primary.name} serves, though {replica.name} may have more data")
    world.start_if_down(replica)


def reject(world: World, faults: FaultInjector) -> None:
    """Put a primary behind a rejecting firewall, and check that it stops serving immediately."""
    victim = _early_failover_victim(world)
    if victim is None:
        return
    faults.log_fault(f"reject {victim.name}")
    directed_links = [link for p in world.processes[1:] for link in ((victim, p), (p, victim))]
    admit = world.network.reject_connections(directed_links, resets=True)
    _run_until_or_fail(
        world,
        _REFUSAL_DETECTION_MS,
        2,
        lambda: not victim.core.state.is_ok,
        f"{victim.name} serves",
    )
    admit()


DRILLS: Final[Mapping[str, Callable[[World, FaultInjector], None]]] = {
    drill.__name__: drill for drill in (crash, restart, reboot, reject)
}
