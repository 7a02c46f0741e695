"""Applies cluster state changes to the clients of a node."""

from collections.abc import Collection

from ...gossip.protocol.messages import NodeId
from ..dispatch.gate import Gate
from ..dispatch.holds import FOREVER_MS, PauseMode, RequestHolds
from ..features.blocking import BlockedClients
from ..features.leases import Leases
from ..features.maintenance import MaintenanceNotifier
from ..features.pubsub import PubSub
from ..features.watching import WatchedKeys
from .routing import Routing


class ClusterClients:
    """The cluster's interface to blocked clients, watches, subscriptions, leases and pauses."""

    def __init__(
        self,
        gate: Gate,
        holds: RequestHolds,
        blocked: BlockedClients,
        pubsub: PubSub,
        leases: Leases,
        watched_keys: WatchedKeys,
        maintenance: MaintenanceNotifier,
    ) -> None:
        self._gate = gate
        self._request_holds = holds
        self.blocked = blocked
        self._leases = leases
        self._watched_keys = watched_keys
        self._maintenance = maintenance
        self.announce_migrating = maintenance.announce_migrating
        #: Delivers a message that another node has published: (channel, message, sharded).
        self.deliver_published_message = pubsub.deliver_from_cluster
        #: Cancels subscriptions to shard channels whose slots belong to another shard.
        self.cancel_shard_subscriptions = pubsub.on_slots_lost
        #: Postpones data requests while it is unclear which node should serve them.
        self.hold_data_requests = holds.hold_data_requests
        #: Suspends expiration and eviction.
        self.suspend_expiry_and_eviction = holds.suspend_expiry_and_eviction
        #: Revokes leases in slots that other nodes may write to.
        self.revoke_leases = leases.on_slots_lost

    @property
    def has_keys_being_migrated(self) -> bool:
        """Whether any keys are being sent to another node."""
        return self._request_holds.are_keys_locked

    def on_slots_moved_away(self, slots: Collection[int]) -> None:
        """Invalidate the watches and leases in slots that have moved to another shard."""
        self._watched_keys.on_slots_lost(set(slots))
        self._leases.on_slots_lost(slots)

    def announce_migrated(
        self, routing: Routing, slots: Collection[int], source_id: NodeId, target_id: NodeId
    ) -> None:
        """Send a maintenance notification about slots that have moved to another shard."""
        if self._maintenance.has_subscribers:
            source, target = map(routing.endpoints_of, (source_id, target_id))
            self._maintenance.announce_migrated(source, target, slots)

    def reset_slot_stats(self, slots: Collection[int]) -> None:
        """Discard the load that was measured under the slots' previous owner."""
        if self._gate.slot_stats is not None:
            self._gate.slot_stats.reset_slots(slots)

    def pause_writes(self) -> None:
        """Pause writes until the gossip core ends the manual failover."""
        # Pauses expire by the wall clock, which could jump ahead while the replica can still win.
        self._request_holds.pause("failover", PauseMode.WRITE, FOREVER_MS)

    def resume_writes(self) -> None:
        """Resume writes after a manual failover."""
        self._request_holds.resume("failover")

    def set_writes_held(self, is_held: bool) -> None:
        """Postpone writes while this primary may have been replaced, or release them."""
        if is_held:
            self._request_holds.pause("out_of_contact", PauseMode.WRITE, FOREVER_MS)
        else:
            self._request_holds.resume("out_of_contact")
