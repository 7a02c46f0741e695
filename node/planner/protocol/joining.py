"""How an *unconfigured* node, which has no cluster and no keys, gets a cluster.

It takes the first of these steps that applies:

1. If there are many addresses, it only probes one node whose name sorts before its own, until that
   node has a cluster. Otherwise, every node would probe every other node until the last one starts.
2. It joins the cluster that its host names resolve to. It adopts the cluster's ID before meeting
   any of its nodes, so it can't bridge two clusters.
3. Once every resolved address has answered, it joins a *stray* node, or a cluster that has probed
   it and has the same `cluster-join` setting. With another setting, this node may merely have
   inherited a dead member's address. A stray node started with keys or slots, for example from a
   leftover file, so it can't join a cluster itself.
4. The node whose name sorts first creates a cluster. It needs consent from as many unconfigured
   nodes as the shape requires, and from every known address. A majority isn't enough: four nodes
   that lost their disks would create a second cluster alongside the two that still have the data.
"""

from collections.abc import Collection

from attrs import Factory, define

from ....gossip.actions.epochs import MAX_EPOCH_INCREASE
from ....gossip.protocol.messages import NodeId
from ....slots.address import Address
from ..rules.model import Plan, PlanState, natural_sort_key
from .consent import ConsentPromise, is_promised_to_other_actor
from .host import PlannerHost, Settings
from .messages import Declaration, Identity, Probe
from .probing import FAST_PROBE_INTERVAL_MS, Prober, format_bus_address


@define
class _CreationRound:
    """An attempt to get every node's consent to create a cluster."""

    started_at: int
    #: How much longer than usual the round and its consent last, to allow for slow nodes.
    extra_ms: int
    addresses_to_ask: set[Address]
    consenting_ids: set[NodeId] = Factory(set)


def has_same_seeds(settings: Settings, message: Probe | Identity) -> bool:
    """Return False if the sender is known to have a different `cluster-join` setting."""
    return message.seeds_checksum in (0, settings.seeds_checksum)


class Joiner:
    """Joins or creates a cluster, based on the replies to probes."""

    def __init__(self, host: PlannerHost, prober: Prober, promise: ConsentPromise) -> None:
        self._host = host
        self._prober = prober
        self._consent_promise = promise
        self._creation_round: _CreationRound | None = None

    @property
    def _settings(self) -> Settings:
        return self._prober.settings

    def join_or_create_cluster(self, now: int) -> Declaration | Plan:
        """Join or create a cluster and return its declaration, or a plan explaining the wait."""
        prober = self._prober
        addresses = prober.refresh_addresses(FAST_PROBE_INTERVAL_MS, now)
        resolved = [each for each in prober.resolved_addresses if each not in prober.own_addresses]
        if (delegate := self._pick_node_to_delegate_to(resolved)) is not None:
            name = prober.replies[delegate].identity.name
            prober.probe_due_addresses([delegate], FAST_PROBE_INTERVAL_MS, now)
            text = f"waiting for {name} to create or join a cluster"
            return Plan(PlanState.WAITING, f"{text}; run CLUSTER PLAN on that node for details")
        prober.probe_due_addresses(addresses, FAST_PROBE_INTERVAL_MS, now)
        if clusters := self._joinable_clusters(resolved):
            return self._try_join_cluster(clusters, now)
        obstacle = self._check_can_create_cluster(addresses, resolved)
        return obstacle or self._try_create_cluster(addresses, now)

    def _pick_node_to_delegate_to(self, resolved: list[Address]) -> Address | None:
        """Return the address of the only node to probe, if there is one (step 1)."""
        replies = self._prober.replies
        if len(resolved) <= self._settings.probes_per_second or self._clusters_at(replies):
            return None
        answered = [address for address in resolved if address in replies]
        ranks = {each: natural_sort_key(replies[each].identity.name) for each in answered}
        first = min(ranks, key=ranks.__getitem__, default=None)
        is_before = first is not None and ranks[first] < natural_sort_key(self._settings.node_name)
        return first if is_before else None

    # ---- joining a cluster ----

    def _joinable_clusters(self, resolved: list[Address]) -> dict[Address, Declaration]:
        """Return the best clusters to join, by the address of a member (steps 2 and 3)."""
        prober = self._prober
        at_resolved = self._clusters_at(resolved)
        if prober.unanswered_addresses(resolved) or prober.resolve_error:
            return self._without_strays(at_resolved)
        with_same_seeds = [
            address
            for address, reply in prober.replies.items()
            if has_same_seeds(self._settings, reply.identity)
        ]
        clusters = at_resolved or self._clusters_at(with_same_seeds)
        return self._without_strays(clusters) or clusters

    def _clusters_at(self, addresses: Collection[Address]) -> dict[Address, Declaration]:
        replies = self._prober.replies
        return {
            each: declaration
            for each in addresses
            if each in replies and (declaration := replies[each].identity.declaration) is not None
        }

    def _without_strays(self, clusters: dict[Address, Declaration]) -> dict[Address, Declaration]:
        return {
            address: declaration
            for address, declaration in clusters.items()
            if not self._prober.replies[address].identity.is_isolated_with_data
        }

    def _try_join_cluster(
        self, clusters: dict[Address, Declaration], now: int
    ) -> Declaration | Plan:
        if len({declaration.cluster_id for declaration in clusters.values()}) > 1:
            text = "the cluster-join addresses lead to more than one cluster"
            return Plan(PlanState.BLOCKED, text)
        for address, declaration in clusters.items():
            reply = self._prober.replies[address]
            is_fresh = now - reply.received_at <= self._settings.consent_timeout_ms // 2
            is_plausible = declaration.version <= MAX_EPOCH_INCREASE
            # The node that has our consent may be creating another cluster right now.
            is_bound = is_promised_to_other_actor(self._consent_promise, reply.node_id, now)
            if is_fresh and is_plausible and not is_bound:
                self._host.save_declaration(declaration)
                return declaration
        return Plan(PlanState.WAITING, "this node is about to join a cluster")

    # ---- creating a cluster (step 4) ----

    def _check_can_create_cluster(
        self, addresses: list[Address], resolved: list[Address]
    ) -> Plan | None:
        """Return a plan explaining why this node can't create a cluster, or None if it can."""
        prober = self._prober
        own_name = self._settings.node_name
        if prober.resolve_error:
            return Plan(PlanState.WAITING, prober.resolve_error)
        if silent := prober.unanswered_addresses(addresses):
            text = f"no answer from {format_bus_address(silent[0])}"
            return Plan(
                PlanState.WAITING, f"{text}; every address must respond to create a cluster"
            )
        names_by_id = {reply.node_id: reply.identity.name for reply in prober.replies.values()}
        names = [own_name, *names_by_id.values()]
        if len(set(names)) < len(names):
            duplicate_name = next(name for name in names if names.count(name) > 1)
            text = f"two nodes have the name {duplicate_name}"
            return Plan(PlanState.BLOCKED, f"{text}; set cluster-announce-human-nodename")
        size = self._settings.initial_shape.node_count
        if len(names) < size:
            text = f"a new cluster needs {size} nodes; found {len(names)}"
            return Plan(PlanState.NEEDS_NODES, text)
        creator_name = self._creator_name(resolved)
        if creator_name != own_name:
            return Plan(PlanState.WAITING, f"waiting for {creator_name} to create the cluster")
        return None

    def _creator_name(self, resolved: list[Address]) -> str:
        """Return the first name among the nodes that the host names resolve to."""
        replies = self._prober.replies
        own_name = self._settings.node_name
        names = [replies[address].identity.name for address in resolved if address in replies]
        resolves_to_this_node = len(resolved) < len(self._prober.resolved_addresses)
        if resolves_to_this_node:
            names.append(own_name)
        return min(names, key=natural_sort_key, default=own_name)

    def _try_create_cluster(self, addresses: list[Address], now: int) -> Declaration | Plan:
        prober = self._prober
        settings = self._settings
        node_id = self._host.node_id
        busy = prober.addresses_awaiting_reply(addresses, now)
        current = self._continue_or_start_round(addresses, now, has_slow_nodes=bool(busy))
        if current is None:
            return Plan(PlanState.WAITING, "another node is about to create the cluster")
        probe = Probe(now, wants_to_create_cluster=True, extra_consent_duration_ms=current.extra_ms)
        for address in addresses:
            if address in current.addresses_to_ask and address not in busy:
                current.addresses_to_ask.remove(address)
                prober.send_probe(address, probe)
        if any(reply.node_id not in current.consenting_ids for reply in prober.replies.values()):
            text = f"{settings.node_name} creates the cluster once all nodes agree"
            return Plan(PlanState.WORKING, text)
        # Node IDs are random, but survive a reset, so add the time to make the cluster ID unique.
        cluster_id = f"{node_id[:24]}{now:x}"
        declaration = Declaration(
            1, node_id, cluster_id, settings.initial_shape, settings.awaits_restore
        )
        self._host.create_cluster(declaration)
        return declaration

    def _continue_or_start_round(
        self, addresses: list[Address], now: int, *, has_slow_nodes: bool
    ) -> _CreationRound | None:
        """Return a round that hasn't expired, or None if another node has this node's consent."""
        timeout_ms = self._settings.consent_timeout_ms
        last = self._creation_round
        if last is not None and now - last.started_at <= timeout_ms // 2 + last.extra_ms:
            return last
        extra_ms = 0
        if last is not None and has_slow_nodes:
            extra_ms = min(2 * last.extra_ms + timeout_ms // 2, self._max_extra_consent_ms)
        if not self._consent_promise.try_grant(self._host.node_id, now, timeout_ms + extra_ms):
            return None
        self._creation_round = _CreationRound(now, extra_ms, set(addresses))
        return self._creation_round

    @property
    def _max_extra_consent_ms(self) -> int:
        """The time needed for an outstanding probe to end and the next one to be answered."""
        return 2 * self._settings.probe_timeout_ms

    def on_consent(self, sender: NodeId, probe_sent_at: int) -> None:
        """Count a node's consent, unless it belongs to an earlier round."""
        current = self._creation_round
        if current is not None and probe_sent_at >= current.started_at:
            current.consenting_ids.add(sender)

    def try_grant_consent(self, sender: NodeId, probe: Probe, now: int) -> bool:
        """Let another node create a cluster, unless this node has found one or is bound."""
        if self._clusters_at(self._prober.replies):
            return False
        extra_ms = min(probe.extra_consent_duration_ms, self._max_extra_consent_ms)
        binding_ms = self._settings.consent_timeout_ms + extra_ms
        return self._consent_promise.try_grant(sender, now, binding_ms)
