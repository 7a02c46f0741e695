"""Invariants of a node's state, which must hold regardless of what peers send."""

from ..protocol.messages import NodeFlag, NodeId
from .failover_state import Phase
from .state import FAILING_FLAGS, ClusterState, Node, bitmap_to_mask


class BrokenInvariant(AssertionError):  # noqa: N818 - it says what it is
    """The state is inconsistent. This indicates a bug in the core."""


def check_all(state: ClusterState) -> None:
    """Raise BrokenInvariant if the state is inconsistent.

    The simulator calls this after every step, so it must be fast.
    """
    check_cheap(state)
    _check_phase(state)
    seen = 0
    for node_id, node in state.nodes.items():
        rule = _find_node_violation(state, node_id, node)
        if rule is not None:
            raise BrokenInvariant(rule)
        if mask := node.slot_mask:
            _require(seen & mask == 0, "a slot has more than one owner")
            seen |= mask
    _require(seen == state.assigned_slots, "assigned slots differ from owned slots")
    others = len(state.nodes) - 1
    _require(
        len(state.heartbeats.gossip_order) == others, "the gossip order must hold all other nodes"
    )
    _require(
        max(len(state.membership.unlinked_nodes), len(state.failures.awaiting_pong)) <= others,
        "a removed node is still tracked",
    )
    for link_id, link in state.links.items():
        if link.link_id != link_id:
            raise BrokenInvariant("a link is stored under the wrong ID")
        if link.node is not None and state.nodes.get(link.node.node_id) is not link.node:
            raise BrokenInvariant("a link refers to an unknown node")


def _check_phase(state: ClusterState) -> None:
    myself = state.myself
    phase = state.availability.phase
    if not state.availability.has_verified_data:
        _require(myself.is_primary, "a replica has unverified data")
        _require(phase is not Phase.REJOINING, "a primary has skipped the data comparison")
    if phase is Phase.YIELDING_TO_REPLICA:
        _require(myself.requests_replacement, "a primary yields without asking to be replaced")
    if phase is Phase.FENCED:
        _require(bool(myself.slot_mask or state.importing_from), "a node without slots is fenced")
    else:
        _require(not state.fencing.holds_reads, "reads are held outside FENCED")


def _find_node_violation(state: ClusterState, node_id: NodeId, node: Node) -> str | None:
    flags = node.flags
    mask = node.slot_mask
    if node.node_id != node_id:
        return "a node is stored under the wrong ID"
    if (mask != 0) != (node_id in state.slot_owners):
        return "the set of owners differs from the nodes with slots"
    if mask and not flags & NodeFlag.PRIMARY:
        return "only primaries may own slots"
    roles = flags & (NodeFlag.PRIMARY | NodeFlag.REPLICA)
    if not flags & NodeFlag.HANDSHAKE and roles not in (NodeFlag.PRIMARY, NodeFlag.REPLICA):
        return "a node must have exactly one role"
    if flags & FAILING_FLAGS == FAILING_FLAGS:
        return "a node is flagged both PFAIL and FAIL"
    if node.is_fast_failure and not flags & FAILING_FLAGS:
        return "is_fast_failure is set without PFAIL or FAIL"
    if node.replica_of is not None and not flags & (NodeFlag.REPLICA | NodeFlag.HANDSHAKE):
        return "only replicas may have a primary"
    if node.config_epoch > state.current_epoch:
        return "a config epoch exceeds the current epoch"
    return None if node is state.myself else _find_link_tracking_violation(state, node)


def _find_link_tracking_violation(state: ClusterState, node: Node) -> str | None:
    is_linked = node.is_linked and not node.in_handshake
    if (node in state.membership.unlinked_nodes) == is_linked:
        return "the set of unlinked nodes is out of date"
    is_waiting = node in state.failures.awaiting_pong
    if is_waiting != (node.ping_sent_at is not None):
        return "the set of waiting nodes differs from the pending pings"
    if not is_waiting and node.is_suspected:
        return "a suspected node has no pending ping"
    return None


def check_cheap(state: ClusterState) -> None:
    """Check the invariants that are cheap enough for every step in production."""
    myself = state.myself
    flags = myself.flags
    if state.nodes.get(myself.node_id) is not myself:
        raise BrokenInvariant("this node is missing from its node table")
    if myself.config_epoch > state.current_epoch:
        raise BrokenInvariant("this node's config epoch exceeds the current epoch")
    if state.elections.last_vote_epoch > state.current_epoch:
        raise BrokenInvariant("the last vote is in a future epoch")
    if myself.replica_of == myself.node_id:
        raise BrokenInvariant("a node is its own primary")
    if flags & FAILING_FLAGS:
        raise BrokenInvariant("this node has flagged itself as failing")
    if myself.slot_mask != bitmap_to_mask(myself.slots):
        raise BrokenInvariant("this node's slot mask differs from its slot set")
    if not state.availability.has_verified_data and state.availability.serves_clients:
        raise BrokenInvariant("this node serves unverified data")
    if state.migrating_to or state.importing_from:
        _check_open_slots(state)


def _check_open_slots(state: ClusterState) -> None:
    myself = state.myself
    _require(not (myself.is_replica and state.migrating_to), "a replica is migrating slots")
    for slot in state.migrating_to:
        _require(bool(myself.slot_mask >> slot & 1), "this node doesn't own a migrating slot")
    for slot in state.importing_from:
        _require(not myself.slot_mask >> slot & 1, "this node already owns an importing slot")


def _require(condition: bool, rule: str) -> None:
    if not condition:
        raise BrokenInvariant(rule)
