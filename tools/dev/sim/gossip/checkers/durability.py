"""Check that an epoch, vote or slot is on the sender's disk before it appears in a packet."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.model.state import bitmap_to_mask
from clustrio.gossip.protocol.messages import FailoverAuthAck

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process


class SaveBeforeSendChecker(Checker):
    """Checks every outgoing packet against the sender's disk."""

    name: ClassVar[str] = "durability"

    def on_outputs(self, process: Process, outputs: Outputs) -> None:
        """Check the packets, after any write of nodes.conf that the core requested."""
        if not outputs.packets_to_send:
            return
        durable = process.disk.synced_nodes_conf
        seen = None
        myself = durable.myself
        is_primary = process.myself.is_primary
        shown_slots: bytes | None = None
        for send in outputs.packets_to_send:
            header = send.message.header
            if header is None:
                continue
            if header.current_epoch > durable.current_epoch and header.current_epoch != seen:
                self.fail(
                    f"{process.name} sent current epoch {header.current_epoch} before saving it: "
                    f"the epoch on disk is {durable.current_epoch}"
                )
            seen = header.current_epoch
            if is_primary and header.config_epoch > myself.config_epoch:
                self.fail(
                    f"{process.name} claimed slots with config epoch {header.config_epoch} "
                    f"before saving it: the epoch on disk is {myself.config_epoch}"
                )
            if is_primary and header.slots is not shown_slots:
                shown_slots = header.slots
                if bitmap_to_mask(shown_slots) & ~bitmap_to_mask(myself.slots):
                    self.fail(f"{process.name} claims slots that it has not saved on disk")
            if isinstance(send.message, FailoverAuthAck):
                voted = durable.last_vote_epoch
                if voted < header.current_epoch:
                    self.fail(
                        f"{process.name} votes in epoch {header.current_epoch}; "
                        f"the last vote saved on disk is for epoch {voted}"
                    )
