"""A node that answers at another node's address is not mistaken for it."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.inputs import LinkId
from clustrio.gossip.protocol.messages import Message

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process


class SenderIdentityChecker(Checker):
    """Checks that the sender of each message is the node that the link belongs to."""

    name: ClassVar[str] = "identity"

    def after_message(self, process: Process, link_id: LinkId, message: Message) -> None:
        link = process.core.state.links.get(link_id)
        header = message.header
        if link is None or link.node is None or header is None or link.node.in_handshake:
            return
        # A node drops its own messages, regardless of the link on which they arrive.
        if header.sender not in (link.node.node_id, process.node_id):
            names = map(self.world.name_of, (header.sender, link.node.node_id))
            self.fail(f"{process.name} takes {' for '.join(names)}")
