"""A delayed packet must not override a newer packet from the same node."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.inputs import LinkId
from clustrio.gossip.protocol.messages import Heartbeat, Message, NodeId

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process
    from ..world import World


class LatePacketChecker(Checker):
    """Tracks the highest current epoch that each receiver has seen from each sender."""

    name: ClassVar[str] = "late"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        #: The epoch of each sender, keyed by (receiver, boot).
        self.highest_epochs_seen: dict[tuple[int, int], dict[NodeId, int]] = {}
        #: The receiver's view of the sender's primary and slots before a delayed packet.
        self.sender_role_before_packet: tuple[NodeId | None, int] | None = None

    def before_message(self, process: Process, link_id: LinkId, message: Message) -> None:
        """Save the sender's role and slots if the packet is outdated."""
        self.sender_role_before_packet = None
        header = message.header
        if header is None or not isinstance(message, Heartbeat):
            return
        seen = self.highest_epochs_seen.get((process.index, process.boot_count))
        if seen is None or header.current_epoch >= seen.get(header.sender, 0):
            return
        node = process.core.state.find_member(header.sender)
        if node is not None and link_id in process.core.state.links:
            self.sender_role_before_packet = (node.replica_of, node.slot_mask)

    def after_message(self, process: Process, link_id: LinkId, message: Message) -> None:
        """Check that an outdated packet didn't change the sender's role or slots."""
        header = message.header
        if header is None or not isinstance(message, Heartbeat):
            return
        if self.sender_role_before_packet is None:
            # If the packet caused the link to be closed (for example, because it came from an
            # unexpected node), it may not have been processed.
            if link_id in process.core.state.links:
                seen = self.highest_epochs_seen.setdefault((process.index, process.boot_count), {})
                if header.current_epoch > seen.get(header.sender, 0):
                    seen[header.sender] = header.current_epoch
            return
        node = process.core.state.find_member(header.sender)
        if node is not None and (node.replica_of, node.slot_mask) != self.sender_role_before_packet:
            sender = self.world.name_of(header.sender)
            self.fail(
                f"{process.name} changed the role of {sender} by a packet of epoch "
                f"{header.current_epoch}, after one of {node.highest_reported_current_epoch}"
            )
