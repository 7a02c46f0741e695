"""Manages the members and the witness of a durable shard. Runs on the shard's primary.

A replica becomes a member as soon as it is in sync. A two-member shard uses a node from another
shard as its witness, preferably on a different host. Members are only removed by an operator or the
planner, never for being down.
"""

from typing import Final

from ...gossip.model.commands import (
    AddSlots,
    BecomeShardPrimary,
    CommandResult,
    DelSlots,
    Done,
    Failover,
    FlushSlots,
    FollowShardPrimary,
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
from ...gossip.protocol.messages import NodeFlag, NodeId
from ...slots.shape import DurableMembership, Location, placement_penalty
from ..dispatch.context import NodeContext
from ..persistence.status import AofState, Persistence
from .ports import ClusterPort
from .raft.membership_changes import (
    DISMISS_WITNESS_FIRST_ERROR,
    MEMBER_STILL_REACHABLE_ERROR,
    AddMember,
    AddShardSlots,
    ReleaseDisputedSlots,
    RemoveMember,
    SetWitness,
    ShardChange,
)
from .raft.records import ShardConfig
from .raft.state import MemberState
from .raft.wire import WitnessWanted
from .shard import Shard

#: The maximum number of nodes asked concurrently to become the witness.
_MAX_WITNESS_REQUESTS: Final = 16
_WITNESS_REQUEST_INTERVAL_TICKS: Final = 5
#: How long to delay appointing a new witness, so that an operator can retry CLUSTER FORGET.
_WITNESS_DELAY_AFTER_FORGET_TICKS: Final = 300
#: Planner requests expire after a few node timeouts. This is the minimum timeout used for that.
_PLANNER_REQUEST_MIN_TIMEOUT_MS: Final = 2_000
_ATOMIC_MIGRATION_ONLY_MESSAGE: Final = (
    "This shard is durable, so its slots can only be migrated atomically: use CLUSTER "
    "MIGRATESLOTS, or 'clustrio cluster reshard'"
)


class ShardMembers:
    """Manages the membership of this node's shard."""

    def __init__(
        self, context: NodeContext, persistence: Persistence, shard: Shard, cluster: ClusterPort
    ) -> None:
        self._config = context.config
        self._log = context.log
        self._persistence = persistence
        self._shard = shard
        self._cluster = cluster
        self._tick_count = 0
        self._no_witness_until_tick = 0
        self._next_witness_request_tick = 0
        #: Slots that an operator has assigned to this primary but that aren't in a shard record
        #: yet.
        self._pending_added_slots = 0
        #: The nodes that the planner wants removed, and its preferred witness, each with the time
        #: of the request. The planner repeats any request that still applies after a failover.
        self._planner_removal_requests: dict[NodeId, int] = {}
        self._planner_witness_requests: dict[NodeId, int] = {}
        #: The reason why the latest planner request was rejected.
        self.last_planner_rejection_reason = ""
        context.config.on_change("cluster-durable", self._on_durable_config_change)

    def _on_durable_config_change(self) -> str | None:
        """Apply CONFIG SET cluster-durable. Return an error message, or None on success."""
        shard = self._shard
        if (
            self._config.cluster_durable != shard.is_durable_mode_on
            and shard.slots.migrations.is_any_migration_active
        ):
            return (
                "slots are being migrated; wait for the migration to finish, or use CLUSTER "
                "CANCELSLOTMIGRATIONS"
            )
        if self._config.cluster_durable == shard.is_durable_mode_on or shard.is_primary:
            # A primary leaves durable mode only after removing all other members; see `on_tick()`.
            return None
        if self._config.cluster_durable:
            if self._persistence.aof_state is not AofState.ON:
                return "it needs appendonly yes"
            shard.enable_durable_mode()
            return None
        if shard.is_member:
            return "disable it on the primary of this shard first"
        shard.leave_and_disable_durable_mode()
        return None

    def _disable_durable_mode(self, config: ShardConfig) -> None:
        """Remove the other members one at a time, then disable durable mode."""
        shard = self._shard
        others = [each for each in config.members if each != self._cluster.core.node_id]
        if config.witness is not None:
            self._change_membership(SetWitness(None), "the witness was removed")
        elif others:
            self._remove_member(others[0])
        elif shard.member is not None and shard.member.is_config_committed:
            self._log.warning(
                "Durable shard: durable mode is now disabled. From now on, failovers can lose "
                "writes."
            )
            shard.leave_and_disable_durable_mode()

    def on_tick(self) -> None:
        """Make the next pending membership change, if any."""
        self._tick_count += 1
        shard = self._shard
        config = shard.latest_shard_record
        member = shard.member
        self._cluster.core.set_shard_members(() if config is None else config.members)
        if member is None:
            return
        self._expire_planner_requests()
        if not shard.is_primary or config is None:
            self._pending_added_slots = 0
            self._report_primary_to_gossip(member.state)
            self.create_shard_if_ready()
            return
        if not self._config.cluster_durable:
            self._disable_durable_mode(config)
            return
        state = self._cluster.core.view
        if state.manual_failover is not None and state.manual_failover.replica_id is not None:
            # A manual failover to this replica is in progress, and clients are paused.
            shard.leadership.resign(state.manual_failover.replica_id)
            return
        my_slots = state.myself.slot_mask
        served = shard.served_slots
        is_unknown = served & ~my_slots or state.myself.is_replica
        if is_unknown and shard.has_leader_lease() and member.is_config_committed:
            # The bus doesn't assign these slots to this elected primary yet: they are new, or
            # another node claims them.
            for owner in [
                each for each in state.slot_owners.values() if each.slot_mask & served & ~my_slots
            ]:
                shard.driver.check_for_disputed_slots(owner.node_id)
            self._cluster.run_command(BecomeShardPrimary(served, shard.shard_id))
            return
        self._pending_added_slots &= my_slots & ~config.owned_and_handover_slots
        if self._pending_added_slots:
            self._change_membership(
                AddShardSlots(self._pending_added_slots),
                f"{self._pending_added_slots.bit_count()} slots were added",
            )
            return
        if any(
            self._advance_member_removal(each)
            for each in self._planner_removal_requests
            if each in config.members
        ):
            return
        if any(map(self._update_replica_membership, state.replicas_of(state.myself))):
            return
        if len(config.members) == 2 and self._tick_count >= self._no_witness_until_tick:
            self._appoint_or_replace_witness(config, is_urgent=member.has_stopping_member)

    def _report_primary_to_gossip(self, state: MemberState) -> None:
        """Update the gossip core with the primary that this node replicates from."""
        known = self._cluster.core.view.myself.replica_of
        if (
            state.is_attached_to_primary
            and state.primary_id is not None
            and state.primary_id != known
        ):
            self._cluster.run_command(FollowShardPrimary(state.primary_id))

    def create_shard_if_ready(self, *, is_requested: bool = False) -> None:
        """Create a shard if this node is a primary in a healthy cluster and has never been in one.

        A node with no slots or replicas may still become a replica, so it only creates a shard if
        `is_requested` is set.
        """
        shard = self._shard
        state = self._cluster.core.view
        member = shard.member
        myself = state.myself
        if member is None or shard.latest_shard_record is not None or not shard.may_create_shard:
            return
        others = state.replicas_of(myself)
        is_ready = myself.is_primary and state.is_ok and all(node.is_linked for node in others)
        if is_ready and (is_requested or myself.slot_mask or others):
            self._log.notice(
                "Durable shard: durable mode is now enabled, with this node as the first member."
            )
            shard.driver.force_takeover(myself.slot_mask)

    def _update_replica_membership(self, node: Node) -> bool:
        """Add a replica as a member, or keep it as a learner. Return whether anything changed."""
        node_id = node.node_id
        config = self._shard.latest_shard_record
        assert config is not None
        is_member = node_id in config.members
        if node.flags & NodeFlag.NOFAILOVER or node_id in self._planner_removal_requests:
            self._shard.driver.member.add_learner(node_id)
            return is_member and self._advance_member_removal(node_id)
        if is_member:
            return False
        text = f"{self._cluster.describe_node(node_id)} is a member"
        rejection_reason = self._change_membership(AddMember(node_id), text)
        # The witness itself may have become a replica.
        if rejection_reason == DISMISS_WITNESS_FIRST_ERROR or node_id in config.voters:
            rejection_reason = self._change_membership(SetWitness(None), "the witness was removed")
        return rejection_reason is None

    def _remove_member(self, node_id: NodeId) -> str | None:
        text = f"{self._cluster.describe_node(node_id)} is no longer a member"
        return self._change_membership(RemoveMember(node_id), text)

    def _advance_member_removal(self, node_id: NodeId) -> bool:
        """Take the next step toward removing a member. Return whether a change was made."""
        rejection_reason = self._remove_member(node_id)
        if rejection_reason == MEMBER_STILL_REACHABLE_ERROR:
            rejection_reason = self._change_membership(SetWitness(None), "the witness was removed")
        self.last_planner_rejection_reason = rejection_reason or ""
        return rejection_reason is None

    def _appoint_or_replace_witness(self, config: ShardConfig, *, is_urgent: bool) -> None:
        """Appoint a witness, or replace it if necessary.

        `is_urgent` means that the other member is shutting down and is only waiting for a witness
        to respond.
        """
        state = self._cluster.core.view
        witness = config.witness
        offers = self._shard.bus.nodes_offering_to_witness
        requested = self._planner_witness_requests
        if witness is not None:
            node = state.nodes.get(witness.node_id)
            if node is None or node.is_failed or (is_urgent and node.inbound_link is None):
                self._change_membership(SetWitness(None), "the witness has failed and was removed")
            elif witness.node_id in requested:
                requested.clear()
            elif not offers.isdisjoint(requested):
                self.last_planner_rejection_reason = (
                    self._change_membership(SetWitness(None), "the witness was removed") or ""
                )
            return
        nodes = [
            node
            for node in state.other_members()
            if node.shard_id != state.myself.shard_id and node.is_linked and not node.is_failing
        ]
        locations = [
            Location(machine=node.ip) for node in map(state.nodes.get, config.members) if node
        ]

        def cost(node: Node) -> tuple[bool, int, NodeId]:
            nearness = placement_penalty(Location(machine=node.ip), locations)
            return node.node_id not in requested, nearness, node.node_id

        nodes.sort(key=cost)
        if best := next((node.node_id for node in nodes if node.node_id in offers), None):
            text = f"{self._cluster.describe_node(best)} is now the witness"
            if self._change_membership(SetWitness(best), text) is None:
                offers.clear()
        elif is_urgent or self._tick_count >= self._next_witness_request_tick:
            self._next_witness_request_tick = self._tick_count + _WITNESS_REQUEST_INTERVAL_TICKS
            for node in nodes[:_MAX_WITNESS_REQUESTS]:
                self._shard.bus.send(node.node_id, WitnessWanted())

    def _change_membership(self, change: ShardChange, text: str) -> str | None:
        rejection_reason = self._shard.driver.change_membership(change)
        if rejection_reason is None:
            self._log.notice(f"Durable shard: {text}.")
        return rejection_reason

    # --- requests from the planner ----------------------------------------------------------------

    def release_member(self, node_id: NodeId) -> None:
        """Remove a member and temporarily avoid adding it back, so that it can leave the shard."""
        self._planner_removal_requests[node_id] = self._shard.read_monotonic_ms()
        self.last_planner_rejection_reason = ""
        self._shard.request_tick()

    def request_witness(self, node_id: NodeId) -> None:
        """Make a node the witness as soon as it accepts."""
        self._planner_witness_requests = {node_id: self._shard.read_monotonic_ms()}
        self.last_planner_rejection_reason = ""
        self._shard.bus.nodes_offering_to_witness.clear()
        self._shard.bus.send(node_id, WitnessWanted())

    def _unexpired_requests(
        self, requests: dict[NodeId, int], timeouts: float
    ) -> dict[NodeId, int]:
        age_ms = timeouts * max(self._config.cluster_node_timeout, _PLANNER_REQUEST_MIN_TIMEOUT_MS)
        return {
            each: at
            for each, at in requests.items()
            if self._shard.read_monotonic_ms() - at < age_ms
        }

    def _expire_planner_requests(self) -> None:
        if self._planner_witness_requests:
            self._planner_witness_requests = self._unexpired_requests(
                self._planner_witness_requests, 1
            )
        if self._planner_removal_requests:
            state = self._cluster.core.view
            config = self._shard.latest_shard_record
            present = [node.node_id for node in state.replicas_of(state.myself)]
            present += config.members if config else ()
            # A node may leave up to half a timeout after the planner last saw it as released.
            recent = self._unexpired_requests(self._planner_removal_requests, 3)
            self._planner_removal_requests = {
                each: at for each, at in recent.items() if each in present
            }

    @property
    def is_membership_changing(self) -> bool:
        """Whether a shard record is uncommitted or a recent planner request is still pending."""
        member = self._shard.member
        config = self._shard.latest_shard_record
        if member is None or config is None or not self._shard.is_primary:
            return False
        is_due = any(
            each in config.members
            for each in self._unexpired_requests(self._planner_removal_requests, 1)
        )
        return is_due or bool(self._planner_witness_requests) or not member.is_config_committed

    def membership(self) -> DurableMembership:
        shard = self._shard
        config = shard.latest_shard_record
        leaving = sorted(self._unexpired_requests(self._planner_removal_requests, 2))
        known = DurableMembership(shard.shard_id, is_leaderless=shard.leadership.is_leaderless)
        if config is None:
            return known._replace(non_member_replica_ids=tuple(leaving))
        is_certain = shard.member is not None and shard.member.is_config_committed
        released = tuple(each for each in leaving if is_certain and each not in config.members)
        return known._replace(
            is_log_incomplete=shard.member is not None and shard.member.state.is_log_incomplete,
            member_ids=config.members,
            witness_id="" if config.witness is None else config.witness.node_id,
            non_member_replica_ids=released,
            slot_count=shard.served_slots.bit_count() if is_certain else 0,
        )

    # --- requests from operators ------------------------------------------------------------------

    def maybe_handle_request(self, request: Request) -> CommandResult | None:
        """Handle a request that behaves differently in a durable shard, or return None."""
        shard = self._shard
        config = shard.latest_shard_record
        if not shard.is_durable_mode_on:
            return None
        match request:
            case SetSlotMigrating() | SetSlotImporting() | SetSlotNode():
                return Refused(_ATOMIC_MIGRATION_ONLY_MESSAGE)
            case AddSlots(slots) | DelSlots(slots):
                requested = sum(1 << slot for slot in set(slots))
                return self._maybe_handle_slot_request(
                    requested, is_added=isinstance(request, AddSlots)
                )
            case FlushSlots() if config is not None and config.owned_and_handover_slots:
                return Refused(_ATOMIC_MIGRATION_ONLY_MESSAGE)
            case Replicate() | Reset() if self._may_have_acknowledged_writes():
                return Refused(
                    "This node is a member of a durable shard that has slots. Run CLUSTER FORGET "
                    "on its primary first, or use 'clustrio cluster del-node'"
                )
            case ForgetNode(node_id) if config is not None and node_id in config.members:
                rejection_reason = self._try_forget_member(node_id)
                return (
                    None
                    if rejection_reason is None
                    else Refused(f"Can't forget this member: {rejection_reason}")
                )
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

    def _maybe_handle_slot_request(self, slots: int, *, is_added: bool) -> CommandResult | None:
        """Handle CLUSTER ADDSLOTS and DELSLOTS."""
        shard = self._shard
        config = shard.latest_shard_record
        state = self._cluster.core.view
        if not is_added and config is not None and slots & config.owned_and_handover_slots:
            if not shard.is_primary or slots & ~(config.slots & ~shard.served_slots):
                return Refused(_ATOMIC_MIGRATION_ONLY_MESSAGE)
            rejection_reason = self._change_membership(
                ReleaseDisputedSlots(slots), f"{slots.bit_count()} slots were removed"
            )
            return Done() if rejection_reason is None else Refused(rejection_reason)
        if is_added and shard.is_primary and self._is_handover_to_forgotten_shard(slots):
            rejection_reason = self._change_membership(
                AddShardSlots(slots), f"{slots.bit_count()} offered slots were taken back"
            )
            return Done() if rejection_reason is None else Refused(rejection_reason)
        # Tools reassign a lost primary's slots with DELSLOTS and ADDSLOTS. That is unsafe if its
        # shard is durable, which the bus doesn't reveal, because the shard would keep the slots
        # when it returns. ADDSLOTS would fail anyway, but it gets this message too because tools
        # display its error.
        owners = [each for each in state.slot_owners.values() if each.is_failing or not is_added]
        taken = sum(each.slot_mask for each in owners if each is not state.myself)
        if foreign := slots & taken & ~state.unclaimed_slots:
            return Refused(
                f"Slot {next(iter(slots_in(foreign)))} is already busy, and its shard may be "
                "durable. If the shard is down, restart its nodes. If they are permanently lost, "
                "remove each one with CLUSTER FORGET ('clustrio cluster del-node'), and try again"
            )
        if is_added and shard.is_primary:
            self._pending_added_slots |= slots & ~state.assigned_slots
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

    def _try_forget_member(self, node_id: NodeId) -> str | None:
        if not self._shard.is_primary:
            return "forget it on the primary of its durable shard first"
        rejection_reason = self._remove_member(node_id)
        if rejection_reason == MEMBER_STILL_REACHABLE_ERROR:
            self._no_witness_until_tick = self._tick_count + _WITNESS_DELAY_AFTER_FORGET_TICKS
            rejection_reason = self._change_membership(SetWitness(None), "the witness was removed")
            return rejection_reason or "the witness had to be removed first; try again"
        return rejection_reason
