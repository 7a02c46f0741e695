"""The CLUSTER subcommands that behave differently in a durable shard.

The gossip core knows nothing of shard records, so `Cluster.run_command` offers each request to this
module first. A request is either answered here, or passed on to the core, possibly after a change
to the shard.
"""

from collections.abc import Iterable
from typing import Final

from ...gossip.model.commands import (
    AddSlots,
    CommandResult,
    DelSlots,
    Done,
    Failover,
    FlushSlots,
    ForgetNode,
    Refused,
    Replicate,
    Request,
    Reset,
    SetSlotImporting,
    SetSlotMigrating,
    SetSlotNode,
)
from ...gossip.model.state import Node, slots_in
from ..dispatch.context import Log
from .members import ShardMembers
from .ports import ClusterPort
from .raft.membership_changes import AddShardSlots, ReleaseDisputedSlots, ShardChange
from .shard import Shard

_ATOMIC_MIGRATION_ONLY_MESSAGE: Final = (
    "This shard is durable, so its slots can only be migrated atomically: use CLUSTER "
    "MIGRATESLOTS, or 'clustrio cluster reshard'"
)


class OperatorRequests:
    """Applies an operator's commands to this node's durable shard."""

    def __init__(self, log: Log, shard: Shard, members: ShardMembers, cluster: ClusterPort) -> None:
        self._log = log
        self._shard = shard
        self._members = members
        self._cluster = cluster

    def maybe_handle_request(self, request: Request) -> CommandResult | None:
        """Return the answer to a request, or None if the gossip core should run it."""
        shard = self._shard
        config = shard.latest_shard_record
        if not shard.is_durable_mode_on:
            return None
        match request:
            case SetSlotMigrating() | SetSlotImporting() | SetSlotNode():
                return Refused(_ATOMIC_MIGRATION_ONLY_MESSAGE)
            case AddSlots(slots):
                return self._maybe_add_slots(_slot_mask(slots))
            case DelSlots(slots):
                return self._maybe_delete_slots(_slot_mask(slots))
            case FlushSlots() if config is not None and config.owned_and_handover_slots:
                return Refused(_ATOMIC_MIGRATION_ONLY_MESSAGE)
            case Replicate() | Reset() if self._may_have_acknowledged_writes():
                return Refused(
                    "This node is a member of a durable shard that has slots. Run CLUSTER FORGET "
                    "on its primary first, or use 'clustrio cluster del-node'"
                )
            case ForgetNode(node_id) if config is not None and node_id in config.members:
                if (reason := self._members.try_forget_member(node_id)) is not None:
                    return Refused(f"Can't forget this member: {reason}")
            case Failover(takeover=True) if not shard.is_primary and config is not None:
                self._log.warning(
                    "Durable shard: CLUSTER FAILOVER TAKEOVER makes this node the only member. "
                    "Acknowledged writes that only other nodes have are lost."
                )
                shard.driver.force_takeover(config.slots)
                shard.driver.start_new_data_history()
                return Done()
            case Failover(force=True) if shard.member is not None:
                shard.member.start_election(shard.read_monotonic_ms())
        return None

    def _maybe_add_slots(self, slots: int) -> CommandResult | None:
        """Handle CLUSTER ADDSLOTS."""
        state = self._cluster.core.view
        is_primary = self._shard.is_primary
        if is_primary and self._is_handover_to_forgotten_shard(slots):
            text = f"{slots.bit_count()} offered slots were taken back"
            return self._change_slots(AddShardSlots(slots), text)
        # The core would refuse too, but tools display this command's error.
        failing_owners = [each for each in state.slot_owners.values() if each.is_failing]
        refusal = self._check_not_owned_by(failing_owners, slots)
        if refusal is None and is_primary:
            self._members.add_slots_later(slots & ~state.assigned_slots)
        return refusal

    def _maybe_delete_slots(self, slots: int) -> CommandResult | None:
        """Handle CLUSTER DELSLOTS. A shard only gives up slots that another shard also owns."""
        shard = self._shard
        config = shard.latest_shard_record
        if config is None or not slots & config.owned_and_handover_slots:
            return self._check_not_owned_by(self._cluster.core.view.slot_owners.values(), slots)
        disputed_slots = config.slots & ~shard.served_slots
        if not shard.is_primary or slots & ~disputed_slots:
            return Refused(_ATOMIC_MIGRATION_ONLY_MESSAGE)
        text = f"{slots.bit_count()} slots were removed"
        return self._change_slots(ReleaseDisputedSlots(slots), text)

    def _change_slots(self, change: ShardChange, text: str) -> CommandResult:
        rejection_reason = self._members.apply_change(change, text)
        return Done() if rejection_reason is None else Refused(rejection_reason)

    def _check_not_owned_by(self, owners: Iterable[Node], slots: int) -> Refused | None:
        """Return a refusal if any of the slots is claimed by another node among `owners`.

        Tools reassign a lost primary's slots with DELSLOTS and ADDSLOTS. That is unsafe if its
        shard is durable, which the bus doesn't reveal, because the shard would keep the slots when
        it returns.
        """
        state = self._cluster.core.view
        taken = sum(each.slot_mask for each in owners if each is not state.myself)
        if foreign := slots & taken & ~state.unclaimed_slots:
            return Refused(
                f"Slot {next(iter(slots_in(foreign)))} is already busy, and its shard may be "
                "durable. If the shard is down, restart its nodes. If they are permanently lost, "
                "remove each one with CLUSTER FORGET ('clustrio cluster del-node'), and try again"
            )
        return None

    def _is_handover_to_forgotten_shard(self, slots: int) -> bool:
        """Return whether exactly these slots were offered to a shard that has no nodes left.

        Only an operator may take them back, because that shard may have acknowledged writes.
        """
        config = self._shard.latest_shard_record
        state = self._cluster.core.view
        handover = None if config is None else config.handover
        if handover is None or handover.slots != slots:
            return False
        return not any(
            node.shard_id == handover.target_shard_id or node.slot_mask & slots
            for node in state.other_nodes()
        )

    def leave_if_request_requires(self, request: Request) -> bool:
        """Leave the shard if an accepted request requires it. Return whether the node left."""
        if not (isinstance(request, Replicate | Reset) and self._shard.shard_id):
            return False
        # If the old shard still lists this node, it treats it as a member that lost its disk.
        self._shard.leave_and_stay_durable()
        return True

    def _may_have_acknowledged_writes(self) -> bool:
        """Return whether this node may have acknowledged writes to keys still in its shard."""
        config = self._shard.latest_shard_record
        if config is None or not self._shard.is_member:
            return False
        return (
            bool(config.owned_and_handover_slots)
            or self._shard.slots.migrations.is_any_migration_active
        )


def _slot_mask(slots: Iterable[int]) -> int:
    return sum(1 << slot for slot in set(slots))
