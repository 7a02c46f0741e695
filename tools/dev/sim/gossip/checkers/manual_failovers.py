"""Check that a primary pauses its clients for only one replica at a time."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.events import Event, ManualFailoverEnded, ManualFailoverStarted
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.protocol.messages import MessageFlag, NodeId

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process
    from ..world import World


class ManualFailoverChecker(Checker):
    """Tracks the replica for which each primary has paused its clients."""

    name: ClassVar[str] = "manual"
    event_types: ClassVar[tuple[type, ...]] = (ManualFailoverStarted, ManualFailoverEnded)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.replica_by_paused_primary: dict[tuple[int, int], NodeId] = {}

    def on_event(self, process: Process, event: Event, outputs: Outputs) -> None:
        """Record the start or end of a manual failover."""
        boot_key = (process.index, process.boot_count)
        if isinstance(event, ManualFailoverEnded):
            self.replica_by_paused_primary.pop(boot_key, None)
        elif isinstance(event, ManualFailoverStarted) and process.myself.is_primary:
            other = self.replica_by_paused_primary.get(boot_key)
            if other is not None and other != event.replica:
                first, second = map(self.world.name_of, (other, event.replica))
                self.fail(f"{process.name} holds its clients for {first} and {second} at once")
            self.replica_by_paused_primary[boot_key] = event.replica

    def on_outputs(self, process: Process, outputs: Outputs) -> None:
        """Check that the PAUSED flag is only sent to the replica that requested the failover."""
        requester = self.replica_by_paused_primary.get((process.index, process.boot_count))
        if requester is None:
            return
        for send in outputs.packets_to_send:
            header = send.message.header
            if header is None or not header.message_flags & MessageFlag.PAUSED:
                continue
            pipe = process.pipes.get(send.link_id)
            if pipe is not None and pipe.target is not self.world.processes_by_id.get(requester):
                self.fail(f"{process.name} shows {pipe.target.name} that it holds its clients")
