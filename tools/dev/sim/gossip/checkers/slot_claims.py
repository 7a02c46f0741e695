"""Check that a node's view of a slot's owner was true at some time.

An owner's epoch and slots must be updated together. If a view paired an epoch with a slot that the
owner released before reaching that epoch, the node would reject the slot's real owner forever, and
its UPDATE messages would spread the error. Views may be stale, but never false.
"""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.inputs import LinkId
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.model.state import Node, bitmap_to_mask, slots_in
from clustrio.gossip.protocol.messages import Message, NodeId, Update

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process
    from ..world import World


class SlotClaimChecker(Checker):
    """Tracks the slots that each node has claimed in each epoch."""

    name: ClassVar[str] = "truth"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.slots_by_owner_and_epoch: dict[tuple[NodeId, int], int] = {}
        self.latest_claims: dict[int, tuple[int, int]] = {}
        #: The last verified view of each owner. A large cluster would recheck it a million times.
        self.last_verified_view_by_owner: dict[NodeId, tuple[int, int]] = {}

    def on_world_built(self) -> None:
        """Record the claims in the initial nodes.conf files."""
        for process in self.world.processes:
            stored = process.disk.synced_nodes_conf.myself
            self.slots_by_owner_and_epoch[stored.node_id, stored.config_epoch] = bitmap_to_mask(
                stored.slots
            )

    def record_claims(self, process: Process) -> None:
        """Record the slots that the process currently claims."""
        myself = process.myself
        pair = (myself.config_epoch, myself.slot_mask)
        if self.latest_claims.get(process.index) != pair:
            self.latest_claims[process.index] = pair
            key = (process.node_id, myself.config_epoch)
            self.slots_by_owner_and_epoch[key] = (
                self.slots_by_owner_and_epoch.get(key, 0) | myself.slot_mask
            )

    def after_message(self, process: Process, link_id: LinkId, message: Message) -> None:
        """Record the receiver's claims, and check its view of the sender."""
        self.record_claims(process)
        header = message.header
        if header is not None:
            node = process.core.state.slot_owners.get(header.sender)
            if node is not None:
                self.check_view_of_owner(process, node)

    def on_tick(self, process: Process) -> None:
        """Record the process's claims. Operator commands also trigger this hook."""
        self.record_claims(process)

    def on_outputs(self, process: Process, outputs: Outputs) -> None:
        """Check the entire view if it has changed, and any outgoing UPDATE messages."""
        if outputs.state_to_save is not None:
            self.record_claims(process)
            for node in process.core.state.slot_owners.values():
                self.check_view_of_owner(process, node)
        for send in outputs.packets_to_send:
            message = send.message
            if isinstance(message, Update):
                self.check_was_claimed(
                    f"{process.name} sends an UPDATE",
                    message.node_id,
                    message.config_epoch,
                    bitmap_to_mask(message.slots),
                )

    def check_view_of_owner(self, process: Process, node: Node) -> None:
        """Check the process's view of a slot owner."""
        if node is process.myself:
            return
        mask = node.slot_mask
        not_claimed = process.core.state.unclaimed_slots
        if not_claimed:
            mask &= ~not_claimed
        pair = (node.config_epoch, mask)
        if self.last_verified_view_by_owner.get(node.node_id) != pair:
            self.check_was_claimed(
                f"{process.name} believes", node.node_id, node.config_epoch, mask
            )
            self.last_verified_view_by_owner[node.node_id] = pair

    def check_was_claimed(self, description: str, owner: NodeId, epoch: int, mask: int) -> None:
        """Check that the owner has claimed these slots in this epoch."""
        never_claimed = (
            mask
            & ~self.slots_by_owner_and_epoch.get((owner, epoch), 0)
            & ~self.world.manually_assigned_slots.get(owner, 0)
        )
        if never_claimed:
            slots = list(slots_in(never_claimed))
            self.fail(
                f"{description} that {self.world.name_of(owner)} owns {len(slots)} slots from "
                f"{slots[0]} with epoch {epoch}, which it never did"
            )
