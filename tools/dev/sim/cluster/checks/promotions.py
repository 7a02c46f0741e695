"""Checks that the node that gets a slot was the right choice, outside durable shards."""

from collections import defaultdict
from collections.abc import Iterator
from math import inf
from typing import Final, NamedTuple

from clustrio.gossip.model import events
from clustrio.gossip.model.reasons import RoleChangeReason
from clustrio.node.protocol_events import PersistenceStep, ProtocolEvent, SyncStep
from clustrio.slots.history import NO_TIP, is_ahead

from ..cluster import Cluster, Node
from ..swarm import Settings
from ..system.world import Process
from . import stored_writes
from .known_limits import KnownLimit
from .ledger import LossCause, WriteLedger
from .report import ViolationReporter
from .stored_writes import TRACKED_TAGS

#: How long a manual failover may last.
_HANDOVER_TIMEOUT_S: Final = 5.0
#: How long a restarted node may need to connect to the others.
_RECONNECT_GRACE_S: Final = 0.3
#: The writes that a failover before the node timeout may roll back.
_FAST_FAILOVER_LOSS_S: Final = 1.0
#: How long after such a failover the old primary may still serve reads.
_FAST_FAILOVER_STALE_READS_S: Final = 1.1

#: A primary's process, its config epoch, and the tag of one of its slots.
_Claim = tuple[Process, int, str]


class Promotion(NamedTuple):
    """How a replica became a primary."""

    former_primary_id: str | None
    is_takeover: bool
    #: Whether an operator chose the replica with CLUSTER FAILOVER FORCE.
    is_forced: bool
    #: Whether the former primary had agreed to pause its clients.
    is_planned: bool
    started_at_s: float


class PromotionChecks:
    """Compares each new owner with the other copies of its shard."""

    def __init__(
        self, cluster: Cluster, settings: Settings, ledger: WriteLedger, report: ViolationReporter
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._ledger = ledger
        self._reporter = report
        #: The last time at which no fault was active, and all links had recovered.
        self._last_fault_free_at = 0.0
        #: When an operator last sent CLUSTER FAILOVER FORCE to each node.
        self.forced_failover_at: dict[Node, float] = {}
        self._manual_failover_started_at: dict[Node, float] = {}
        self._is_election_manual_by_node: dict[Node, bool] = {}
        self._is_failover_forced_by_node: dict[Node, bool] = {}
        self._election_scheduled_at: dict[Node, float] = {}
        #: The candidates that last requested votes before the node timeout.
        self._fast_candidates: set[Node] = set()
        #: The nodes whose last promotion came before the node timeout.
        self.early_winner_ids: set[str] = set()
        #: Whether a primary has voted before the node timeout, although it had been replaced.
        self.has_early_vote_of_replaced_primary = False
        #: The IDs that each node has ever forgotten, and those that were still gone at its start.
        self._forgotten_ids: defaultdict[Node, set[str]] = defaultdict(set)
        self._forgotten_ids_at_start: defaultdict[Node, set[str]] = defaultdict(set)
        #: The last time at which no node can have been waiting for another one to time out.
        self._healthy_at = -inf
        #: When a fast candidate has overridden a claim, and the time of its first lost write.
        self._fast_failover_at: dict[_Claim, float] = {}
        self._first_lost_write_at: dict[_Claim, float] = {}
        #: For each candidate, the writes that its siblings had when it scheduled its election.
        self._sibling_writes_at_election: dict[Node, dict[tuple[Node, str], set[bytes]]] = {}
        #: The shards with which each process has been in sync.
        self._synced_process_shard_pairs: set[tuple[Process, str]] = set()
        for node in cluster.nodes:
            self.on_event(node, SyncStep.LINK_UP)

    def record_fault_free(self) -> None:
        """Record that all earlier faults and commands have had their effect."""
        self._last_fault_free_at = self._cluster.now
        self.forced_failover_at.clear()

    def record_health(self) -> None:
        """Record the time if all nodes are running, and no fault can still affect the links."""
        cluster = self._cluster
        since_s = cluster.now - 3 * self._settings.node_timeout_s - 3
        if not cluster.was_disturbed(cluster.nodes, since_s) and all(
            node.is_up and node.started_at <= max(0, since_s) for node in cluster.nodes
        ):
            self._healthy_at = cluster.now

    def on_event(self, node: Node, event: ProtocolEvent) -> None:
        """Record the steps that lead to a promotion."""
        now = self._cluster.now
        match event:
            case SyncStep.LINK_UP | SyncStep.SNAPSHOT_LOADED:
                self._synced_process_shard_pairs.add(
                    (node.process, node.gossip_state.myself.shard_id)
                )
            case events.ManualFailoverStarted(node.node_id):
                self._manual_failover_started_at[node] = now
                # A primary that shuts down also uses FORCE, but only once the replica is in sync.
                manual = node.gossip_state.manual_failover
                forced_at = self.forced_failover_at.get(node, -inf)
                may_be_forced = (
                    now < forced_at + _HANDOVER_TIMEOUT_S + 4 * self._settings.node_timeout_s
                )
                self._is_failover_forced_by_node[node] = may_be_forced and (
                    manual is None or manual.can_start_election
                )
            case events.VotesAsked():
                self._on_votes_requested(node)
            case events.VoteGranted(candidate_id) if self._has_successor(node):
                is_early = self._cluster.node_with_id(candidate_id) in self._fast_candidates
                self.has_early_vote_of_replaced_primary |= is_early
            case events.BecamePrimary() if node in self._fast_candidates:
                self.early_winner_ids.add(node.node_id)
            case events.BecamePrimary():
                self.early_winner_ids.discard(node.node_id)
            case events.NodeForgotten(node_id):
                self._forgotten_ids[node].add(node_id)
            case PersistenceStep.DATA_LOADED:
                member_ids = node.gossip_state.nodes.keys()
                self._forgotten_ids_at_start[node] = self._forgotten_ids[node] - member_ids
            case events.ElectionEnded() | events.BecameReplica():
                self._fast_candidates.discard(node)
            case events.ElectionScheduled():
                self._election_scheduled_at[node] = now
                election = node.gossip_state.elections.candidacy
                self._is_election_manual_by_node[node] = election is not None and election.is_manual
                siblings = self._replicas_of(node.gossip_state.myself.replica_of)
                self._sibling_writes_at_election[node] = {
                    (each, tag): stored_writes.tokens_in_memory(each, tag)
                    for each in siblings
                    for tag in TRACKED_TAGS
                }

    def _has_successor(self, primary: Node) -> bool:
        """Return whether another node of a primary's shard claims its slots with a newer epoch."""
        myself = primary.gossip_state.myself
        views = (node.gossip_state.myself for node in self._cluster.nodes if node.is_loaded)
        return any(
            each.shard_id == myself.shard_id
            and each.slot_mask & myself.slot_mask
            and each.config_epoch > myself.config_epoch
            for each in views
        )

    def _on_votes_requested(self, node: Node) -> None:
        """Check a candidate against the reports that it has received, even during other faults."""
        state = node.gossip_state
        primary = state.primary_of(state.myself)
        if primary is None or state.manual_failover is not None:
            return
        # The candidate may be wrong in believing that the node timeout has passed.
        is_early = self._cluster.now < self._healthy_at + 0.9 * self._settings.node_timeout_s
        if (primary.is_fast_failure or is_early) and not primary.requests_replacement:
            self._fast_candidates.add(node)
        # A sibling with newer data only gets the time for one election.
        waited_s = self._cluster.now - self._election_scheduled_at.get(node, -inf)
        if waited_s >= 2 * max(self._settings.node_timeout_s, 1):
            return
        own_tip = node.cluster_part.history_tip() or NO_TIP
        for sibling in state.replicas_of(primary):
            tip = None if sibling.data_report is None else sibling.data_report.history_tip
            if tip is not None and not sibling.is_failing and is_ahead(tip, own_tip):
                text = f"{node} requested votes, although {sibling.ip} has reported newer data"
                self._reporter.fail_job("promotion", text)

    def check_fast_failover_loss(
        self, node: Node, missing: set[bytes], owned_since: float, old_claim: _Claim
    ) -> None:
        """Check that a failover before the node timeout has lost at most a second of writes."""
        times = [self._ledger.writes[each].acknowledged_at_s for each in missing]
        times = [each for each in times if each >= owned_since]
        lost_s = max(times) - min(times) if times else 0
        if node not in self._fast_candidates:
            return
        self._fast_failover_at[old_claim] = self._cluster.now
        if times:
            self._first_lost_write_at[old_claim] = min(times)
        if lost_s > _FAST_FAILOVER_LOSS_S:
            text = f"{node} was elected before the node timeout without {lost_s:.2f} s of writes"
            self._reporter.fail_job("promotion", text)

    def check_reply_after_fast_failover(
        self, node: Node, tag: str, sent_s: float, *, is_write: bool
    ) -> None:
        """Check that a replaced primary that is still running stays within the same bounds."""
        claim = node.process, node.gossip_state.myself.config_epoch, tag
        if claim not in self._fast_failover_at:
            return
        if is_write:
            # The loss starts with an acknowledgment. The request may be much older, for example if
            # it was sent while the machine was suspended.
            lost_s = sent_s - self._first_lost_write_at.setdefault(claim, self._cluster.now)
            if lost_s > _FAST_FAILOVER_LOSS_S:
                text = f"{node} has lost {lost_s:.2f} s of writes to {tag} in a fast failover"
                self._reporter.fail_job("fencing", text)
        elif (late_s := sent_s - self._fast_failover_at[claim]) > _FAST_FAILOVER_STALE_READS_S:
            text = f"{node} served {tag} {late_s:.2f} s after a fast failover"
            self._reporter.fail_job("stale read", text)

    def classify_promotion(self, node: Node, event: events.BecamePrimary) -> Promotion:
        """Classify a promotion."""
        is_takeover = event.reason is RoleChangeReason.TAKEOVER
        started_s = self._manual_failover_started_at.get(node, -inf)
        is_manual = self._is_election_manual_by_node.pop(node, False) and not is_takeover
        is_forced = is_manual and self._is_failover_forced_by_node[node]
        former = self._cluster.node_with_id(event.former)
        has_paused = former is not None and former.started_at < started_s
        is_planned = is_manual and not is_forced and has_paused
        return Promotion(event.former, is_takeover, is_forced, is_planned, started_s)

    def check_promoted_replica(
        self, node: Node, tag: str, missing: set[bytes], promotion: Promotion, is_disk_gone: bool
    ) -> LossCause | None:
        """Check a promoted replica, and return why it may be missing writes."""
        if promotion.is_planned:
            return None
        is_empty = not stored_writes.tokens_in_memory(node, tag)
        if missing and promotion.is_takeover:
            self._check_takeover(node, tag, missing, is_disk_gone)
        elif missing and is_empty and self._is_avoidably_empty(node, tag, promotion):
            text = f"{node} was elected without any data of its shard, such as"
            self._reporter.fail_job(
                "promotion", f"{text} {self._ledger.describe_oldest_write(missing)}"
            )
        if missing and not promotion.is_forced:
            self._check_siblings(node, tag, missing, promotion)
        if promotion.is_takeover:
            return LossCause.LOST_DISK if is_empty else LossCause.TAKEOVER
        return LossCause.FAILOVER

    def _has_synced(self, node: Node) -> bool:
        return (node.process, node.gossip_state.myself.shard_id) in self._synced_process_shard_pairs

    def _is_avoidably_empty(self, node: Node, tag: str, promotion: Promotion) -> bool:
        """Return whether a node without any data has replaced a primary that may have some."""
        if self._has_synced(node) or node.server_state_machine.keyspace.key_count():
            return False
        former = self._cluster.node_with_id_even_if_down(promotion.former_primary_id)
        if former is None or not former.gossip_state.myself.requests_replacement:
            return True
        return bool(stored_writes.tokens_in_memory(former, tag))

    def promotable_writes(self, replica: Node, tag: str) -> set[bytes]:
        """Return a replica's writes, unless it has loaded them although it has no persistence.

        Such a snapshot may be of any age, so the replica sets it aside instead of serving it.
        """
        config = replica.server_state_machine.config
        must_be_ranked = config.appendonly or config.save or self._has_synced(replica)
        if not must_be_ranked and replica.cluster_part.history_tip() == NO_TIP:
            return set()
        return stored_writes.tokens_in_memory(replica, tag)

    def _check_takeover(
        self, node: Node, tag: str, missing: set[bytes], is_disk_gone: bool
    ) -> None:
        text = f"{node} took over {tag} without {self._ledger.describe_oldest_write(missing)}"
        if self._settings.has_aof and not is_disk_gone:
            self._reporter.fail_job("promotion", f"{text}, although its primary still has its disk")
        if stored_writes.tokens_in_memory(node, tag):
            return
        for other in self._cluster.nodes:
            is_available = other.is_up and other.is_loaded and self._is_reachable(other, node)
            # Another shard may have loaded a snapshot from before it gave the slot away.
            is_member = (
                is_available
                and other.gossip_state.myself.shard_id == node.gossip_state.myself.shard_id
            )
            if is_member and missing & self.promotable_writes(other, tag) and other.primary:
                self._reporter.fail_job("promotion", f"{text}, although {other} has a copy")

    def _check_siblings(
        self, node: Node, tag: str, missing: set[bytes], promotion: Promotion
    ) -> None:
        earlier = self._sibling_writes_at_election.get(node, {})
        others = [each for each in self._cluster.nodes if each.has_opened_ports]
        others = [each for each in others if each.node_id != promotion.former_primary_id]
        for sibling in self._replicas_of(promotion.former_primary_id):
            newer = missing & self.promotable_writes(sibling, tag)
            if not promotion.is_takeover:
                newer &= earlier.get((sibling, tag), set())
            if not newer or not self._is_reachable(sibling, node):
                continue
            oldest_write = self._ledger.describe_oldest_write(newer)
            text = f"{node} was promoted, although {sibling} has {oldest_write}"
            is_only_fault = len(others) + 1 >= len(
                self._cluster.nodes
            ) and self._has_no_recent_faults(others)
            is_settled = is_only_fault and all(
                n.started_at < self._recent_fault_cutoff_time for n in others
            )
            # A restarted sibling receives no writes, so its reports can't be out of date.
            if is_settled or not sibling.server_state_machine.replication.is_synced:
                self._reporter.fail_job("promotion", text)

    def check_restart_missing_writes(self, node: Node, tag: str, missing: set[bytes]) -> None:
        """Check a primary that serves again after a restart, but is missing writes."""
        for replica in self._replicas_of(node.node_id) if missing else ():
            newer = missing & self.promotable_writes(replica, tag)
            if not newer or not self._is_reachable(replica, node):
                continue
            oldest_write = self._ledger.describe_oldest_write(newer)
            text = f"{node} serves again, although {replica} has {oldest_write}"
            was_forgotten = replica.node_id in self._forgotten_ids_at_start[node]
            limit = KnownLimit.FORGOTTEN_REPLICA if was_forgotten else None
            with self._reporter.attribute_to(limit):
                self._reporter.fail_job("promotion", text)

    def _replicas_of(self, primary_id: str | None) -> Iterator[Node]:
        for node in self._cluster.nodes:
            if node.is_up and node.is_loaded and node.gossip_state.myself.replica_of == primary_id:
                yield node

    @property
    def _recent_fault_cutoff_time(self) -> float:
        """The time after which a fault may still affect the links, because TCP backs off."""
        return max(
            self._last_fault_free_at, self._cluster.now - 3 * self._settings.node_timeout_s - 3
        )

    def _has_no_recent_faults(self, nodes: list[Node]) -> bool:
        return not self._cluster.was_disturbed(nodes, self._recent_fault_cutoff_time)

    def _is_reachable(self, node: Node, other: Node) -> bool:
        is_started = node.started_at < self._cluster.now - _RECONNECT_GRACE_S
        are_members = (
            node.node_id in other.gossip_state.nodes and other.node_id in node.gossip_state.nodes
        )
        return (
            node is not other
            and is_started
            and are_members
            and self._has_no_recent_faults([node, other])
        )
