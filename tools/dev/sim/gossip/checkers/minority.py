"""Check that a primary in a minority soon refuses writes, and does not resume too early.

It may resume early only if no other node is elected in its place, now or during the usual wait.
"""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.events import ElectionWon, Event, HealthChanged, VotesAsked
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.protocol.messages import NodeId

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process
    from ..world import World
    from ..writes import AcknowledgedWrite


class MinorityPrimaryChecker(Checker):
    """Tracks when each node actually entered a minority, and when it last detected one."""

    name: ClassVar[str] = "minority"
    event_types: ClassVar[tuple[type, ...]] = (HealthChanged, VotesAsked, ElectionWon)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.in_minority_since: dict[int, int] = {}
        self.last_voters_by_node: dict[int, tuple[NodeId, ...]] = {}
        self.minority_detected_at: dict[tuple[int, int], int] = {}
        #: For nodes that have resumed serving, when the full rejoin delay would end.
        self.rejoin_delay_ends_at: dict[tuple[int, int], int] = {}
        #: (node, epoch) for each election requested by an operator.
        self.manual_elections: set[tuple[int, int]] = set()
        #: (epoch, slots) for each of the other elections that was won.
        self.won_automatic_elections: list[tuple[int, int]] = []

    def on_tick(self, process: Process) -> None:
        """Record whether the node is in a minority."""
        state = process.core.state
        if not state.is_ok and not state.reaches_majority:
            self.minority_detected_at[process.index, process.boot_count] = self.now
        if not state.myself.slot_mask or self.world.reaches_quorum(process):
            self.in_minority_since.pop(process.index, None)
            return
        voters = tuple(state.voters)
        if self.last_voters_by_node.get(process.index) != voters:
            # The voters have changed, so the node may have been in a majority in between.
            self.last_voters_by_node[process.index] = voters
            self.in_minority_since[process.index] = self.now
        self.in_minority_since.setdefault(process.index, self.now)

    def on_event(self, process: Process, event: Event, outputs: Outputs) -> None:
        """Record that a node resumed serving or that a replica was elected."""
        if isinstance(event, VotesAsked):
            if process.core.state.manual_failover is not None:
                self.manual_elections.add((process.index, event.epoch))
        elif isinstance(event, ElectionWon):
            if (process.index, event.epoch) not in self.manual_elections:
                self.won_automatic_elections.append((event.epoch, process.myself.slot_mask))
                for other in self.world.processes:
                    if other.is_up and other is not process:
                        self.check_early_rejoin(other)
        elif isinstance(event, HealthChanged) and event.is_ok and process.myself.is_primary:
            key = process.index, process.boot_count
            if key in self.minority_detected_at:
                # The node's clock may run up to 1% faster or slower than simulated time.
                delay_ms = min(max(process.config.node_timeout_ms, 500), 5_000) * 98 // 100
                self.rejoin_delay_ends_at[key] = self.minority_detected_at[key] + delay_ms
                self.check_early_rejoin(process)

    def check_early_rejoin(self, process: Process) -> None:
        """Check that a node that skipped the rejoin delay hasn't been replaced."""
        until = self.rejoin_delay_ends_at.get((process.index, process.boot_count), 0)
        myself = process.myself
        if self.now >= until or not process.core.state.is_ok:
            return
        for epoch, mask in self.won_automatic_elections:
            if mask & myself.slot_mask and epoch > myself.config_epoch:
                early_ms = until - self.now
                self.fail(f"{process.name} serves {early_ms} ms too early: epoch {epoch} was won")

    def on_write(self, write: AcknowledgedWrite) -> None:
        """Check that the node that acknowledged the write hasn't been cut off for too long."""
        process = self.world.processes[write.node_index]
        since = self.in_minority_since.get(write.node_index)
        if since is None or self.world.reaches_quorum(process):
            # The node may have regained a majority since the last tick.
            return
        since = max(since, process.up_since)
        timeout_ms = process.config.node_timeout_ms
        slow_ms = max(self.world.network.extra_delay_ms.values(), default=0)
        limit_ms = timeout_ms * 3 // 2 + 500 + 2 * (self.world.max_packet_delay_ms + slow_ms)
        if self.now - since > limit_ms:
            self.fail(f"{process.name} serves writes {self.now - since} ms after it was cut off")
