"""Slot sets, the slot table, and the invariants that guard it."""

import random
import tracemalloc
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clustrio.gossip.model.invariants import BrokenInvariant, check_all
from clustrio.gossip.model.state import (
    ALL_SLOTS,
    ClusterState,
    Link,
    Node,
    bitmap_to_mask,
    mask_to_bitmap,
    slots_in,
)
from clustrio.gossip.protocol.messages import NodeFlag, format_slots

from ...support.gossip_world import World, id_of

SLOT_SETS = st.sets(st.integers(0, 16_383), max_size=50)


def make_cluster_state(names: str) -> ClusterState:
    """A cluster of primaries; the first is this node."""
    nodes = [Node(id_of(name), NodeFlag.PRIMARY, 0) for name in names]
    nodes[0].flags |= NodeFlag.MYSELF
    state = ClusterState(nodes[0])
    for node in nodes[1:]:
        state.add_node(node, random.Random(1))
    return state


@pytest.mark.slow
@given(SLOT_SETS)
def test_slot_set_converts_between_list_mask_and_bitmap(slots: set[int]) -> None:
    mask = sum(1 << slot for slot in slots)
    assert list(slots_in(mask)) == sorted(slots)
    assert bitmap_to_mask(mask_to_bitmap(mask)) == mask
    assert all(mask_to_bitmap(mask)[slot // 8] >> slot % 8 & 1 for slot in slots)


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("abc-"), SLOT_SETS), max_size=12))
def test_slot_table_matches_dict_model(moves: list[tuple[str, set[int]]]) -> None:
    state = make_cluster_state("abc")
    model: dict[int, str] = {}
    for name, slots in moves:
        mask = sum(1 << slot for slot in slots)
        lost = state.assign_slots(mask, None if name == "-" else state.nodes[id_of(name)])
        for other in "abc":
            expected = {slot for slot in slots if model.get(slot) == other != name}
            assert set(slots_in(lost.get(id_of(other), 0))) == expected
        for slot in slots:
            model[slot] = name
        check_all(state)
    for slot, name in model.items():
        owner = state.owner_of(slot)
        assert (owner is None) if name == "-" else (owner is state.nodes[id_of(name)])


@pytest.mark.parametrize(("owners", "quorum"), [(0, 1), (1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_quorum_is_majority_of_slot_owners(owners: int, quorum: int) -> None:
    state = make_cluster_state("abcdef")
    for number, node in enumerate(list(state.nodes.values())[:owners]):
        state.assign_slots(1 << number, node)
    assert (len(state.slot_owners), state.quorum) == (owners, quorum)


def set_config_epoch_above_current(state: ClusterState) -> None:
    state.myself.config_epoch = 1


def set_vote_epoch_above_current(state: ClusterState) -> None:
    state.elections.last_vote_epoch = 1


def give_slot_two_owners(state: ClusterState) -> None:
    state.assign_slots(1, state.nodes[id_of("b")])
    state.nodes[id_of("c")].slot_mask = 1


def make_slot_owner_a_replica(state: ClusterState) -> None:
    state.assign_slots(1, state.nodes[id_of("b")])
    node = state.nodes[id_of("b")]
    node.flags = NodeFlag.REPLICA
    node.replica_of = id_of("a")


def set_both_role_flags(state: ClusterState) -> None:
    state.nodes[id_of("b")].flags |= NodeFlag.REPLICA


def set_both_failure_flags(state: ClusterState) -> None:
    state.nodes[id_of("b")].flags |= NodeFlag.FAIL | NodeFlag.PFAIL


def flag_myself_as_failing(state: ClusterState) -> None:
    state.myself.flags |= NodeFlag.PFAIL


def migrate_unowned_slot(state: ClusterState) -> None:
    state.migrating_to[5] = id_of("b")


def import_owned_slot(state: ClusterState) -> None:
    state.assign_slots(1, state.myself)
    state.importing_from[0] = id_of("b")


def replicate_myself(state: ClusterState) -> None:
    state.myself.flags = NodeFlag.MYSELF | NodeFlag.REPLICA
    state.myself.replica_of = state.myself.node_id


def change_peer_node_id(state: ClusterState) -> None:
    state.nodes[id_of("b")].node_id = id_of("x")


def add_link_to_unknown_node(state: ClusterState) -> None:
    state.links[1] = Link(1, 0, False, node=Node(id_of("x"), NodeFlag.PRIMARY, 0))


@pytest.mark.parametrize(
    "harm",
    [
        set_config_epoch_above_current,
        set_vote_epoch_above_current,
        give_slot_two_owners,
        make_slot_owner_a_replica,
        set_both_role_flags,
        set_both_failure_flags,
        flag_myself_as_failing,
        migrate_unowned_slot,
        import_owned_slot,
        replicate_myself,
        change_peer_node_id,
        add_link_to_unknown_node,
    ],
    ids=lambda harm: harm.__name__,
)
def test_invariant_check_detects_corrupt_cluster_state(
    harm: Callable[[ClusterState], None],
) -> None:
    state = make_cluster_state("abc")
    check_all(state)
    harm(state)
    with pytest.raises(BrokenInvariant):
        check_all(state)


def test_gossip_core_raises_if_clock_goes_backward() -> None:
    world = World()
    (sim,) = world.add("A")
    with pytest.raises(BrokenInvariant, match="clock"):
        sim.core.tick(world.now - 1)


@pytest.mark.parametrize(
    ("name", "field", "value", "rule"),
    [
        ("a", "node_id", id_of("x"), "missing from its node table"),
        ("a", "slot_mask", 1, "slot mask differs"),
        ("b", "replica_of", id_of("a"), "only replicas may have a primary"),
        ("b", "config_epoch", 1, "a config epoch exceeds"),
        ("b", "ping_sent_at", 5, "differs from the pending pings"),
        ("b", "flags", NodeFlag.PRIMARY | NodeFlag.PFAIL, "has no pending ping"),
    ],
)
def test_cluster_invariant_error_names_violated_rule(
    name: str, field: str, value: object, rule: str
) -> None:
    state = make_cluster_state("abc")
    setattr(state.nodes[id_of(name)], field, value)
    with pytest.raises(BrokenInvariant, match=rule):
        check_all(state)


def test_memory_does_not_grow_while_slots_move_one_at_a_time() -> None:
    state = make_cluster_state("ab")
    source, target = state.nodes.values()
    state.assign_slots(ALL_SLOTS, source)
    tracemalloc.start()
    try:
        for slot in range(500):
            state.assign_slots(1 << slot, target)
            for node in (source, target):
                # A node converts the bitmaps in packets, and formats them for nodes.conf.
                bitmap_to_mask(node.slots)
                format_slots(node.slots)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1_000_000
