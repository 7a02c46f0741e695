"""Check that each epoch has at most one election winner, and that config epochs end up unique."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.events import ElectionWon, Event
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.protocol.messages import NodeId

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process
    from ..world import World


class ElectionWinnerChecker(Checker):
    """Tracks the winner of each epoch."""

    name: ClassVar[str] = "winners"
    event_types: ClassVar[tuple[type, ...]] = (ElectionWon,)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.winner_by_epoch: dict[int, NodeId] = {}

    def on_event(self, process: Process, event: Event, outputs: Outputs) -> None:
        if not isinstance(event, ElectionWon):
            return
        other = self.winner_by_epoch.get(event.epoch)
        if other is not None:
            self.fail(f"{self.world.name_of(other)} and {process.name} won epoch {event.epoch}")
        self.winner_by_epoch[event.epoch] = process.node_id

    def not_converged_reason(self) -> str | None:
        """Describe two slot owners that share a config epoch, or return None."""
        seen: dict[int, str] = {}
        for process in self.world.live_processes():
            if process.myself.slot_mask:
                epoch = process.myself.config_epoch
                if epoch in seen:
                    return f"{seen[epoch]} and {process.name} share config epoch {epoch}"
                seen[epoch] = process.name
        return None
