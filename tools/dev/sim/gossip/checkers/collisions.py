"""If two primaries of a shard have the same epoch, the one with more data must win."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.events import EpochCollision, Event
from clustrio.gossip.model.outputs import Outputs

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process


class EpochCollisionChecker(Checker):
    """Checks the outcome of every epoch collision."""

    name: ClassVar[str] = "collisions"
    event_types: ClassVar[tuple[type, ...]] = (EpochCollision,)

    def on_event(self, process: Process, event: Event, outputs: Outputs) -> None:
        if not isinstance(event, EpochCollision) or not event.moves:
            return
        other = process.core.state.nodes[event.node_id]
        if (
            other.shard_id == process.myself.shard_id
            and other.replication_offset > process.replication_offset()
        ):
            self.fail(
                f"{process.name} at offset {process.replication_offset()} takes a newer epoch than "
                f"{self.world.name_of(event.node_id)} of its shard at {other.replication_offset}"
            )
