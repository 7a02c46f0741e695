"""Follows which node owns each tracked slot in a cluster that isn't durable.

The true owner is the claimant with the greatest config epoch, whether or not the other nodes have
heard of it. Each change of owner, and each restart of the owner, decides which writes may be lost.
A former owner may accept writes for at most one lease after its successor's election.

While a slot is open, the primaries of two shards are each responsible for a share of its writes.
They are followed in the same way, as the owners of their shards' anchor slots.
"""

from functools import reduce
from operator import or_
from typing import Final

from attrs import Factory, define, evolve

from clustrio.gossip.model import events
from clustrio.gossip.model.failover_state import Phase
from clustrio.gossip.model.reasons import RoleChangeReason
from clustrio.node.protocol_events import KeysMigrated, ProtocolEvent
from clustrio.slots.history import includes_all_writes

from ..cluster import Cluster, Node
from ..swarm import ClusterKind, Settings
from ..system.world import Process
from . import stored_writes
from .give_up_never import GiveUpNeverChecks
from .known_limits import KnownLimit
from .ledger import LossCause, WriteLedger
from .migrations import Migration, MigrationChecks
from .open_slots import OpenSlot, anchor_slot
from .promotions import Promotion, PromotionChecks
from .report import ViolationReporter
from .rivals import RivalClaimant
from .stored_writes import TRACKED_SLOTS, TRACKED_TAGS

#: How long a former owner's clients stay paused in a manual failover.
_CLIENT_PAUSE_S: Final = 4.9


@define(eq=False)
class _Owner:
    node: Node
    node_id: str
    shard_id: str
    epoch: int
    owned_since: float
    process: Process
    #: Why the owner may be missing writes once it has restarted.
    exit_loss_cause: LossCause | None = None
    #: Whether the owner had released the slot for a handover when it last exited.
    was_released: bool = False
    rivals: dict[str, RivalClaimant] = Factory(dict)


class SlotOwnerChecks:
    """Decides whose replies count, and which losses each change of owner permits."""

    def __init__(
        self, cluster: Cluster, settings: Settings, ledger: WriteLedger, report: ViolationReporter
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._ledger = ledger
        self._reporter = report
        self.promotion_checks = PromotionChecks(cluster, settings, ledger, report)
        self._give_up_never_checks = GiveUpNeverChecks(
            cluster, settings, ledger, report, self.promotion_checks
        )
        self.migration_checks = MigrationChecks(cluster, settings, ledger, report)
        self._owners = {
            slot: _owner_record_for(cluster.owner_of_key(tag))
            for tag, slot in TRACKED_SLOTS.items()
        }
        for node in cluster.nodes if settings.kind is ClusterKind.CLASSIC else ():
            if node.is_primary:
                self._owners[anchor_slot(node)] = _owner_record_for(node)
        self._open_slots: dict[str, OpenSlot] = {}
        self._last_claims_by_node: dict[Node, tuple[object, ...]] = {}
        #: The promotion that explains a node's next claim.
        self._promotions: dict[Node, Promotion] = {}
        #: The epoch up to which a primary has canceled the elections of a candidate. A voter may
        #: have moved on to a greater epoch before it reports its vote.
        self._canceled_epochs: dict[tuple[Node, str], int] = {}

    def _shares_of(self, slot: int) -> dict[str, set[bytes]]:
        """Return the required writes for which the owner of a slot is responsible, by tag."""
        shares = {}
        for tag in TRACKED_TAGS:
            opened = self._open_slots.get(tag)
            if opened is None and slot == TRACKED_SLOTS[tag]:
                shares[tag] = self._ledger.required_writes_by_hash_tag[tag]
            elif opened is not None and slot in (opened.source_anchor, opened.target_anchor):
                shares[tag] = opened.share_of(slot)
        return shares

    def on_event(self, node: Node, event: ProtocolEvent) -> None:
        """Record how a node is about to get slots."""
        self.promotion_checks.on_event(node, event)
        self.migration_checks.on_event(node, event)
        match event:
            case events.BecamePrimary(RoleChangeReason.ELECTED | RoleChangeReason.TAKEOVER):
                self._promotions[node] = self.promotion_checks.classify_promotion(node, event)
            case events.ElectionCanceled(candidate_id, epoch):
                self._canceled_epochs[node, candidate_id] = epoch
            case KeysMigrated():
                self._cluster.call_at(self._cluster.now, self.follow_open_slots)

    def on_step(self, node: Node) -> None:
        """Process any change to the slots that a node claims or serves."""
        state = node.gossip_state
        is_healthy = node.cluster_part.routing_state.is_cluster_state_ok
        myself = state.myself
        claims = (
            node.process,
            myself.slot_mask,
            myself.config_epoch,
            len(state.ownership.withheld_slots),
            state.slot_record.released_slots,
            is_healthy,
            is_healthy and state.availability.phase is Phase.SERVING,
        )
        if claims != (last := self._last_claims_by_node.get(node, ())):
            self._last_claims_by_node[node] = claims
            promotion = self._promotions.pop(node, None)
            for slot in [slot for slot in self._owners if _has_slot(node, slot)]:
                if claims[-1] and last and not last[-1]:
                    self._check_replaced_primary_not_serving(node, slot)
                self._on_claim(node, slot, promotion)
            for opened in self._open_slots.values():
                rival = self._owners[opened.source_anchor].rivals.get(node.node_id)
                has_restarted = rival is not None and rival.process is not node.process
                if has_restarted and _is_serving(node, opened.source_anchor):
                    opened.on_source_serving(node)

    def _check_replaced_primary_not_serving(self, node: Node, slot: int) -> None:
        """Check that a primary doesn't serve again after a majority has heard of its successor."""
        owner = self._owners[slot]
        rival = owner.rivals.get(node.node_id)
        if (
            rival is not None
            and rival.moved_at is None
            and not rival.may_hold_lease(node)
            and rival.rejected_by_majority_at is not None
            and node.gossip_state.myself.config_epoch < owner.epoch
            and self._has_lost_voter_majority(node, slot)
        ):
            for tag in self._shares_of(slot):
                self._reporter.fail_job(
                    "split brain", f"{node} serves {tag} again after it was replaced"
                )

    def on_exit(self, node: Node) -> None:
        """Record what a process that has just exited leaves on its disk."""
        cause = self._ledger.loss_cause_on_exit(node)
        self.follow_open_slots(exiting=node.process)
        if cause is LossCause.NO_AOF:
            self.migration_checks.record_data_loss(node)
        for slot, owner in self._owners.items():
            if owner.node_id == node.node_id:
                owner.exit_loss_cause = owner.exit_loss_cause or cause
            if owner.process is not node.process:
                continue
            owner.was_released = bool(node.gossip_state.slot_record.released_slots >> slot & 1)
            for tag, share in self._shares_of(slot).items():
                if node.gossip_state.myself.slot_mask:
                    # It may have become the owner since the last inspection.
                    self._give_up_never_checks.record_serving_shard(node, tag)
                self._ledger.expect_writes_after_restart(node, tag, share, owner.owned_since)

    def on_files_reverted(self, node: Node) -> None:
        """Record that a node that has just exited will load an older copy of its data."""
        self._ledger.forget_reverted_writes(node.disk)
        self.migration_checks.record_data_loss(node)
        for owner in self._owners.values():
            if owner.node_id == node.node_id:
                owner.exit_loss_cause = LossCause.REVERTED_DISK

    def on_unsynced_writes_lost(self, node: Node) -> None:
        """Record a power failure between the exit of a process and the loading of its files."""
        self._ledger.expect_only_synced_writes(node)
        for owner in self._owners.values():
            if owner.node is node:
                owner.exit_loss_cause = owner.exit_loss_cause or LossCause.UNSYNCED

    def check_owners_and_rivals(self) -> None:
        """Audit the owners, and record when a majority starts to reject each rival."""
        self.follow_open_slots()
        for slot, owner in self._owners.items():
            claimants = [node for node in self._cluster.nodes if _has_slot(node, slot)]
            for node in claimants:
                rival = owner.rivals.get(node.node_id)
                if (
                    rival is not None
                    and rival.rejected_by_majority_at is None
                    and self._has_lost_voter_majority(node, slot)
                ):
                    rival.rejected_by_majority_at = self._cluster.now
            if self.current_owner(slot) is not None:
                for tag in self._shares_of(slot):
                    self._give_up_never_checks.record_serving_shard(owner.node, tag)
                self._check_shares(owner.node, slot)
            elif len(claimants) == 1 and self._has_abandoned_claim(owner, slot):
                self._on_claim(claimants[0], slot, None, wins=claimants[0].node_id != owner.node_id)

    def current_owner(self, slot: int) -> Node | None:
        """Return the true owner of a slot, unless it is down or hasn't resumed since a restart."""
        owner = self._owners[slot]
        return owner.node if owner.process.is_alive and _has_slot(owner.node, slot) else None

    def follows_restarted_owner(self, replica: Node, tag: str) -> bool:
        """Return whether a replica's primary may have lost writes that are still required."""
        owner = self._owners[TRACKED_SLOTS[tag]]
        primary = replica.primary
        primary_id = replica.gossip_state.myself.replica_of or ""
        if primary is not None and (rival := owner.rivals.get(primary_id)) is not None:
            # A replaced primary that has restarted may serve until it hears of its successor.
            return rival.moved_at is None and primary.process is not rival.process
        is_lossy = owner.exit_loss_cause is not None and owner.node.process is not owner.process
        return is_lossy and primary_id == owner.node_id

    def _check_shares(self, node: Node, slot: int) -> None:
        for tag, share in self._shares_of(slot).items():
            if tag not in self._open_slots:
                self._ledger.check_owner_has_required_writes(node, tag)
            elif missing := share - stored_writes.tokens_in_memory(node, tag):
                text = f"{node} serves its side of the open slot {tag} without"
                self._reporter.fail_job(
                    "lost write", f"{text} {self._ledger.describe_oldest_write(missing)}"
                )

    # --- replies ----------------------------------------------------------------------------------

    def reply_loss_cause(
        self, node: Node, key: str, sent_s: float, *, is_write: bool
    ) -> LossCause | None:
        """Return why a node's reply to a request may be stale or lost, or None if it counts."""
        self.on_step(node)
        tag = stored_writes.tag_of(key)
        slot = self._slot_that_entitles(node, tag)
        owner = self._owners[slot]
        if node.node_id == owner.node_id:
            if is_write:
                # The node may stop serving again before the next inspection.
                self._give_up_never_checks.record_serving_shard(node, tag)
            if (opened := self._open_slots.get(tag)) is not None:
                source, target = self._sides_of(opened)
                opened.permit_overridden_writes(source, target)
                if node is source and opened.is_taken_by_force(target):
                    return LossCause.OVERRIDDEN_MIGRATION
                opened.permit_hidden_writes(node, [key])
            return None
        rival = owner.rivals.get(node.node_id)
        kind = "write" if is_write else "read"
        if rival is None:
            self._reporter.fail_job(
                "routing", f"{node} served a {kind} in {owner.node}'s slot {tag}"
            )
            return None
        if rival.moved_at is not None:
            cause = self.migration_checks.dispute_cause(
                self.migration_checks.last_handover_of(node, tag)
            )
            # The reply to an earlier request may have waited for an fsync.
            if cause is None and sent_s > rival.moved_at:
                text = f"{node} served a {kind} in {tag}, which has moved to {owner.node}"
                self._reporter.fail_job("two shards", text)
            return cause
        if is_write and node.process is rival.process and self._cluster.now < rival.paused_until:
            return None
        promotions = self.promotion_checks
        with self._reporter.attribute_to(self._limit_of_lease(node, owner, rival)):
            promotions.check_reply_after_fast_failover(node, tag, sent_s, is_write=is_write)
        if is_write and rival.outvoted_at is not None and node.process is rival.process:
            return LossCause.LEASE  # `on_write` verifies that.
        # A takeover involves no voter, and a restarted node has forgotten the votes against it.
        window_s = (1 if is_write else 2) * self._settings.node_timeout_s + 1
        if (
            rival.rejected_by_majority_at is not None
            and sent_s > rival.rejected_by_majority_at + window_s
            # The majority may only have been missing while a voter restarted.
            and self._has_lost_voter_majority(node, slot)
        ):
            delay_s = sent_s - rival.rejected_by_majority_at
            text = f"{node} served a {kind} in {tag} {delay_s:.2f} s after"
            self._reporter.fail_job("split brain", f"{text} a majority had heard of its successor")
        return LossCause.UNNOTICED_SUCCESSOR

    def _slot_that_entitles(self, node: Node, tag: str) -> int:
        """Return the slot that a node must own in order to serve a tag."""
        opened = self._open_slots.get(tag)
        anchors = () if opened is None else (opened.source_anchor, opened.target_anchor)
        # A node that has changed shards is still listed as a rival in its former shard.
        shard_id = node.gossip_state.myself.shard_id
        for slot in sorted(anchors, key=lambda each: self._owners[each].shard_id != shard_id):
            if node.node_id in (self._owners[slot].node_id, *self._owners[slot].rivals):
                return slot
        return TRACKED_SLOTS[tag]

    def on_write(self, node: Node, tag: str, token: bytes) -> None:
        """Check a write of a former owner, and record which side of an open slot has it."""
        owner = self._owners[self._slot_that_entitles(node, tag)]
        if (rival := owner.rivals.get(node.node_id)) is not None:
            with self._reporter.attribute_to(self._limit_of_lease(node, owner, rival)):
                rival.check_lease(node, token, self._reporter)
        opened = self._open_slots.get(tag)
        if opened is not None and self._slot_that_entitles(node, tag) == opened.target_anchor:
            opened.on_write_on_target(token, self.current_owner(opened.source_anchor))

    def _has_lost_voter_majority(self, node: Node, slot: int) -> bool:
        """Return whether too few of a node's voters still regard it as the owner of a slot."""
        voters = filter(None, map(self._cluster.node_with_id, node.gossip_state.voters))
        owners = (voter.gossip_state.owner_of(slot) for voter in voters)
        return sum(each is None or each.node_id == node.node_id for each in owners) < (
            node.gossip_state.quorum
        )

    # --- known limits -----------------------------------------------------------------------------

    def _limit_of_lease(self, node: Node, owner: _Owner, rival: RivalClaimant) -> KnownLimit | None:
        """Return the limit that lets a replaced primary keep its lease, if there is one."""
        return self._limit_of_new_voters(owner, rival.new_voters_behind_lease(node))

    def _limit_of_cancellation(self, node: Node, winner: _Owner) -> KnownLimit | None:
        """Return the limit that let a primary cancel the election of a winner with a majority."""
        if not self._has_canceled_election(node, winner) or not winner.process.is_alive:
            return None
        voter_ids = node.gossip_state.voters.keys() - {node.node_id}
        return self._limit_of_new_voters(winner, voter_ids - winner.node.gossip_state.voters.keys())

    def _limit_of_new_voters(self, winner: _Owner, voter_ids: set[str]) -> KnownLimit | None:
        """Name the limit for voters that only the opponent of an election's winner counts."""
        # A primary that may have been replaced has to defer an early vote, so that is no excuse.
        if not voter_ids or self.promotion_checks.has_early_vote_of_replaced_primary:
            return None
        if self.promotion_checks.early_winner_ids & {winner.node_id, *voter_ids}:
            return KnownLimit.REPLACED_VOTER_AFTER_FAST_FAILOVER
        return KnownLimit.REPLACED_VOTER

    # --- changes of owner -------------------------------------------------------------------------

    def _on_claim(
        self, node: Node, slot: int, promotion: Promotion | None, *, wins: bool = False
    ) -> None:
        owner = self._owners[slot]
        state = node.gossip_state
        epoch = state.myself.config_epoch
        if node.node_id == owner.node_id:
            owner.epoch = epoch
            if (
                node.process is not owner.process
                and node.cluster_part.routing_state.is_cluster_state_ok
            ):
                self._on_restart(node, slot, owner)
            return
        is_in_shard = state.myself.shard_id == owner.shard_id or _succeeds(promotion, owner)
        is_released = state.slot_record.released_slots >> slot & 1
        is_claimed = not is_released and (wins or slot not in state.ownership.withheld_slots)
        # The source's successor may have a greater epoch, but doesn't claim a released slot.
        wins |= epoch > owner.epoch or any(
            self.migration_checks.handover_between(owner.node_id, node, tag)
            for tag in self._shares_of(slot)
            if not is_in_shard and state.slot_record.gained_slots >> slot & 1
        )
        if wins and (is_in_shard or is_claimed):
            self._transfer_ownership(node, slot, promotion, is_in_shard=is_in_shard)
        elif node.node_id not in owner.rivals or promotion is not None:
            rival = RivalClaimant(node.process)
            owner.rivals[node.node_id] = rival
            if not is_in_shard and any(
                self.migration_checks.last_handover_of(node, tag) for tag in self._shares_of(slot)
            ):
                rival.moved_at = owner.owned_since

    def _has_canceled_election(self, node: Node, winner: _Owner) -> bool:
        return self._canceled_epochs.get((node, winner.node_id), -1) >= winner.epoch

    def _is_disk_gone(self, owner: _Owner) -> bool:
        return owner.node.disk is not self._ledger.disk_by_node_id[owner.node_id]

    def _has_abandoned_claim(self, owner: _Owner, slot: int) -> bool:
        """Return whether the owner will never defend its claim, although its epoch is greater."""
        if not self._is_disk_gone(owner):
            return owner.node.is_up and owner.node.is_loaded and not _has_slot(owner.node, slot)
        running = (node for node in self._cluster.nodes if node.has_opened_ports)
        return not any(owner.node_id in node.gossip_state.slot_owners for node in running)

    def _writes_missing_on_new_owner(self, node: Node, slot: int) -> dict[str, set[bytes]]:
        for opened in self._open_slots.values():
            if slot == opened.source_anchor:
                opened.on_new_source(*self._sides_of(opened))
        shares = self._shares_of(slot)
        return {tag: shares[tag] - stored_writes.tokens_in_memory(node, tag) for tag in shares}

    def _permit_loss(self, node: Node, tag: str, missing: set[bytes], cause: LossCause) -> None:
        """Permit an ordinary loss, which only covers the writes that this shard acknowledged."""
        moved = self.migration_checks.moved_writes(missing)
        self.migration_checks.check_missing_moved_writes(node, tag, moved)
        self._ledger.permit_loss(tag, missing - moved, cause, node)

    def _on_restart(self, node: Node, slot: int, owner: _Owner) -> None:
        owner.process = node.process
        cause = owner.exit_loss_cause
        owner.exit_loss_cause = None
        for tag, missing in self._writes_missing_on_new_owner(node, slot).items():
            if cause is not None:
                self.promotion_checks.check_restart_missing_writes(node, tag, missing)
                self._give_up_never_checks.check_no_avoidable_rollback(node, tag, missing)
                self._permit_loss(node, tag, missing, cause)

    def _transfer_ownership(
        self, node: Node, slot: int, promotion: Promotion | None, *, is_in_shard: bool
    ) -> None:
        # Keys may have left the source of an open slot since the last audit.
        self.follow_open_slots()
        old = self._owners[slot]
        if not is_in_shard and old.exit_loss_cause is not None and _is_serving(old.node, slot):
            # It has compared its data, but the cluster is down because of another shard.
            self._on_restart(old.node, slot, old)
        new = evolve(_owner_record_for(node), rivals=old.rivals)
        self._owners[slot] = new
        new.rivals.pop(node.node_id, None)
        rival = RivalClaimant(old.process)
        new.rivals[old.node_id] = rival
        if promotion is not None and _succeeds(promotion, old):
            # A primary that restarted has already lost writes, even if it agrees to the failover.
            promotion = promotion._replace(
                is_planned=promotion.is_planned and old.exit_loss_cause is None
            )
            if promotion.is_planned:
                rival.paused_until = promotion.started_at_s + _CLIENT_PAUSE_S
            if not promotion.is_takeover:
                rival.on_outvoted(old.node, node, self._settings.lease_s)
        elif self._has_canceled_election(node, old):
            rival.on_outvoted(old.node, node, self._settings.lease_s)
        for tag, missing in self._writes_missing_on_new_owner(node, slot).items():
            node.log_action(f"takes over {tag} from {old.node}")
            if is_in_shard:
                self._on_failover(node, tag, old, missing, promotion)
            else:
                self._on_change_of_shard(node, tag, old, missing)
        with self._reporter.attribute_to(self._limit_of_cancellation(node, old)):
            self._check_shares(node, slot)

    def _on_failover(
        self, node: Node, tag: str, old: _Owner, missing: set[bytes], promotion: Promotion | None
    ) -> None:
        cause: LossCause | None = None
        if promotion is not None and _succeeds(promotion, old):
            cause = self.promotion_checks.check_promoted_replica(
                node, tag, missing, promotion, self._is_disk_gone(old)
            )
            if not promotion.is_forced:
                self._give_up_never_checks.check_no_avoidable_rollback(node, tag, missing)
            # Writes that the primary itself has lost in a restart don't count.
            kept = stored_writes.tokens_in_memory(old.node, tag) if old.node.is_loaded else missing
            own = missing - self.migration_checks.moved_writes(missing)
            self.promotion_checks.check_fast_failover_loss(
                node, own & kept, old.owned_since, (old.process, old.epoch, tag)
            )
        elif self._is_disk_gone(old):
            cause = LossCause.LOST_DISK
        elif self._has_canceled_election(node, old):
            if self._has_lost_voter_majority(old.node, TRACKED_SLOTS[tag]):
                cause = LossCause.CANCELED_ELECTION
        elif (
            promotion is not None
            or node.gossip_state.slot_record.gained_slots >> TRACKED_SLOTS[tag] & 1
        ):
            # Two replicas were elected in turn, or a successor claims its predecessor's gain.
            cause = LossCause.FAILOVER
        elif old.exit_loss_cause is LossCause.NO_AOF and old.was_released:
            # The owner lost its data during a handover, and its successor takes the slot back.
            cause = LossCause.NO_AOF
        if cause not in (None, LossCause.LOST_DISK, LossCause.TAKEOVER):
            # A node may fail to receive a write, but has no reason to drop one.
            missing -= self._ledger.writes_seen_since_load[node, tag]
        # Without a rollback, deletions and TTLs must survive too.
        if cause is not None and (missing or not _has_whole_history(node, old)):
            self._permit_loss(node, tag, missing, cause)

    def _on_change_of_shard(self, node: Node, tag: str, old: _Owner, missing: set[bytes]) -> None:
        ledger = self._ledger
        checks = self.migration_checks
        handover = checks.handover_between(old.node_id, node, tag)
        last = handover or checks.last_handover_of(node, tag)
        if handover is None and self._is_disk_gone(old):
            ledger.permit_loss(tag, missing, LossCause.LOST_DISK, old.node)
        elif last is not None:
            old.rivals[old.node_id].moved_at = self._cluster.now
            if (cause := checks.dispute_cause(last)) is not None:
                ledger.permit_loss(tag, self._disputed_writes(node, last, missing), cause, old.node)
        required = ledger.required_writes_by_hash_tag[tag]
        if missing := missing & required:
            text = (
                f"{node} took {tag} from {old.node} without {ledger.describe_oldest_write(missing)}"
            )
            self._reporter.fail_job("handover" if handover else "epoch", text)
        if handover is not None:
            handover.tags.add(tag)
            checks.record_move(handover, node, tag, required)
            ledger.follow_surviving_writes(node, tag)
        self._forget_earlier_copies(tag, old.shard_id)

    def _disputed_writes(
        self, winner: Node, handover: Migration, missing: set[bytes]
    ) -> set[bytes]:
        """Return the missing writes that a shard may lose by winning a slot that both claim."""
        if self.migration_checks.may_lack_record(winner.node_id, handover):
            return missing
        writes = self._ledger.writes
        return {each for each in missing if writes[each].acknowledged_at_s > handover.started_at}

    def _forget_earlier_copies(self, tag: str, source_shard_id: str) -> None:
        """Forget the writes that other shards dropped when they last gave a slot away."""
        for node in self._cluster.nodes:
            if node.is_loaded and node.gossip_state.myself.shard_id != source_shard_id:
                self._ledger.writes_seen_since_load[node, tag] = stored_writes.tokens_in_memory(
                    node, tag
                )

    @property
    def are_owners_undisputed(self) -> bool:
        """Whether all owners are running, and no other primary claims their slots."""
        masks = [
            node.gossip_state.myself.slot_mask for node in self._cluster.nodes if node.is_primary
        ]
        has_rivals = sum(map(int.bit_count, masks)) > reduce(or_, masks, 0).bit_count()
        return not has_rivals and all(map(self.current_owner, self._owners))

    # --- key-by-key migrations --------------------------------------------------------------------

    def open_slot(self, tag: str, source: Node, target: Node) -> OpenSlot | None:
        """Start following a key-by-key migration. Return None if a node isn't the true owner."""
        slots = (TRACKED_SLOTS[tag], anchor_slot(source), anchor_slot(target))
        if [slot in self._owners and self.current_owner(slot) for slot in slots] != [
            source,
            source,
            target,
        ]:
            return None
        self._forget_earlier_copies(tag, source.gossip_state.myself.shard_id)
        self._open_slots[tag] = OpenSlot(tag, source, target, self._ledger, self.migration_checks)
        return self._open_slots[tag]

    def _sides_of(self, opened: OpenSlot) -> tuple[Node, Node]:
        return self._owners[opened.source_anchor].node, self._owners[opened.target_anchor].node

    def follow_open_slots(self, exiting: Process | None = None) -> None:
        """Check the keys that have left the source of an open slot."""
        for tag, opened in self._open_slots.items():
            source, target = self._sides_of(opened)
            opened.permit_overridden_writes(source, target)
            is_exiting = self._owners[opened.source_anchor].process is exiting
            if is_exiting or self.current_owner(opened.source_anchor):
                moved = opened.follow_keys(source, target)
                if moved and self.current_owner(opened.target_anchor):
                    # The target may have been replaced since it confirmed the keys.
                    missing = moved - stored_writes.tokens_in_memory(target, tag)
                    self.migration_checks.check_missing_moved_writes(target, tag, missing)

    def on_migrate_succeeded(self, opened: OpenSlot, source: Node, target: Node) -> None:
        """End a batch. It includes the writes whose replies were waiting for an fsync."""
        self.follow_open_slots()
        opened.on_migrate_succeeded(source, target)

    def close_slot(self, tag: str) -> None:
        """Record that all nodes agree on the new owner of an open slot."""
        self.follow_open_slots()
        opened = self._open_slots.pop(tag)
        opened.close()
        source, target = self._sides_of(opened)
        rivals = {source.node_id: RivalClaimant(source.process, moved_at=self._cluster.now)}
        self._owners[TRACKED_SLOTS[tag]] = evolve(_owner_record_for(target), rivals=rivals)
        self._ledger.check_owner_has_required_writes(target, tag)


def _owner_record_for(node: Node) -> _Owner:
    myself = node.gossip_state.myself
    return _Owner(
        node, myself.node_id, myself.shard_id, myself.config_epoch, node.world.now, node.process
    )


def _has_whole_history(node: Node, old: _Owner) -> bool:
    """Return whether a node has received every write of a slot's previous owner."""
    if old.node.process is not old.process or not old.node.gossip_state.myself.is_primary:
        return False
    ours, theirs = (n.server_state_machine.replication.lineage.history for n in (node, old.node))
    return includes_all_writes(ours, theirs)


def _succeeds(promotion: Promotion | None, owner: _Owner) -> bool:
    return promotion is not None and promotion.former_primary_id == owner.node_id


def _has_slot(node: Node, slot: int) -> bool:
    return node.is_up and node.is_loaded and bool(node.gossip_state.myself.slot_mask >> slot & 1)


def _is_serving(node: Node, slot: int) -> bool:
    return _has_slot(node, slot) and node.gossip_state.availability.phase is Phase.SERVING
