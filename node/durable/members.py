"""Manages the members and the witness of a durable shard. Runs on the shard's primary.

A replica becomes a member as soon as it is in sync. A two-member shard uses a node from another
shard as its witness, preferably on a different host. Members are only removed by an operator or the
planner, never for being down.
"""

from typing import Final

from ...gossip.model.commands import BecomeShardPrimary, FollowShardPrimary
from ...gossip.model.state import Node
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
#: How many of those timeouts a request for a witness lasts.
_WITNESS_REQUEST_TIMEOUTS: Final = 1
#: A request to release a member ends in stages: first it no longer counts as pending, and then the
#: member is no longer reported as released. Only after that may it be added again, because a node
#: may leave up to half a timeout after the planner last saw it as released.
_RELEASE_PENDING_TIMEOUTS: Final = 1
_RELEASE_REPORTED_TIMEOUTS: Final = 2
_RELEASE_ENFORCED_TIMEOUTS: Final = 3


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
            self._dismiss_witness()
        elif others:
            self._remove_member(others[0])
        elif shard.member is not None and shard.member.is_config_committed:
            self._log.warning(
                "Durable shard: durable mode is now disabled. From now on, failovers can lose "
                "writes."
            )
            shard.leave_and_disable_durable_mode()

    def on_tick(self) -> None:
        """Make the most urgent pending change. A shard only allows one at a time."""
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
        is_unknown_on_bus = shard.served_slots & ~my_slots or state.myself.is_replica
        if is_unknown_on_bus and shard.has_leader_lease() and member.is_config_committed:
            self._claim_slots_on_bus()
            return
        self._pending_added_slots &= my_slots & ~config.owned_and_handover_slots
        if slots := self._pending_added_slots:
            self.apply_change(AddShardSlots(slots), f"{slots.bit_count()} slots were added")
            return
        if any(
            self._advance_member_removal(each)
            for each in self._planner_removal_requests
            if each in config.members
        ):
            return
        if any(map(self._update_replica_membership, state.replicas_of(state.myself))):
            return
        if len(config.members) != 2 or self._tick_count < self._no_witness_until_tick:
            return
        # A member that is shutting down only waits for a witness to respond.
        is_urgent = member.has_stopping_member
        if config.witness is None:
            self._find_witness(config, is_urgent=is_urgent)
        else:
            self._dismiss_witness_if_needed(config.witness.node_id, is_urgent=is_urgent)

    def _claim_slots_on_bus(self) -> None:
        """Announce this primary's slots, which are new to the bus or claimed by another node."""
        shard = self._shard
        state = self._cluster.core.view
        served = shard.served_slots
        missing = served & ~state.myself.slot_mask
        for owner in [each for each in state.slot_owners.values() if each.slot_mask & missing]:
            shard.driver.check_for_disputed_slots(owner.node_id)
        self._cluster.run_command(BecomeShardPrimary(served, shard.shard_id))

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
        rejection_reason = self.apply_change(AddMember(node_id), text)
        # The witness itself may have become a replica.
        if rejection_reason == DISMISS_WITNESS_FIRST_ERROR or node_id in config.voters:
            rejection_reason = self._dismiss_witness()
        return rejection_reason is None

    def _remove_member(self, node_id: NodeId) -> str | None:
        text = f"{self._cluster.describe_node(node_id)} is no longer a member"
        return self.apply_change(RemoveMember(node_id), text)

    def _advance_member_removal(self, node_id: NodeId) -> bool:
        """Take the next step toward removing a member. Return whether a change was made."""
        rejection_reason = self._remove_member(node_id)
        if rejection_reason == MEMBER_STILL_REACHABLE_ERROR:
            rejection_reason = self._dismiss_witness()
        self.last_planner_rejection_reason = rejection_reason or ""
        return rejection_reason is None

    def _dismiss_witness_if_needed(self, witness_id: NodeId, *, is_urgent: bool) -> None:
        """Dismiss a witness that has failed, or whose requested replacement has accepted."""
        node = self._cluster.core.view.nodes.get(witness_id)
        requested = self._planner_witness_requests
        if node is None or node.is_failed or (is_urgent and node.inbound_link is None):
            self.apply_change(SetWitness(None), "the witness has failed and was removed")
        elif witness_id in requested:
            requested.clear()
        elif not self._shard.bus.nodes_offering_to_witness.isdisjoint(requested):
            self.last_planner_rejection_reason = self._dismiss_witness() or ""

    def _find_witness(self, config: ShardConfig, *, is_urgent: bool) -> None:
        """Appoint the best node that has offered to be the witness, or ask for offers."""
        state = self._cluster.core.view
        offers = self._shard.bus.nodes_offering_to_witness
        requested = self._planner_witness_requests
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
            if self.apply_change(SetWitness(best), text) is None:
                offers.clear()
        elif is_urgent or self._tick_count >= self._next_witness_request_tick:
            self._next_witness_request_tick = self._tick_count + _WITNESS_REQUEST_INTERVAL_TICKS
            for node in nodes[:_MAX_WITNESS_REQUESTS]:
                self._shard.bus.send(node.node_id, WitnessWanted())

    def _dismiss_witness(self) -> str | None:
        return self.apply_change(SetWitness(None), "the witness was removed")

    def apply_change(self, change: ShardChange, text: str) -> str | None:
        """Append a shard record and log `text`, or return the reason why that is rejected."""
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
                self._planner_witness_requests, _WITNESS_REQUEST_TIMEOUTS
            )
        if self._planner_removal_requests:
            state = self._cluster.core.view
            config = self._shard.latest_shard_record
            present = [node.node_id for node in state.replicas_of(state.myself)]
            present += config.members if config else ()
            requests = self._planner_removal_requests
            recent = self._unexpired_requests(requests, _RELEASE_ENFORCED_TIMEOUTS)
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
        requests = self._planner_removal_requests
        pending = self._unexpired_requests(requests, _RELEASE_PENDING_TIMEOUTS)
        is_due = any(each in config.members for each in pending)
        return is_due or bool(self._planner_witness_requests) or not member.is_config_committed

    def membership(self) -> DurableMembership:
        """Return this node's view of its shard, for the planner."""
        shard = self._shard
        config = shard.latest_shard_record
        requests = self._planner_removal_requests
        leaving = sorted(self._unexpired_requests(requests, _RELEASE_REPORTED_TIMEOUTS))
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

    def add_slots_later(self, slots: int) -> None:
        """Add slots to the shard record on a later tick, if the bus has assigned them by then."""
        self._pending_added_slots |= slots

    def try_forget_member(self, node_id: NodeId) -> str | None:
        """Remove a member for CLUSTER FORGET. Return the reason if that is rejected."""
        if not self._shard.is_primary:
            return "forget it on the primary of its durable shard first"
        rejection_reason = self._remove_member(node_id)
        if rejection_reason == MEMBER_STILL_REACHABLE_ERROR:
            self._no_witness_until_tick = self._tick_count + _WITNESS_DELAY_AFTER_FORGET_TICKS
            rejection_reason = self._dismiss_witness()
            return rejection_reason or "the witness had to be removed first; try again"
        return rejection_reason
