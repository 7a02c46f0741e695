"""The migration guarantee: which nodes must have moved writes, and when one of its limits applies.

When writes move to another shard, each member of that shard *vouches* for them, unless its primary
has skipped it. It must have them at that moment, and may never serve without them. It only stops
vouching if it loses its files, or replaces its data in a full sync.

A node reports that it has skipped a member or given up on a handover. Such a report only excuses a
loss because the documented condition for it is verified here.
"""

from collections import defaultdict
from math import inf
from typing import Final

from attrs import Factory, define

from clustrio.gossip.model import events
from clustrio.node.protocol_events import (
    HandoverAbandoned,
    MigrationStepped,
    PersistenceStep,
    ProtocolEvent,
    ReplicaSkipped,
    SyncStep,
)

from ..cluster import Cluster, Node
from ..swarm import Settings
from . import stored_writes
from .ledger import LossCause, WriteLedger
from .report import ViolationReporter

#: For how many node timeouts a source must wait for a shard that has no primary.
_GIVE_UP_TIMEOUTS: Final = 10
#: A node only reevaluates its waits on each tick, so it may have missed the last moment.
_TICK_MARGIN_S: Final = 0.3


@define(eq=False)
class Migration:
    """One attempt to move keys, with the members that both shards had at its start."""

    started_at: float
    source_ids: set[str]
    target_ids: set[str]
    target_shard_id: str
    #: The writes that each replica of the target had at the start, although the target didn't.
    outdated_copies: dict[Node, set[bytes]]
    #: The tracked slots that it has moved.
    tags: set[str] = Factory(set)
    committed_at: float = inf
    is_abandoned: bool = False


class MigrationChecks:
    """Follows the migrations between ordinary shards."""

    def __init__(
        self, cluster: Cluster, settings: Settings, ledger: WriteLedger, report: ViolationReporter
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._ledger = ledger
        self._reporter = report
        #: Each source's latest atomic migration to each target, and all that reached a handover.
        self._exports: dict[tuple[Node, str], Migration] = {}
        self._handovers: list[Migration] = []
        #: For each moved write: the start of its last move, and the members that vouched for it.
        self._moves: dict[bytes, tuple[float, set[str]]] = {}
        self._skipped_at: defaultdict[str, float] = defaultdict(lambda: -inf)
        self._data_lost_at: defaultdict[str, float] = defaultdict(lambda: -inf)
        #: When each member was last seen with all of its primary's writes, and without any fault.
        self._in_sync_at: defaultdict[str, float] = defaultdict(float)
        #: When a node that is waiting for a shard's answer last knew of a working primary there.
        self._primary_seen_at: dict[tuple[Node, str], float] = {}
        #: The time and the node of each promotion, and of each restart of a primary.
        self._new_primaries: list[tuple[float, str]] = []

    def on_event(self, node: Node, event: ProtocolEvent) -> None:
        """Record the steps of atomic migrations, and the events that their limits depend on."""
        now = self._cluster.now
        match event:
            case ReplicaSkipped(replica_id):
                node.log_action(f"skips {self._cluster.node_with_id(replica_id) or replica_id}")
                self._check_skip(node, replica_id)
                self._skipped_at[replica_id] = now
            case SyncStep.OLD_DATA_DROPPED:
                self.record_data_loss(node)
            case events.BecamePrimary() | PersistenceStep.DATA_LOADED:
                if node.gossip_state.myself.is_primary:
                    self._new_primaries.append((now, node.node_id))
            case HandoverAbandoned():
                for handover in [h for h in self._handovers if node.node_id in h.source_ids][-1:]:
                    self._check_abandonment(node, handover)
                    handover.is_abandoned = True
            case MigrationStepped(state, source_id, target_id):
                node.log_action(f"its migration is in the state {state}")
                if source_id == node.node_id:
                    self._on_export_step(node, state, target_id)

    def _on_export_step(self, source: Node, state: str, target_id: str) -> None:
        if state == "snapshotting" and (target := self._cluster.node_with_id(target_id)):
            self._exports[source, target_id] = self.new_migration(source, target)
        elif (export := self._exports.get((source, target_id))) is not None:
            if state == "failover-granted":
                self._handovers.append(export)
            elif state == "success":
                export.committed_at = self._cluster.now

    def new_migration(self, source: Node, target: Node) -> Migration:
        """Return a migration between two primaries that starts now."""
        shard_id = target.gossip_state.myself.shard_id
        outdated_copies = {
            replica: _all_writes(replica) - _all_writes(target)
            for replica in target.replicas
            if replica.is_loaded
        }
        return Migration(
            self._cluster.now, member_ids(source), member_ids(target), shard_id, outdated_copies
        )

    def record_data_loss(self, node: Node) -> None:
        """Record that a node has lost its files, or has dropped its data for a full sync."""
        self._data_lost_at[node.node_id] = self._cluster.now

    def handover_between(self, owner_id: str, node: Node, tag: str) -> Migration | None:
        """Return the handover that entitles a node to take a slot from its owner."""
        for handover in reversed(self._handovers):
            if tag in handover.tags:
                break
            if owner_id in handover.source_ids and handover.target_ids & member_ids(node):
                return handover
        return None

    def last_handover_of(self, node: Node, tag: str) -> Migration | None:
        """Return the latest handover of a slot to or from a node's shard."""
        for handover in reversed(self._handovers):
            if tag in handover.tags and node.node_id in handover.source_ids | handover.target_ids:
                return handover
        return None

    # --- the limits -------------------------------------------------------------------------------

    def record_conditions_of_limits(self) -> None:
        """Record which members are in sync, and which shards could answer a source."""
        now = self._cluster.now
        for node in self._cluster.nodes:
            if not (node.is_up and node.is_loaded):
                continue
            if self._is_in_sync(node):
                self._in_sync_at[node.node_id] = now
                self._ledger.outdated_copies[node].clear()
            state = node.gossip_state
            for other in state.other_members() if state.slot_record.release else ():
                if other.is_primary and not other.is_failed and state.myself.is_primary:
                    self._primary_seen_at[node, other.shard_id] = now

    def _is_in_sync(self, node: Node) -> bool:
        primary = node.primary
        replication = node.server_state_machine.replication
        return (
            primary is not None
            and primary.has_opened_ports
            and replication.is_link_up
            and replication.offset == primary.server_state_machine.replication.offset
            and not self._cluster.was_disturbed([node, primary], self._cluster.now)
        )

    def _check_skip(self, primary: Node, member_id: str) -> None:
        """Check that a skipped member is marked as failed, or out of sync for `repl-timeout`."""
        lag_s = self._cluster.now - self._in_sync_at[member_id]
        timeout_s = primary.server_state_machine.config.repl_timeout
        if lag_s < timeout_s - 1 and not primary.gossip_state.nodes[member_id].is_failed:
            member = self._cluster.node_with_id(member_id) or member_id
            text = f"{primary} skipped {member}, which hasn't failed, and was in sync"
            self._reporter.fail_job("settling", f"{text} {lag_s:.1f} s ago")

    def _check_abandonment(self, source: Node, handover: Migration) -> None:
        """Check that the target's shard has been removed, or has had no primary for long enough."""
        shard_id = handover.target_shard_id
        if not any(each.shard_id == shard_id for each in source.gossip_state.other_members()):
            return
        seen_at = max(handover.started_at, self._primary_seen_at.get((source, shard_id), 0))
        waited_s = self._cluster.now - seen_at
        limit_s = _GIVE_UP_TIMEOUTS * self._settings.node_timeout_s - _TICK_MARGIN_S
        if waited_s < limit_s or source.server_state_machine.config.cluster_give_up == "never":
            text = f"{source} gave up on a shard that had a primary {waited_s:.1f} s ago"
            self._reporter.fail_job("handover", text)

    def may_lack_record(self, node_id: str, migration: Migration) -> bool:
        """Return whether a node may be missing something that its shard has settled."""
        return node_id not in migration.source_ids | migration.target_ids or (
            max(self._skipped_at[node_id], self._data_lost_at[node_id]) >= migration.started_at
        )

    def dispute_cause(self, handover: Migration | None) -> LossCause | None:
        """Return the limit under which both shards of a handover may serve its slots."""
        if handover is None:
            return None
        if handover.is_abandoned:
            return LossCause.OVERRIDDEN_MIGRATION
        for at_s, node_id in self._new_primaries:
            if (
                handover.started_at <= at_s < handover.committed_at
                and node_id in handover.source_ids | handover.target_ids
                and self.may_lack_record(node_id, handover)
            ):
                return LossCause.MISSING_RECORD
        return None

    def moved_writes(self, tokens: set[bytes]) -> set[bytes]:
        """Return those of some writes that came to their shard in a migration."""
        return tokens & self._moves.keys()

    def check_missing_moved_writes(self, node: Node, tag: str, missing: set[bytes]) -> None:
        """Check a new primary that is missing moved writes. No ordinary cause excuses that."""
        lost_at = self._data_lost_at[node.node_id]
        moves = self._moves
        if vouched := {w for w in missing if node.node_id in moves[w][1] and lost_at < moves[w][0]}:
            text = f"{node} serves without the moved {self._ledger.describe_oldest_write(vouched)}"
            self._reporter.fail_job("migration", f"{text}, although it wasn't skipped")
        elif missing:
            is_unsaved = lost_at > -inf and not self._settings.has_aof
            cause = LossCause.UNSAVED_MIGRATION if is_unsaved else LossCause.MISSING_RECORD
            self._ledger.permit_loss(tag, missing, cause, node)

    # --- moving writes ----------------------------------------------------------------------------

    def record_move(self, migration: Migration, target: Node, tag: str, tokens: set[bytes]) -> None:
        """Check that the target's shard has settled writes for which it is now responsible."""
        since = migration.started_at
        members = migration.target_ids & (
            member_ids(target) if target.is_loaded else migration.target_ids
        )
        vouching = {each for each in members if not self.may_lack_record(each, migration)}
        self._moves |= dict.fromkeys(tokens, (since, vouching))
        for replica, copy in migration.outdated_copies.items():
            if replica.is_loaded and replica.node_id in vouching:
                self._ledger.outdated_copies[replica] -= tokens
            else:
                self._ledger.outdated_copies[replica] |= tokens & copy
        old = {each for each in tokens if self._ledger.writes[each].acknowledged_at_s < since}
        may_skip_copy = target.directives.get("cluster_give_up") != "never"
        for member_id in sorted(members):
            if member_id in vouching:
                self._check_settled(member_id, tag, tokens)
            elif not may_skip_copy and self._data_lost_at[member_id] < since:
                self._check_settled(member_id, tag, old)

    def _check_settled(self, member_id: str, tag: str, tokens: set[bytes]) -> None:
        node = self._cluster.node_with_id(member_id)
        places = {}
        if node is not None and node.is_loaded:
            places["memory"] = stored_writes.tokens_in_memory(node, tag)
        if self._settings.has_aof and (disk := self._ledger.disk_by_node_id.get(member_id)):
            places["synced AOF"] = stored_writes.tokens_in_aof(disk, is_synced=True)
        for place, found in places.items():
            if missing := tokens - found:
                text = f"{self._ledger.describe_oldest_write(missing)} has moved, but isn't in the"
                self._reporter.fail_job("settling", f"{text} {place} of {node or member_id}")


def _all_writes(node: Node) -> set[bytes]:
    tags = stored_writes.TRACKED_TAGS
    return set().union(*(stored_writes.tokens_in_memory(node, tag) for tag in tags))


def member_ids(node: Node) -> set[str]:
    """Return the members of a node's shard, in that node's view."""
    state = node.gossip_state
    return {each.node_id for each in state.nodes.values() if each.shard_id == state.myself.shard_id}
