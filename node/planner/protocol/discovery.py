"""Node discovery: find the other nodes of this cluster by host name, and meet them.

`probing` finds out which node is at each address. What a node does with the replies depends on
whether it has a cluster, which it then keeps until CLUSTER RESET:

* An unconfigured node joins or creates a cluster; see `joining`.
* A member runs CLUSTER MEET for the nodes of its own cluster, and reports those of other clusters.
"""

from collections.abc import Collection, Mapping
from typing import Final

from ....gossip.protocol.messages import NodeId
from ....slots.address import Address
from .consent import ConsentPromise
from .host import Peer, PlannerHost, Settings
from .joining import Joiner, has_same_seeds
from .messages import Declaration, Identity, Probe
from .probing import IDLE_PROBE_INTERVAL_MS, Prober, ProbeReply, format_bus_address

#: Longer than typical DNS cache TTLs.
SPLIT_CLUSTER_CONFIRM_MS: Final = 30_000


def is_from_own_cluster(
    reply: ProbeReply, declaration: Declaration, peers: Mapping[NodeId, Peer]
) -> bool:
    """Return whether the reply came from a node of this cluster.

    Members of a manually created cluster only agree on its ID once they are connected.
    """
    theirs = reply.identity.declaration
    if theirs is None or theirs.is_other_cluster_than(declaration):
        return False
    return theirs.cluster_id == declaration.cluster_id or reply.node_id in peers


class Discovery:
    """Handles probes and their replies, and finds the nodes that a member doesn't know yet."""

    def __init__(self, host: PlannerHost, promise: ConsentPromise, settings: Settings) -> None:
        self._host = host
        self.prober = Prober(host, settings)
        #: Only used while the node is unconfigured.
        self.joiner = Joiner(host, self.prober, promise)
        #: Identifies the last reply from each address that was considered for CLUSTER MEET.
        self._handled_probe_sent_at: dict[Address, int] = {}
        #: Nodes of another cluster that we resolve to and that resolve to us, and when each was
        #: detected.
        self._other_cluster_seen_at: dict[Address, int] = {}
        #: An error message if one host name is proven to resolve to two clusters, otherwise None.
        self.split_cluster_error: str | None = None

    # ---- probes ----

    def on_probe(
        self, sender: NodeId, address: Address, probe: Probe, ours: Declaration | None, now: int
    ) -> Identity:
        """Answer a probe. The sender is unauthenticated, so it is only probed in return."""
        prober = self.prober
        settings = prober.settings
        prober.reset_backoff(address)
        # Ignore return probes, or two unrelated nodes would keep probing each other forever.
        if sender != self._host.node_id and not probe.is_return_probe:
            expires_at = now + 2 * settings.consent_timeout_ms
            if ours is not None:
                prober.add_inbound_prober(address, expires_at + IDLE_PROBE_INTERVAL_MS)
            elif has_same_seeds(settings, probe):
                prober.add_inbound_prober(address, expires_at)
        may_consent = probe.wants_to_create_cluster and ours is None
        consents = may_consent and self.joiner.try_grant_consent(sender, probe, now)
        return Identity(probe.sent_at, settings.node_name, ours, consents, settings.seeds_checksum)

    def on_probe_reply(
        self, sender: NodeId, address: Address, identity: Identity, now: int
    ) -> None:
        """Record the reply to a probe."""
        prober = self.prober
        if sender == self._host.node_id:
            prober.own_addresses.add(address)
        elif 0 <= now - identity.probe_sent_at <= prober.settings.probe_timeout_ms:
            prober.record_reply(address, ProbeReply(sender, identity, now))
            if identity.consents_to_new_cluster:
                self.joiner.on_consent(sender, identity.probe_sent_at)

    # ---- nodes of this cluster ----

    def discover_members(
        self,
        ours: Declaration,
        peers: Mapping[NodeId, Peer],
        connected_addresses: Collection[Address],
        interval_ms: int,
        now: int,
    ) -> None:
        """Discover and meet this cluster's nodes, except for those at `connected_addresses`."""
        prober = self.prober
        # A member that is connected but sends no status may have forgotten this node.
        linked = [peer.address for peer in peers.values() if peer.outbound_link_id is not None]
        addresses = prober.refresh_addresses(interval_ms, now, linked)
        to_probe = [each for each in addresses if each not in connected_addresses]
        prober.probe_due_addresses(
            to_probe,
            interval_ms,
            now,
            member_addresses=linked,
            seeds_checksum=prober.settings.seeds_checksum,
        )
        self._detect_split_cluster(self._other_complete_clusters(ours, peers), now)
        handled = self._handled_probe_sent_at
        self._handled_probe_sent_at = {each: handled[each] for each in to_probe if each in handled}
        for address, reply in prober.replies.items():
            if is_from_own_cluster(reply, ours, peers):
                self._meet_once_per_reply(address, reply, peers.get(reply.node_id))

    def _meet_once_per_reply(self, address: Address, reply: ProbeReply, peer: Peer | None) -> None:
        """Meet a node of this cluster if it is unknown, or has moved to this address."""
        if self._handled_probe_sent_at.get(address) == reply.identity.probe_sent_at:
            return
        self._handled_probe_sent_at[address] = reply.identity.probe_sent_at
        if peer is None or (peer.outbound_link_id is None and peer.address != address):
            self._host.meet(address, reply.node_id)

    # ---- nodes of other clusters ----

    def _other_cluster_identities(
        self, ours: Declaration, peers: Mapping[NodeId, Peer]
    ) -> dict[Address, Identity]:
        return {
            address: reply.identity
            for address, reply in self.prober.replies.items()
            if reply.identity.declaration is not None
            and not is_from_own_cluster(reply, ours, peers)
        }

    def _other_complete_clusters(
        self, ours: Declaration, peers: Mapping[NodeId, Peer]
    ) -> list[Address]:
        """Return the `cluster-join` addresses at which another complete cluster replies."""
        return [
            address
            for address, identity in self._other_cluster_identities(ours, peers).items()
            if address in self.prober.resolved_addresses and identity.is_complete_cluster
        ]

    def _detect_split_cluster(self, others: list[Address], now: int) -> None:
        """Detect whether `cluster-join` resolves to two different clusters.

        An unrelated node at a stale address must not take a healthy cluster out of service. It
        therefore only counts if its own host names also resolve to this node, and this has lasted
        longer than any DNS cache.
        """
        self._other_cluster_seen_at = {
            address: self._other_cluster_seen_at.get(address, now)
            for address in others
            if address in self.prober.inbound_probers
        }
        confirmed = [
            address
            for address, seen_at in self._other_cluster_seen_at.items()
            if now - seen_at >= SPLIT_CLUSTER_CONFIRM_MS
        ]
        self.split_cluster_error = None
        if confirmed:
            self.split_cluster_error = (
                "cluster-join leads to two clusters: this one and the one at "
                f"{format_bus_address(confirmed[0])}; stop the nodes of one cluster, or give each "
                "cluster its own host name"
            )

    def cannot_join_error(self, ours: Declaration, peers: Mapping[NodeId, Peer]) -> str | None:
        """Return an error message for a stray node (see `joining`) if it has found a cluster."""
        found = self._other_complete_clusters(ours, peers)
        if not found:
            return None
        return (
            f"this node cannot join the cluster at {format_bus_address(min(found))}, because it "
            "started with keys or slots of its own; stop it, move its data files and nodes.conf to "
            "another directory, and start it again"
        )

    def other_cluster_warnings(self, ours: Declaration, peers: Mapping[NodeId, Peer]) -> list[str]:
        """Return a warning for each address at which a node of another cluster replies."""
        return [
            f"{identity.name} at {format_bus_address(address)} belongs to a different cluster"
            for address, identity in self._other_cluster_identities(ours, peers).items()
        ]
