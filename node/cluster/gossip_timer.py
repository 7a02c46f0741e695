"""Decides when the gossip core ticks: every 100 ms, except while the cluster is quiet.

See `gossip/quiet.py` for what happens in the meantime.
"""

from collections.abc import Callable

from ...gossip.core import GossipCore
from ...gossip.model.config import TICK_MS
from ..data.timers import Timer, Timers
from ..replication.primary import ConnectedReplica
from ..replication.state import Replication
from .interfaces import ClusterRuntime, Planning


class GossipTimer:
    """Runs a node's ticks, and its heartbeats during a quiet period."""

    def __init__(
        self,
        timers: Timers,
        core: GossipCore,
        replication: Replication,
        runtime: ClusterRuntime,
        tick: Callable[[], None],
        needs_ticks: Callable[[], bool],
    ) -> None:
        """`needs_ticks` returns whether the node has work that the core can't see."""
        self._timers, self._clock, self._core = timers, timers.clock, core
        self._replication, self._runtime = replication, runtime
        self._tick, self._needs_ticks = tick, needs_ticks
        #: None without `cluster-join`.
        self.planning: Planning | None = None
        self._timer: Timer | None = None
        #: The online replicas when the current quiet period started.
        self._replicas_while_quiet: list[ConnectedReplica] = []

    def start(self) -> None:
        """Start ticking."""
        self._timer = self._timers.add("gossip", self._run, self._due_ms, is_essential=True)
        self._core.quiet.set_end_listener(self._timer.update)
        self._timer.update()

    def update(self) -> None:
        """Recompute when to tick. Call this when the planner has work."""
        if self._timer is not None:
            self._timer.update()

    def _due_ms(self) -> int:
        if not self._core.state.heartbeats.is_quiet:
            return self._timers.next_tick_ms(TICK_MS)
        due_at = self._core.quiet.due_at
        if self.planning is None or self.planning.next_tick_ms >= due_at:
            return due_at
        return min(due_at, self._timers.next_tick_ms(TICK_MS, self.planning.next_tick_ms))

    def _run(self) -> None:
        core, clock = self._core, self._clock
        if self.planning is not None and core.state.heartbeats.is_quiet:
            self.planning.tick()
        if core.state.heartbeats.is_quiet and not self._has_other_work():
            for link_id, frame in core.quiet.send_pings(clock.monotonic_ms):
                self._runtime.send_frame(link_id, frame)
            if core.state.heartbeats.is_quiet and clock.monotonic_ms < core.quiet.core_tick_at:
                clock.cluster_tick_deadline_ms = core.may_serve_until
                return
        else:
            core.quiet.end()
        self._tick()
        self._replicas_while_quiet = [each for each in self._replication.replicas if each.is_online]
        if self._has_other_work():
            core.quiet.end()
        else:
            core.quiet.try_start(core.turn_at(clock.monotonic_ms))
            clock.cluster_tick_deadline_ms = core.may_serve_until

    def _has_other_work(self) -> bool:
        return (
            # A new or syncing replica could soon be elected, so the lease depends on it.
            self._replication.replicas != self._replicas_while_quiet
            or self._needs_ticks()
            or (
                self.planning is not None and self.planning.next_tick_ms <= self._clock.monotonic_ms
            )
        )

    def receive_repeated_heartbeat(self, link_id: int, frame: bytes) -> bytes | None:
        """Process data from the bus without the core if possible. See `QuietPeriod.receive`."""
        core, clock = self._core, self._clock
        reply = core.quiet.receive(link_id, frame, clock.monotonic_ms)
        if reply == b"":  # A pong may have renewed the lease.
            clock.cluster_tick_deadline_ms = core.may_serve_until
        if reply is not None and self._timer and self._timer.due_ms != core.quiet.due_at:
            self._timer.update()
        return reply
