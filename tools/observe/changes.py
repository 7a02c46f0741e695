"""Derive events by comparing two snapshots of a cluster's state.

The functions are pure: the same snapshots always produce the same events in the same order. If
several nodes report the same change, each report becomes a separate event, because the differences
between nodes are often what matters.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from attrs import field, frozen

from ...slots.slotset import SlotSet

#: Counters in CLUSTER INFO that increase during an election.
VOTE_REQUESTS_FIELD: Final = "cluster_stats_messages_auth-req_sent"
VOTES_GRANTED_FIELD: Final = "cluster_stats_messages_auth-ack_sent"
_CHANGE_KIND_BY_HEALTH: Final = {"fail?": "pfail", "fail": "fail", "ok": "healthy"}
_CHANGE_KIND_ORDER: Final = (
    "joined",
    "reachable",
    "healthy",
    "unreachable",
    "pfail",
    "fail",
    "election",
    "vote",
    "promoted",
    "follows",
    "epoch",
    "open",
    "closed",
    "moved",
    "uncovered",
    "covered",
    "state",
    "left",
)


@frozen
class NodeState:
    """The state of a node at one moment."""

    name: str
    is_reachable: bool
    #: The node's primary. While the node is unreachable, this is the last known value.
    primary_id: str | None
    slots: SlotSet = field(factory=SlotSet)
    config_epoch: int = 0
    #: This node's view of each peer's health, by node ID.
    peer_health: Mapping[str, str] = field(factory=dict)
    #: Maps each slot that the node is migrating or importing to the node at the other end.
    peer_by_migrating_slot: Mapping[int, str] = field(factory=dict)
    cluster_state: str = ""
    vote_requests_sent: int = 0
    votes_granted: int = 0


ClusterSnapshot = Mapping[str, NodeState]


@frozen
class ViewChange:
    """One difference between two views. `kind` is its machine-readable type."""

    kind: str
    node: str
    text: str
    slots: str = ""


def changes_between(before: ClusterSnapshot, after: ClusterSnapshot) -> list[ViewChange]:
    """Return the events that explain the differences between two snapshots."""
    found: list[ViewChange] = []
    for node_id, new in after.items():
        old = before.get(node_id)
        if old is None:
            found.append(ViewChange("joined", new.name, f"{new.name} has joined"))
            continue
        found += _reachability_changes(old, new)
        if new.is_reachable:
            found += _role_changes(old, new, after)
            if old.is_reachable:
                found += _health_changes(old, new, after)
                found += _election_and_migration_changes(old, new)
    for node_id, old in before.items():
        if node_id not in after:
            found.append(ViewChange("left", old.name, f"{old.name} has left"))
    found += _slot_ownership_changes(before, after)
    # Sort causes before their effects, regardless of the order in which the nodes were polled.
    return sorted(found, key=lambda event: _CHANGE_KIND_ORDER.index(event.kind))


def _reachability_changes(old: NodeState, new: NodeState) -> Iterator[ViewChange]:
    if old.is_reachable and not new.is_reachable:
        yield ViewChange("unreachable", new.name, f"{new.name} does not answer")
    if new.is_reachable and not old.is_reachable:
        yield ViewChange("reachable", new.name, f"{new.name} answers again")


def _health_changes(old: NodeState, new: NodeState, after: ClusterSnapshot) -> Iterator[ViewChange]:
    for node_id, health in new.peer_health.items():
        if health != old.peer_health.get(node_id, "ok"):
            name = after[node_id].name if node_id in after else node_id[:8]
            kind = _CHANGE_KIND_BY_HEALTH[health]
            yield ViewChange(kind, name, f"{new.name} sees {name} as {kind.upper()}")
    if new.cluster_state != old.cluster_state:
        yield ViewChange("state", new.name, f"{new.name} reports cluster_state:{new.cluster_state}")


def _role_changes(old: NodeState, new: NodeState, after: ClusterSnapshot) -> Iterator[ViewChange]:
    if new.primary_id == old.primary_id:
        return
    if new.primary_id is None:
        yield ViewChange("promoted", new.name, f"{new.name} is now a primary")
    else:
        primary = after.get(new.primary_id)
        name = primary.name if primary else new.primary_id[:8]
        yield ViewChange("follows", new.name, f"{new.name} is now a replica of {name}")


def _election_and_migration_changes(old: NodeState, new: NodeState) -> Iterator[ViewChange]:
    if new.vote_requests_sent > old.vote_requests_sent:
        yield ViewChange("election", new.name, f"{new.name} asks for votes")
    if new.votes_granted > old.votes_granted:
        yield ViewChange("vote", new.name, f"{new.name} grants its vote")
    if new.config_epoch != old.config_epoch and new.primary_id is None:
        text = f"{new.name} has config epoch {new.config_epoch} (was {old.config_epoch})"
        yield ViewChange("epoch", new.name, text)
    opened = SlotSet.of(new.peer_by_migrating_slot.keys() - old.peer_by_migrating_slot.keys())
    if opened:
        yield ViewChange("open", new.name, f"{new.name} opens {opened.text()}", opened.text())
    # Exclude slots whose migration has completed. They are reported as "moved" instead.
    closed = SlotSet.of(
        slot
        for slot in old.peer_by_migrating_slot.keys() - new.peer_by_migrating_slot.keys()
        if (slot in old.slots) == (slot in new.slots)
    )
    if closed:
        yield ViewChange("closed", new.name, f"{new.name} closes {closed.text()}", closed.text())


def _slot_ownership_changes(
    before: ClusterSnapshot, after: ClusterSnapshot
) -> Iterator[ViewChange]:
    for new_id, new in after.items():
        for old_id, old in before.items():
            if old_id == new_id:
                continue
            had = before[new_id].slots if new_id in before else SlotSet()
            moved = (new.slots - had) & old.slots
            if moved:
                text = f"{moved.text()} moved from {old.name} to {new.name}"
                yield ViewChange("moved", new.name, text, moved.text())
    old_slots = _covered_slots(before)
    new_slots = _covered_slots(after)
    if lost := old_slots - new_slots:
        yield ViewChange("uncovered", "", f"no node owns {lost.text()} anymore", lost.text())
    if found := new_slots - old_slots:
        yield ViewChange("covered", "", f"{found.text()} have an owner again", found.text())


def _covered_slots(snapshot: ClusterSnapshot) -> SlotSet:
    covered = SlotSet()
    for seen in snapshot.values():
        covered |= seen.slots
    return covered
