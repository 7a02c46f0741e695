"""Follows which node owns each tracked slot in a cluster that isn't durable.

The true owner is the claimant with the greatest config epoch, whether or not the other nodes have
heard of it. Each change of owner, and each restart of the owner, decides which writes may be lost.
A former owner may answer requests until its fencing window ends.
"""

from enum import Enum
from functools import reduce
from operator import or_
from typing import Final

from attrs import Factory, define

from ......gossip import events
from ......gossip.failover_state import Phase
from ......gossip.reasons import ManualFailoverEndReason, RoleChangeReason
from ......node.protocol_events import MigrationStepped, ProtocolEvent
from ......slots.history import includes_all_writes
from ..cluster import Cluster, Node
from ..swarm import Settings
from ..system.world import Process
from . import stored_writes
from .give_up_never import GiveUpNeverChecks
from .ledger import LossCause, WriteLedger
from .promotions import Promotion, PromotionChecks
from .report import ViolationReporter
from .stored_writes import TRACKED_SLOTS, TRACKED_TAGS

#: A primary holds back writes "after about half a second" without contact.
_FENCING_WINDOW_S: Final = 0.75
#: How long a former owner's clients stay paused in a manual failover or an atomic migration.
_CLIENT_PAUSE_S: Final = 4.9


class KeyMigrationState(Enum):
    """The state of a slot whose keys an operator is moving with MIGRATE."""

    NONE = "none"
    #: The source and the target share the slot, and together have all its writes.
    IN_PROGRESS = "clean"
    #: After a fault, a key may be on both nodes or on neither, as in Redis.
    INTERRUPTED = "interrupted"


@define(eq=False)
class _RivalClaimant:
    """A node that claims a slot, or did so recently, without being its true owner."""

    process: Process
    loss_cause: LossCause
    #: How long it may acknowledge writes once a majority has heard of the true owner.
    fencing_window_s: float
    #: Until this time, it must not serve the slot at all, because it has agreed to the change.
    paused_until: float = 0
    rejected_by_majority_at: float | None = None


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
    key_migration: KeyMigrationState = KeyMigrationState.NONE
    rivals: dict[str, _RivalClaimant] = Factory(dict)


class SlotOwnerChecks:
    """Decides whose replies count, and which losses each change of owner permits."""

    def __init__(
        self, cluster: Cluster, settings: Settings, ledger: WriteLedger, report: ViolationReporter
    ) -> None:
        self._cluster, self._settings = cluster, settings
        self._ledger, self._reporter = ledger, report
        self.promotion_checks = PromotionChecks(cluster, settings, ledger, report)
        self._give_up_never_checks = GiveUpNeverChecks(cluster, settings, ledger, report)
        self._owners = {tag: _owner_record_for(cluster.owner_of_key(tag)) for tag in TRACKED_TAGS}
        self._last_claims_by_node: dict[Node, tuple[object, ...]] = {}
        #: The promotion, or the source of the import, that explains a node's next claim.
        self._claim_reasons: dict[Node, Promotion | str] = {}
        #: The process in which each node last agreed to hand over slots.
        self._handover_processes: dict[Node, Process] = {}
        #: What each primary had when it shut down cleanly, by node ID, until it serves again.
        self._states_at_clean_shutdown: dict[str | None, object] = {}
        #: The IDs of those among them whose successor had all of that.
        self._losslessly_replaced_ids: set[str | None] = set()

    def on_event(self, node: Node, event: ProtocolEvent) -> None:
        """Record how a node is about to get slots."""
        self.promotion_checks.on_event(node, event)
        match event:
            case events.BecamePrimary(RoleChangeReason.ELECTED | RoleChangeReason.TAKEOVER):
                promotion = self._claim_reasons[node] = self.promotion_checks.classify_promotion(
                    node, event
                )
                if self._states_at_clean_shutdown.get(event.former) == _migration_state(node):
                    self._losslessly_replaced_ids.add(event.former)
                elif not promotion.is_planned:
                    self.interrupt_key_migrations()
            case events.ManualFailoverEnded(ManualFailoverEndReason.TIMEOUT):
                self.interrupt_key_migrations()
            case MigrationStepped("failover-granted", node.node_id):
                self._handover_processes[node] = node.process
            case MigrationStepped("success", source_id, node.node_id):
                self._claim_reasons[node] = source_id

    def on_step(self, node: Node) -> None:
        """Process any change to the slots that a node claims or serves."""
        state, is_healthy = node.gossip_state, node.cluster_part.routing_state.is_cluster_state_ok
        myself = state.myself
        claims = (
            node.process,
            myself.slot_mask,
            myself.config_epoch,
            len(state.unadvertised_slots),
            is_healthy,
            is_healthy and state.availability.phase is Phase.SERVING,
        )
        if claims != (last := self._last_claims_by_node.get(node, ())):
            self._last_claims_by_node[node] = claims
            if claims[-1] and last and not last[-1]:
                self._check_replaced_primary_not_serving(node)
            if is_healthy and self._states_at_clean_shutdown.pop(node.node_id, None) is not None:
                if node.node_id in self._losslessly_replaced_ids and myself.slot_mask:
                    self.interrupt_key_migrations()
                self._losslessly_replaced_ids.discard(node.node_id)
            reason = self._claim_reasons.pop(node, None)
            for tag in filter(node.owns_key, TRACKED_TAGS):
                self._on_claim(node, tag, reason)

    def _check_replaced_primary_not_serving(self, node: Node) -> None:
        """Check that a primary doesn't serve again after a majority has heard of its successor."""
        for tag in filter(node.owns_key, TRACKED_TAGS):
            owner = self._owners[tag]
            rival = owner.rivals.get(node.node_id)
            is_known = rival is not None and rival.rejected_by_majority_at is not None
            if (
                is_known
                and node.gossip_state.myself.config_epoch < owner.epoch
                and self._has_lost_voter_majority(node, tag)
            ):
                self._reporter.fail_job(
                    "split brain", f"{node} serves {tag} again after it was replaced"
                )

    def on_exit(self, node: Node) -> None:
        """Record what a process that has just exited leaves on its disk."""
        cause = self._ledger.loss_cause_on_exit(node)
        # The operator only notices a MIGRATE that was cut short once it has timed out.
        if node.gossip_state.myself.slot_mask and (
            cause is not None or node.cluster_part.is_migrating_keys()
        ):
            self.interrupt_key_migrations()
        elif node.process.exit_code == 0 and node.gossip_state.myself.slot_mask:
            self._states_at_clean_shutdown[node.node_id] = _migration_state(node)
        for tag, owner in self._owners.items():
            if owner.node_id == node.node_id:
                owner.exit_loss_cause = owner.exit_loss_cause or cause
                if owner.process is node.process and node.gossip_state.myself.slot_mask:
                    # It may have become the owner since the last inspection.
                    self._give_up_never_checks.record_serving_shard(node, tag)
                if owner.key_migration is KeyMigrationState.NONE and owner.process is node.process:
                    self._ledger.expect_writes_after_restart(node, tag, owner.owned_since)

    def on_files_reverted(self, node: Node) -> None:
        """Record that a node that has just exited will load an older copy of its data."""
        self._ledger.forget_reverted_writes(node.disk)
        if node.gossip_state.myself.slot_mask:
            self.interrupt_key_migrations()
        for owner in self._owners.values():
            if owner.node_id == node.node_id:
                owner.exit_loss_cause = LossCause.REVERTED_DISK

    def on_unsynced_writes_lost(self, node: Node) -> None:
        """Record a power failure between the exit of a process and the loading of its files."""
        self._ledger.expect_only_synced_writes(node)
        for owner in self._owners.values():
            if owner.node is node:
                owner.exit_loss_cause = owner.exit_loss_cause or LossCause.UNSYNCED
                self.interrupt_key_migrations()

    def check_owners_and_rivals(self) -> None:
        """Audit the owners, and start the fencing window of each rival that a majority rejects."""
        for tag, owner in self._owners.items():
            claimants = [node for node in self._cluster.nodes if _is_claiming_slot(node, tag)]
            for node in claimants:
                rival = owner.rivals.get(node.node_id)
                if (
                    rival is not None
                    and rival.rejected_by_majority_at is None
                    and self._has_lost_voter_majority(node, tag)
                ):
                    rival.rejected_by_majority_at = self._cluster.now
            is_serving = owner.process.is_alive and owner.node in claimants
            if is_serving:
                self._give_up_never_checks.record_serving_shard(owner.node, tag)
            if owner.key_migration is KeyMigrationState.IN_PROGRESS:
                self._ledger.check_migrating_slot(tag)
            elif is_serving and owner.key_migration is KeyMigrationState.NONE:
                self._ledger.check_owner_has_required_writes(owner.node, tag)
            elif len(claimants) == 1 and self._has_abandoned_claim(owner, tag):
                self._on_claim(claimants[0], tag, None, wins=claimants[0].node_id != owner.node_id)

    # --- replies ----------------------------------------------------------------------------------

    def reply_loss_cause(
        self, node: Node, tag: str, sent_s: float, *, is_write: bool
    ) -> LossCause | None:
        """Return why a node's reply to a request may be stale or lost, or None if it counts."""
        self.on_step(node)
        owner = self._owners[tag]
        if owner.key_migration is KeyMigrationState.INTERRUPTED:
            return LossCause.INTERRUPTED_MIGRATION
        if owner.key_migration is KeyMigrationState.IN_PROGRESS:
            return None if is_write or not self._is_handing_over(node) else LossCause.FENCING_WINDOW
        if node.node_id == owner.node_id:
            return None
        rival, kind = owner.rivals.get(node.node_id), "write" if is_write else "read"
        if rival is None:
            self._reporter.fail_job(
                "routing", f"{node} served a {kind} in {owner.node}'s slot {tag}"
            )
            return None
        is_paused = node.process is rival.process and self._cluster.now < rival.paused_until
        if is_paused and (is_write or rival.loss_cause is LossCause.INTERRUPTED_MIGRATION):
            return None
        window_s = rival.fencing_window_s if is_write else 2 * self._settings.node_timeout_s + 1
        if (
            rival.rejected_by_majority_at is not None
            and sent_s > rival.rejected_by_majority_at + window_s
        ):
            delay_s = sent_s - rival.rejected_by_majority_at
            text = f"{node} served a {kind} in {tag} {delay_s:.2f} s after"
            self._reporter.fail_job("split brain", f"{text} a majority had heard of its successor")
        return rival.loss_cause

    def _is_handing_over(self, node: Node) -> bool:
        """Return whether a paused primary has a successor. As in Redis, it still serves reads."""
        manual = node.gossip_state.manual_failover
        successor = None if manual is None else self._cluster.node_with_id(manual.replica_id)
        return successor is not None and successor.is_primary

    def _has_lost_voter_majority(self, node: Node, tag: str) -> bool:
        """Return whether too few of a node's voters still regard it as the owner of a slot."""
        voters = filter(None, map(self._cluster.node_with_id, node.gossip_state.voters))
        owners = (voter.gossip_state.owner_of(TRACKED_SLOTS[tag]) for voter in voters)
        return sum(each is None or each.node_id == node.node_id for each in owners) < (
            node.gossip_state.quorum
        )

    # --- changes of owner -------------------------------------------------------------------------

    def _on_claim(
        self, node: Node, tag: str, reason: Promotion | str | None, *, wins: bool = False
    ) -> None:
        owner, epoch = self._owners[tag], node.gossip_state.myself.config_epoch
        if node.node_id == owner.node_id:
            owner.epoch = epoch
            if (
                node.process is not owner.process
                and node.cluster_part.routing_state.is_cluster_state_ok
            ):
                self._on_restart(node, tag, owner)
            return
        is_successor = isinstance(reason, Promotion) and reason.former_primary_id == owner.node_id
        is_claimed = is_successor or TRACKED_SLOTS[tag] not in node.gossip_state.unadvertised_slots
        if wins or (is_claimed and epoch > owner.epoch):
            self._transfer_ownership(node, tag, reason)
        elif node.node_id not in owner.rivals or reason is not None:
            cause = (
                LossCause.INTERRUPTED_MIGRATION
                if isinstance(reason, str)
                else LossCause.FENCING_WINDOW
            )
            owner.rivals[node.node_id] = _RivalClaimant(
                node.process, cause, self._settings.node_timeout_s + 1
            )

    def _is_disk_gone(self, owner: _Owner) -> bool:
        return owner.node.disk is not self._ledger.disk_by_node_id[owner.node_id]

    def _has_abandoned_claim(self, owner: _Owner, tag: str) -> bool:
        """Return whether the owner will never defend its claim, although its epoch is greater."""
        if not self._is_disk_gone(owner):
            return owner.node.is_up and owner.node.is_loaded and not owner.node.owns_key(tag)
        running = (node for node in self._cluster.nodes if node.has_opened_ports)
        return not any(owner.node_id in node.gossip_state.slot_owners for node in running)

    def _on_restart(self, node: Node, tag: str, owner: _Owner) -> None:
        owner.process, cause, owner.exit_loss_cause = node.process, owner.exit_loss_cause, None
        if owner.key_migration is KeyMigrationState.NONE and cause is not None:
            missing = self._ledger.required_writes_by_hash_tag[
                tag
            ] - stored_writes.tokens_in_memory(node, tag)
            self.promotion_checks.check_restart_missing_writes(node, tag, missing)
            self._give_up_never_checks.check_no_avoidable_rollback(node, tag, missing)
            self._ledger.permit_loss(tag, missing, cause)

    def _transfer_ownership(self, node: Node, tag: str, reason: Promotion | str | None) -> None:
        ledger, now, old = self._ledger, self._cluster.now, self._owners[tag]
        new = self._owners[tag] = _owner_record_for(node)
        new.key_migration, new.rivals = old.key_migration, old.rivals
        new.rivals.pop(node.node_id, None)
        rival = _RivalClaimant(
            old.process, LossCause.FENCING_WINDOW, self._settings.node_timeout_s + 1
        )
        if old.key_migration is not KeyMigrationState.NONE:
            return
        new.rivals[old.node_id] = rival
        if reason == old.node_id and old.exit_loss_cause is not None:
            self._on_export_by_restarted_owner(tag, old)
        missing, cause = (
            ledger.required_writes_by_hash_tag[tag] - stored_writes.tokens_in_memory(node, tag),
            None,
        )
        if reason == old.node_id and self._has_served_since_restart_during_handover(old):
            # The target got the source's last message late, and the source no longer expects it.
            cause = rival.loss_cause = LossCause.INTERRUPTED_MIGRATION
            self._record_migration(tag, old.node)
        elif reason == old.node_id:
            rival.loss_cause, rival.paused_until = (
                LossCause.INTERRUPTED_MIGRATION,
                now + _CLIENT_PAUSE_S,
            )
            self._record_migration(tag, old.node)
            self.promotion_checks.check_target_replicas_have_keys(node, tag)
        elif isinstance(reason, Promotion) and reason.former_primary_id == old.node_id:
            # A primary that restarted has already lost writes, even if it agrees to the failover.
            reason = reason._replace(is_planned=reason.is_planned and old.exit_loss_cause is None)
            cause = self.promotion_checks.check_promoted_replica(
                node, tag, missing, reason, self._is_disk_gone(old)
            )
            if not reason.is_forced:
                self._give_up_never_checks.check_no_avoidable_rollback(node, tag, missing)
            # Writes that the primary itself has lost in a restart don't count.
            kept = stored_writes.tokens_in_memory(old.node, tag) if old.node.is_loaded else missing
            self.promotion_checks.check_fast_failover_loss(node, missing & kept, old.owned_since)
            if reason.is_planned:
                rival.paused_until = reason.started_at_s + _CLIENT_PAUSE_S
            elif not reason.is_forced:
                rival.fencing_window_s = _FENCING_WINDOW_S
        else:
            cause = self._indirect_transfer_loss_cause(node, tag, old, missing, reason)
        if cause not in (None, LossCause.LOST_DISK, LossCause.TAKEOVER):
            # A node may fail to receive a write, but has no reason to drop one.
            missing -= ledger.writes_seen_since_load[node, tag]
        # Without a rollback, deletions and TTLs must survive too.
        if cause is not None and (missing or not _has_whole_history(node, old)):
            ledger.permit_loss(tag, missing, cause)
        ledger.check_owner_has_required_writes(node, tag)

    def _has_served_since_restart_during_handover(self, source: _Owner) -> bool:
        granting = self._handover_processes.get(source.node)
        return granting is not source.node.process and granting not in (None, source.process)

    def _on_export_by_restarted_owner(self, tag: str, old: _Owner) -> None:
        """Handle an export by a restarted primary that hasn't served any client yet."""
        if old.node.is_loaded and old.node.gossip_state.availability.phase is Phase.SERVING:
            # It has compared its data, but the cluster is down because of another shard.
            self._on_restart(old.node, tag, old)
        missing = self._ledger.required_writes_by_hash_tag[tag] - stored_writes.tokens_in_memory(
            self._owners[tag].node, tag
        )
        if missing:
            text = (
                f"{old.node} exported {tag} without {self._ledger.describe_oldest_write(missing)}"
            )
            self._reporter.fail_job("handover", text)

    def _indirect_transfer_loss_cause(
        self, node: Node, tag: str, old: _Owner, missing: set[bytes], reason: Promotion | str | None
    ) -> LossCause | None:
        """Explain why a node has won a slot without getting it from its true owner."""
        if self._is_disk_gone(old):
            return LossCause.LOST_DISK
        if isinstance(reason, Promotion) and node.gossip_state.myself.shard_id == old.shard_id:
            # Two replicas of one primary were elected in turn.
            return LossCause.FAILOVER
        if missing:
            oldest_write = self._ledger.describe_oldest_write(missing)
            text = f"{node} took {tag} from {old.node} without {oldest_write}"
            self._reporter.fail_job("epoch", text)
        return None

    def _record_migration(self, tag: str, source: Node) -> None:
        shard_id = source.gossip_state.myself.shard_id
        for node in self._cluster.nodes:
            if node.is_loaded and node.gossip_state.myself.shard_id != shard_id:
                # It may have dropped these writes when its shard last gave the slot away.
                self._ledger.writes_seen_since_load[node, tag] = stored_writes.tokens_in_memory(
                    node, tag
                )

    # --- key-by-key migrations --------------------------------------------------------------------

    def start_key_migration(self, tag: str) -> None:
        """Record that an operator starts to migrate a slot key by key."""
        self._owners[tag].key_migration = KeyMigrationState.IN_PROGRESS
        self._owners[tag].rivals.clear()
        if not self.can_migrate_cleanly(tag):
            self._cluster.log_line("app", f"== {tag} is opened during a fault")
            self._owners[tag].key_migration = KeyMigrationState.INTERRUPTED

    def can_migrate_cleanly(self, tag: str) -> bool:
        """Return whether no fault has left anything that would spoil a key-by-key migration."""
        masks = [
            node.gossip_state.myself.slot_mask for node in self._cluster.nodes if node.is_primary
        ]
        has_rivals = sum(map(int.bit_count, masks)) > reduce(or_, masks, 0).bit_count()
        # An atomic migration can leave keys behind until shortly after a restart or a promotion.
        holders = [
            n for n in self._cluster.nodes if n.is_primary and stored_writes.slot_contents(n, tag)
        ]
        are_running = all(each.process.is_alive for each in self._owners.values())
        return are_running and not has_rivals and all(node.owns_key(tag) for node in holders)

    def interrupt_key_migrations(self) -> None:
        """Record a fault that may lose or duplicate the keys of the open slots."""
        for owner in self._owners.values():
            if owner.key_migration is KeyMigrationState.IN_PROGRESS:
                owner.key_migration = KeyMigrationState.INTERRUPTED

    def finish_key_migration(self, tag: str, source: Node, target: Node) -> None:
        """Record that all nodes agree on the new owner of an open slot."""
        old, ledger = self._owners[tag], self._ledger
        self._owners[tag] = _owner_record_for(target)
        # Replies that wait for an fsync may still be on their way.
        rival = _RivalClaimant(
            source.process, LossCause.INTERRUPTED_MIGRATION, 0, self._cluster.now + _CLIENT_PAUSE_S
        )
        self._owners[tag].rivals[source.node_id] = rival
        self._record_migration(tag, source)
        if old.key_migration is KeyMigrationState.INTERRUPTED:
            missing = ledger.required_writes_by_hash_tag[tag] - stored_writes.tokens_in_memory(
                target, tag
            )
            ledger.permit_loss(tag, missing, LossCause.INTERRUPTED_MIGRATION)
        ledger.check_owner_has_required_writes(target, tag)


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


def _migration_state(node: Node) -> object:
    """Return what a successor needs in order to continue a primary's key-by-key migrations."""
    state = node.gossip_state
    keys = [stored_writes.slot_contents(node, tag) for tag in TRACKED_TAGS]
    return keys, set(state.migrating_to), set(state.importing_from)


def _is_claiming_slot(node: Node, tag: str) -> bool:
    return node.is_loaded and node.owns_key(tag)
