"""Request routing: serve a command on this node, redirect it, or reject it.

MOVED tells a client that another node owns the slot. A slot is *open* while its keys move from its
owner, where it is *migrating*, to a target, where it is *importing*. ASK tells a client to retry
only this command on the target, preceded by ASKING.

The decision depends only on the command's keys (or those of all commands queued by MULTI) and on
the flags in `RoutingRequest`. The caller converts it into a reply. The rules apply in this order:

  1. If there are no keys, serve the command.
  2. If the first key's slot has no owner, reply CLUSTERDOWN. If another key is in a different
     slot, reply CROSSSLOT. With `allow_cross_slot`, each slot's keys are routed separately
     instead, and the reply is only CROSSSLOT if they are routed to different nodes.
  3. If the cluster is down, reject the command unless the configuration allows it.
  4. Serve MIGRATE for an open slot, wherever its keys are.
  5. For a migrating slot, serve the command if all keys are still here. Reply ASK if none
     are, and TRYAGAIN if only some are. This only starts once this node's replicas know that
     the slot is migrating. Until then, no key can have moved (`slots_with_unsettled_mark`).
  6. For an importing slot, serve the command after ASKING, but reply TRYAGAIN if it has several
     keys and some are missing. Under rules 5 and 6, a command that uses two databases gets
     TRYAGAIN.
  7. On a replica, serve reads of the primary's slots to clients in READONLY mode.
  8. Otherwise, serve the command if this node owns the slot, or reply MOVED.

The caller may skip routing if there is one key, this node owns its slot, the slot isn't open, and
the cluster is healthy. A replica only tracks open slots if its primary replicates SETSLOT to it, in
which case it redirects readers as the primary would.
"""

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Final

from attrs import Factory, define, evolve, frozen

from .hashing import key_slot
from .table import SlotTable


class DownReason(Enum):
    """The reason for a CLUSTERDOWN error."""

    SLOT_UNASSIGNED = auto()
    CLUSTER_DOWN = auto()
    CLUSTER_DOWN_READS_ONLY = auto()


@frozen
class ServeLocally:
    """Serve the command on this node. `slot` is None if the command has no keys."""

    slot: int | None


@frozen
class Moved:
    """A permanent redirect (MOVED): another node owns the slot."""

    slot: int
    node_id: str


@frozen
class Ask:
    """A one-time redirect (ASK): the slot is migrating to another node."""

    slot: int
    node_id: str


@frozen
class TryAgain:
    """The keys are currently split between two nodes by a migration."""


@frozen
class CrossSlot:
    """The keys are not all in one slot."""


@frozen
class ClusterDown:
    """No node can currently serve the command."""

    reason: DownReason


RoutingDecision = ServeLocally | Moved | Ask | TryAgain | CrossSlot | ClusterDown

_SERVE_WITHOUT_KEYS: Final = ServeLocally(None)
_TRY_AGAIN: Final = TryAgain()
_CROSS_SLOT: Final = CrossSlot()


@frozen
class RoutingRequest:
    """The routing inputs for a command, or for EXEC and all of its queued commands."""

    keys: Sequence[bytes]
    is_write: bool = False
    #: EXEC itself writes nothing, but one of the queued commands does.
    has_queued_write: bool = False
    #: SPUBLISH, SSUBSCRIBE, SUNSUBSCRIBE: channels are routed, but need not exist.
    is_sharded_pubsub: bool = False
    is_migrate: bool = False
    #: MOVE and COPY: whether a key is here can differ from one database to the other.
    spans_databases: bool = False
    #: Whether the command implies ASKING, as RESTORE-ASKING does.
    implies_asking: bool = False


@define
class RoutingState:
    """This node's routing state. The node updates it; the router only reads it."""

    table: SlotTable
    my_id: str
    #: The node we replicate from; None for a primary.
    primary_id: str | None = None
    #: The cluster state. The caller decides whether uncovered slots make the cluster unhealthy.
    is_cluster_state_ok: bool = True
    allow_reads_when_down: bool = False
    allow_pubsubshard_when_down: bool = True
    #: Serve commands with keys in several slots if this node owns all of them.
    allow_cross_slot: bool = False
    #: Migrating slots from which no key has moved yet, and that are served as if they weren't open.
    slots_with_unsettled_mark: set[int] = Factory(set)

    @property
    def is_replica(self) -> bool:
        """Whether this node is a replica."""
        return self.primary_id is not None


def route(
    view: RoutingState,
    request: RoutingRequest,
    has_key: Callable[[bytes], bool],
    *,
    is_asking: bool = False,
    is_readonly: bool = False,
) -> RoutingDecision:
    """Return the routing decision for a request. `has_key` must not touch or expire keys."""
    keys = request.keys
    if not keys:
        return _SERVE_WITHOUT_KEYS
    slot = key_slot(keys[0])
    owner = view.table.owner(slot)
    if owner is None:
        return ClusterDown(DownReason.SLOT_UNASSIGNED)
    for key in keys[1:]:
        if key_slot(key) != slot:
            if not view.allow_cross_slot:
                return _CROSS_SLOT
            return _route_multiple_slots(view, request, has_key, is_asking, is_readonly)
    if not view.is_cluster_state_ok:
        refusal = _maybe_cluster_down_error(view, request)
        if refusal is not None:
            return refusal
    open_slot = _maybe_route_open_slot(view, request, slot, owner, has_key, is_asking, is_readonly)
    if open_slot is not None:
        return open_slot
    if owner == view.my_id:
        return ServeLocally(slot)
    may_read_here = is_readonly or request.is_sharded_pubsub
    writes = request.is_write or request.has_queued_write
    if may_read_here and not writes and owner == view.primary_id:
        return ServeLocally(slot)
    return Moved(slot, owner)


def _route_multiple_slots(
    view: RoutingState,
    request: RoutingRequest,
    has_key: Callable[[bytes], bool],
    is_asking: bool,
    is_readonly: bool,
) -> RoutingDecision:
    """Route a request with keys in several slots, all of which must map to the same node."""
    groups: dict[int, list[bytes]] = {}
    for key in request.keys:
        groups.setdefault(key_slot(key), []).append(key)
    decisions = [
        route(
            view, evolve(request, keys=keys), has_key, is_asking=is_asking, is_readonly=is_readonly
        )
        for keys in groups.values()
    ]
    for decision in decisions:
        if isinstance(decision, ClusterDown):
            return decision
    if any(isinstance(decision, Ask | TryAgain) for decision in decisions):
        return _TRY_AGAIN
    nodes = {decision.node_id if isinstance(decision, Moved) else None for decision in decisions}
    return decisions[0] if len(nodes) == 1 else _CROSS_SLOT


def _maybe_cluster_down_error(view: RoutingState, request: RoutingRequest) -> ClusterDown | None:
    if request.is_sharded_pubsub:
        if view.allow_pubsubshard_when_down:
            return None
        return ClusterDown(DownReason.CLUSTER_DOWN)
    if not view.allow_reads_when_down:
        return ClusterDown(DownReason.CLUSTER_DOWN)
    # As in Redis, EXEC is checked by its own flags even if the transaction writes. Each command was
    # already checked when it was queued.
    return ClusterDown(DownReason.CLUSTER_DOWN_READS_ONLY) if request.is_write else None


def _maybe_route_open_slot(
    view: RoutingState,
    request: RoutingRequest,
    slot: int,
    owner: str,
    has_key: Callable[[bytes], bool],
    is_asking: bool,
    is_readonly: bool,
) -> RoutingDecision | None:
    """Return the decision for a migrating or importing slot, or None to route normally."""
    if slot in view.slots_with_unsettled_mark:
        return None
    # A replica's ASK for a write could create a key on the target that the primary still serves.
    is_replica_read = is_readonly and not (request.is_write or request.has_queued_write)
    if view.is_replica and not is_replica_read:
        return None
    target = view.table.migrating.get(slot) if owner == (view.primary_id or view.my_id) else None
    if target is None and slot not in view.table.importing:
        return None
    if request.is_migrate and not view.is_replica:
        return ServeLocally(slot)
    if request.spans_databases and (target is not None or is_asking):
        return _TRY_AGAIN
    missing_count = 0
    # The source serves a shard channel until the slot's ownership changes.
    if not request.is_sharded_pubsub:
        missing_count = sum(not has_key(key) for key in request.keys)
    if target is not None:
        if not missing_count:
            return None
        return Ask(slot, target) if missing_count == len(request.keys) else _TRY_AGAIN
    if not (is_asking or request.implies_asking):
        return None
    has_several_keys = any(key != request.keys[0] for key in request.keys)
    return _TRY_AGAIN if has_several_keys and missing_count else ServeLocally(slot)


def route_blocked_client(
    view: RoutingState, key: bytes, *, is_write: bool, is_readonly: bool
) -> Moved | ClusterDown | None:
    """Return the redirect or error for a blocked client, or None if it can keep waiting.

    While the cluster is down, the client is unblocked even if reads are allowed, because the write
    it is waiting for may never arrive.
    """
    if not view.is_cluster_state_ok:
        return ClusterDown(DownReason.CLUSTER_DOWN)
    slot = key_slot(key)
    owner = view.table.owner(slot)
    if owner == view.my_id or slot in view.table.importing:
        return None
    if owner is None:
        return ClusterDown(DownReason.SLOT_UNASSIGNED)
    if is_readonly and not is_write and owner == view.primary_id:
        return None
    return Moved(slot, owner)
