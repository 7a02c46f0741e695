"""Connects all invariants to a cluster's events, steps and replies."""

from itertools import count
from typing import Final

from clustrio.node.protocol_events import PlanStepStarted, ProtocolEvent
from clustrio.slots.history import includes_all_writes

from ..clients import SimCoroutine
from ..cluster import Cluster, Node
from ..swarm import ClusterKind, Settings
from . import stored_writes
from .availability import AvailabilityChecks
from .consensus import ConsensusChecks
from .elections import ElectionChecks
from .failure_detection import FailureDetectionChecks
from .known_limits import KnownLimit
from .ledger import LossCause, WriteLedger
from .outages import OutageChecks
from .owners import SlotOwnerChecks
from .replication import ReplicationChecks
from .report import ViolationReporter

_INSPECTIONS_PER_AOF_CHECK: Final = 5


class InvariantChecks:
    """The invariants of one run. They observe the nodes without affecting them."""

    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        self._cluster = cluster
        self._settings = settings
        report = ViolationReporter(cluster)
        self.violation_reporter = report
        ledger = WriteLedger(cluster, settings, report)
        self.ledger = ledger
        self._consensus = ConsensusChecks(cluster, settings, ledger, report)
        self._elections = ElectionChecks(report)
        self._failure_detection = FailureDetectionChecks(cluster, settings, report)
        self._replication = ReplicationChecks(report)
        self.availability = AvailabilityChecks(cluster, settings)
        self.outages = OutageChecks(cluster, settings)
        #: None in a durable cluster, which may lose nothing, and until the cluster has formed.
        self.slot_owner_checks: SlotOwnerChecks | None = None
        cluster.event_observers.append(self._on_event)

    def start(self) -> None:
        """Start following the tracked slots, once the cluster has formed."""
        if self._settings.kind is not ClusterKind.DURABLE:
            self.slot_owner_checks = SlotOwnerChecks(
                self._cluster, self._settings, self.ledger, self.violation_reporter
            )
        self._cluster.spawn(self._inspect_periodically())

    def _on_event(self, node: Node, event: ProtocolEvent) -> None:
        self.ledger.on_event(node, event)
        self.availability.on_event(node, event)
        if node.disk not in self.ledger.unreadable_disks:
            self._replication.on_event(node, event)
        if isinstance(event, PlanStepStarted) and event.kind in ("detach", "follow"):
            self._check_last_replica_stays(node)
        if self._settings.kind is ClusterKind.DURABLE:
            self._consensus.on_event(node, event)
        elif self.slot_owner_checks is not None:
            self._elections.on_event(node, event)
            self.outages.on_event(node, event)
            self._failure_detection.on_event(node, event)
            self.slot_owner_checks.on_event(node, event)

    def _check_last_replica_stays(self, node: Node) -> None:
        """Check that the planner doesn't reduce a shard to a single copy of its data."""
        primary = node.primary
        if primary is None or not (primary.has_opened_ports and self._truly_owned_slots(primary)):
            return
        has_replicated_data = (
            node.server_state_machine.replication.is_link_up
            and primary.server_state_machine.keyspace.key_count()
        )
        known = primary.gossip_state.replicas_of(primary.gossip_state.myself)
        has_sibling = any(each.node_id != node.node_id for each in known)
        if has_replicated_data and node.shape[1] and not has_sibling:
            self.violation_reporter.fail_job(
                "last replica", f"{node} leaves {primary} without a replica"
            )

    def _truly_owned_slots(self, primary: Node) -> int:
        """Return the slots of a primary, without those that have moved while it was cut off."""
        myself = primary.gossip_state.myself
        mask = myself.slot_mask
        for node in self._cluster.nodes:
            if node.is_loaded and node.gossip_state.myself.config_epoch > myself.config_epoch:
                mask &= ~node.gossip_state.myself.slot_mask
        return mask

    def on_power_failure_before_loading(self, node: Node) -> None:
        """Record that the unsynced writes of a node's previous process may be lost."""
        if self.slot_owner_checks is not None and not self._settings.syncs_every_write:
            self.slot_owner_checks.on_unsynced_writes_lost(node)

    def on_step(self, node: Node) -> None:
        """Check a node that has run until it would block."""
        if self.slot_owner_checks is not None:
            self._elections.on_step(node)
            self.slot_owner_checks.on_step(node)
        self._replication.on_step(node)

    def on_exit(self, node: Node) -> None:
        """Record the end of a node's process."""
        self._consensus.on_exit(node)
        self.availability.record_data(node)
        if self.slot_owner_checks is not None:
            self.slot_owner_checks.on_exit(node)

    def _inspect_periodically(self) -> SimCoroutine[None]:
        interval_s = 0.2 * self._settings.node_timeout_s**0.5
        for number in count():
            self.check_all_nodes()
            self._replication.check_lag(self._cluster)
            for node in self._cluster.nodes if number % _INSPECTIONS_PER_AOF_CHECK == 0 else ():
                if node.is_up and node.is_loaded:
                    self.ledger.check_aof(node)
            yield interval_s

    def check_all_nodes(self) -> None:
        """Compare the memory of all nodes with the ledger."""
        for node in self._cluster.nodes:
            if node.is_up and node.is_loaded:
                self.ledger.check_writes_in_memory(node)
        if self.slot_owner_checks is None:
            self._consensus.check_primary_leases()
        else:
            self.slot_owner_checks.check_owners_and_rivals()
            self.slot_owner_checks.migration_checks.record_conditions_of_limits()
            self.slot_owner_checks.promotion_checks.record_health()

    # --- replies, at the moment a node sends them -------------------------------------------------

    def reply_loss_cause(
        self, node: Node, key: str, sent_s: float, *, is_write: bool
    ) -> LossCause | None:
        """Return why a reply may be stale or its write lost, or None if the reply counts."""
        if self.slot_owner_checks is None:
            return None
        return self.slot_owner_checks.reply_loss_cause(node, key, sent_s, is_write=is_write)

    def on_write(self, node: Node, key: str, token: bytes, sent_s: float) -> bool:
        """Check and record an acknowledged write. Return whether the reply counts."""
        settings = self._settings
        cause = self.reply_loss_cause(node, key, sent_s, is_write=True)
        self.ledger.add(token, key, node, cause)
        if settings.kind is ClusterKind.DURABLE:
            self._consensus.check_acked_write_on_disk(node, token)
            return True
        self._elections.on_write(node, sent_s)
        if self.slot_owner_checks is not None:
            self.slot_owner_checks.on_write(node, stored_writes.tag_of(key), token)
        is_synced = settings.syncs_every_write
        is_promised = is_synced or (settings.has_aof and not self.ledger.has_disk_fault(node))
        if is_promised and not stored_writes.is_in_aof(node.disk, token, is_synced=is_synced):
            text = f"{node} acknowledged {token.decode()} before it was in the AOF"
            self.violation_reporter.fail_job("reply on disk", text)
        return cause is None

    def writes_request_must_see(self, key: str, sent_s: float) -> set[bytes]:
        """Return the writes to a key that a request sent at some time must see."""
        writes = self.ledger.writes
        required = self.ledger.required_writes_by_hash_tag[stored_writes.tag_of(key)]
        return {
            each
            for each in required
            if writes[each].key == key and writes[each].acknowledged_at_s < sent_s
        }

    def on_read(self, node: Node, key: str, value: bytes, sent_s: float) -> None:
        """Check the value that a node returns for a key."""
        if self.reply_loss_cause(node, key, sent_s, is_write=False) is not None:
            return
        if missing := self.writes_request_must_see(key, sent_s).difference(
            stored_writes.find_tokens(value)
        ):
            text = f"{node} returned {key} without {self.ledger.describe_oldest_write(missing)}"
            self.violation_reporter.fail_job("stale read", text)

    def on_replica_read(self, node: Node, key: str, value: bytes, sent_s: float) -> None:
        """Check a replica's value for a key that was replicated before the first fault.

        Its slot may have moved since. As in Redis, a replica may return nil until it has synced.
        """
        owners = self.slot_owner_checks
        if owners is not None and owners.follows_restarted_owner(node, stored_writes.tag_of(key)):
            return
        is_synced = node.server_state_machine.replication.is_synced
        if is_synced and not value and self.writes_request_must_see(key, sent_s):
            limit = KnownLimit.DISCONNECTED_REPLICA if _has_missed_rollback(node) else None
            text = f"{node} reported {key} as missing"
            with self.violation_reporter.attribute_to(limit):
                self.violation_reporter.fail_job("replica read", text)


def _has_missed_rollback(replica: Node) -> bool:
    """Return whether a replica is disconnected, and has writes that its primary has lost."""
    primary = replica.primary
    if primary is None or not primary.is_loaded:
        return False
    ours, theirs = (node.server_state_machine.replication for node in (replica, primary))
    is_covered = includes_all_writes(theirs.lineage.history, ours.lineage.history)
    return not ours.is_link_up and not is_covered
