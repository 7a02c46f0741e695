"""Only a refused connection causes suspicion before the timeout, and only to replace a primary."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.config import Level
from clustrio.gossip.model.events import (
    Event,
    HealthChanged,
    NodeSuspected,
    NodeUnreachable,
    VotesAsked,
)
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.model.reasons import UnhealthyReason
from clustrio.gossip.protocol.messages import NodeId

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process
    from ..world import World


class EarlySuspicionChecker(Checker):
    """Checks early suspicions against the network history and the settings of all nodes."""

    name: ClassVar[str] = "early"
    event_types: ClassVar[tuple[type, ...]] = (
        NodeUnreachable,
        NodeSuspected,
        HealthChanged,
        VotesAsked,
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        #: Nodes that have timed out on at least one other node.
        self.nodes_suspected_after_timeout: set[NodeId] = set()

    def on_event(self, process: Process, event: Event, outputs: Outputs) -> None:
        """Check a suspicion or its consequences."""
        state = process.core.state
        match event:
            case NodeUnreachable(node_id):
                self.check_refused_connection(process, self.world.processes_by_id[node_id])
            case NodeSuspected(node_id) if NodeUnreachable(node_id) not in outputs.events:
                self.nodes_suspected_after_timeout.add(node_id)
            case HealthChanged(reason=UnhealthyReason.FAILED_SLOTS):
                if not self.nodes_suspected_after_timeout & state.slot_owners.keys():
                    self.fail(f"{process.name} stops serving before the timeout of any primary")
            case HealthChanged(reason=UnhealthyReason.MINORITY):
                is_early = any(isinstance(other, NodeUnreachable) for other in outputs.events)
                if is_early and not state.replicas_of(state.myself):
                    self.fail(f"{process.name} stops serving early, though none could replace it")
            case VotesAsked() if state.manual_failover is None and not process.is_synced:
                primary = state.primary_of(state.myself)
                if (
                    primary
                    and not primary.requests_replacement
                    and primary.node_id not in self.nodes_suspected_after_timeout
                ):
                    self.fail(f"{process.name} stands early, without the data of its primary")
            case _:
                pass

    def check_refused_connection(self, process: Process, subject: Process) -> None:
        """Check that a connection was refused, no link is open, and the settings allow this."""
        state = process.core.state
        description = f"{process.name} suspects {subject.name} early"
        if (
            process.index,
            state.nodes[subject.node_id].ip,
        ) not in self.world.network.refused_connections:
            self.fail(f"{description}, without having been refused")
        for link_id, pipe in process.pipes.items():
            link = state.links.get(link_id)
            if pipe.target is subject and link is not None and link.data_received_at is not None:
                self.fail(f"{description}, though they are connected")
        if subject.config.prefers_restart_to_failover and state.reaches_majority:
            self.fail(f"{description}, though it has asked to be waited for")
        for other in self.world.processes:
            is_fast = other.config.level is Level.FAST_FAILOVER
            if not is_fast and not state.nodes[other.node_id].is_failing:
                self.fail(f"{description}, though {other.name} does not know that rule")
