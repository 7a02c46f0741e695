"""Routing decisions for every combination of slot state, locally present keys, ASKING, READONLY and
role.
"""

from collections.abc import Callable

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.slots.router import (
    Ask,
    ClusterDown,
    CrossSlot,
    DownReason,
    Moved,
    RoutingDecision,
    RoutingRequest,
    RoutingState,
    ServeLocally,
    TryAgain,
    route,
    route_blocked_client,
)
from clustrio.slots.table import SlotTable

ME = "me"
PEER = "peer"
PRIMARY = "primary"
KEY_1 = b"{t}1"
KEY_2 = b"{t}2"
SLOT = key_slot(b"t")
SERVE = ServeLocally(SLOT)
ASK = Ask(SLOT, PEER)
TRY_AGAIN = TryAgain()
NO_KEYS: frozenset[bytes] = frozenset()


def _view(owner: str | None, mark: str = "", *, replica: bool = False) -> RoutingState:
    table = SlotTable()
    if owner is not None:
        table.assign(SLOT, owner)
    if mark:
        marks = table.migrating if mark == "migrating" else table.importing
        marks[SLOT] = PEER
    return RoutingState(table, ME, PRIMARY if replica else None)


def _key_lookup(present: frozenset[bytes]) -> Callable[[bytes], bool]:
    return present.__contains__


def _fail_on_key_lookup(key: bytes) -> bool:
    raise AssertionError(f"nobody should look for {key!r}")


#: Each case has the command's keys, and the keys that exist on this node.
KEY_PRESENT = ((KEY_1,), {KEY_1})
KEY_MISSING = ((KEY_1,), set[bytes]())
BOTH_KEYS_PRESENT = ((KEY_1, KEY_2), {KEY_1, KEY_2})
ONE_OF_TWO_KEYS_PRESENT = ((KEY_1, KEY_2), {KEY_2})
BOTH_KEYS_MISSING = ((KEY_1, KEY_2), set[bytes]())
REPEATED_KEY_MISSING = ((KEY_1, KEY_1), set[bytes]())
KEY_CASES = {
    "here": KEY_PRESENT,
    "gone": KEY_MISSING,
    "both": BOTH_KEYS_PRESENT,
    "torn": ONE_OF_TWO_KEYS_PRESENT,
    "neither": BOTH_KEYS_MISSING,
    "same gone": REPEATED_KEY_MISSING,
}

MOVED = Moved(SLOT, PEER)
#: On a primary: maps (owner, migration state, ASKING) to the decision for each of `KEY_CASES`.
PRIMARY_DECISIONS: dict[tuple[str, str, bool], tuple[RoutingDecision, ...]] = {
    (ME, "", False): (SERVE,) * 6,
    (ME, "", True): (SERVE,) * 6,
    (PEER, "", False): (MOVED,) * 6,
    (PEER, "", True): (MOVED,) * 6,
    (ME, "migrating", False): (SERVE, ASK, SERVE, TRY_AGAIN, ASK, ASK),
    (ME, "migrating", True): (SERVE, ASK, SERVE, TRY_AGAIN, ASK, ASK),
    (PEER, "importing", False): (MOVED,) * 6,
    (PEER, "importing", True): (SERVE, SERVE, SERVE, TRY_AGAIN, TRY_AGAIN, SERVE),
}


@pytest.mark.parametrize("is_readonly", [False, True])
@pytest.mark.parametrize("is_write", [False, True])
@pytest.mark.parametrize("keys", KEY_CASES)
@pytest.mark.parametrize(("owner", "mark", "is_asking"), PRIMARY_DECISIONS)
def test_routing_on_primary_matches_decision_table(
    owner: str, mark: str, is_asking: bool, keys: str, is_write: bool, is_readonly: bool
) -> None:
    requested, present = KEY_CASES[keys]
    expected = PRIMARY_DECISIONS[owner, mark, is_asking][list(KEY_CASES).index(keys)]
    found = route(
        _view(owner, mark),
        RoutingRequest(requested, is_write=is_write),
        _key_lookup(frozenset(present)),
        is_asking=is_asking,
        is_readonly=is_readonly,
    )
    assert found == expected


MOVED_TO_PRIMARY = Moved(SLOT, PRIMARY)
#: On a replica, without ASKING: maps (owner, migration state, READONLY, is a write) to the decision
#: for each of `KEY_CASES`.
REPLICA_DECISIONS: dict[tuple[str, str, bool, bool], tuple[RoutingDecision, ...]] = {
    (PRIMARY, "", False, False): (MOVED_TO_PRIMARY,) * 6,
    (PRIMARY, "", False, True): (MOVED_TO_PRIMARY,) * 6,
    (PRIMARY, "", True, False): (SERVE,) * 6,
    (PRIMARY, "", True, True): (MOVED_TO_PRIMARY,) * 6,
    (PEER, "", True, False): (MOVED,) * 6,
    (PEER, "", True, True): (MOVED,) * 6,
    (PRIMARY, "migrating", False, False): (MOVED_TO_PRIMARY,) * 6,
    (PRIMARY, "migrating", True, False): (SERVE, ASK, SERVE, TRY_AGAIN, ASK, ASK),
    (PRIMARY, "migrating", True, True): (MOVED_TO_PRIMARY,) * 6,
    (PEER, "importing", True, False): (MOVED,) * 6,
}


@pytest.mark.parametrize("keys", KEY_CASES)
@pytest.mark.parametrize(("owner", "mark", "is_readonly", "is_write"), REPLICA_DECISIONS)
def test_routing_on_replica_matches_decision_table(
    owner: str, mark: str, is_readonly: bool, is_write: bool, keys: str
) -> None:
    requested, present = KEY_CASES[keys]
    row = REPLICA_DECISIONS[owner, mark, is_readonly, is_write]
    found = route(
        _view(owner, mark, replica=True),
        RoutingRequest(requested, is_write=is_write),
        _key_lookup(frozenset(present)),
        is_readonly=is_readonly,
    )
    assert found == row[list(KEY_CASES).index(keys)]


@pytest.mark.parametrize("is_readonly", [False, True])
def test_replica_of_importing_primary_serves_asking_reads_only_if_readonly(
    is_readonly: bool,
) -> None:
    view = _view(PEER, "importing", replica=True)
    found = route(
        view,
        RoutingRequest((KEY_1,)),
        _key_lookup(NO_KEYS),
        is_asking=True,
        is_readonly=is_readonly,
    )
    assert found == (SERVE if is_readonly else MOVED)


def test_keyless_command_is_served_even_if_cluster_is_down() -> None:
    view = _view(None)
    view.is_cluster_state_ok = False
    assert route(view, RoutingRequest(()), _fail_on_key_lookup) == ServeLocally(None)


def test_routing_reports_unassigned_slot_then_crossslot_then_clusterdown() -> None:
    request = RoutingRequest((KEY_1, b"other"))
    assert route(_view(None), request, _fail_on_key_lookup) == ClusterDown(
        DownReason.SLOT_UNASSIGNED
    )
    view = _view(ME)
    view.is_cluster_state_ok = False
    assert route(view, request, _fail_on_key_lookup) == CrossSlot()


def test_stable_slots_are_routed_without_key_lookups() -> None:
    assert route(_view(ME), RoutingRequest((KEY_1, KEY_2)), _fail_on_key_lookup) == SERVE
    assert route(_view(PEER), RoutingRequest((KEY_1,)), _fail_on_key_lookup) == MOVED


DOWN = ClusterDown(DownReason.CLUSTER_DOWN)
READS_ONLY = ClusterDown(DownReason.CLUSTER_DOWN_READS_ONLY)


@pytest.mark.parametrize(
    ("allow_reads", "allow_shard", "request_", "expected"),
    [
        (False, True, RoutingRequest((KEY_1,)), DOWN),
        (False, True, RoutingRequest((KEY_1,), is_write=True), DOWN),
        (True, True, RoutingRequest((KEY_1,)), SERVE),
        (True, True, RoutingRequest((KEY_1,), is_write=True), READS_ONLY),
        (True, True, RoutingRequest((KEY_1,), has_queued_write=True), SERVE),
        (False, True, RoutingRequest((KEY_1,), is_sharded_pubsub=True), SERVE),
        (True, False, RoutingRequest((KEY_1,), is_sharded_pubsub=True), DOWN),
    ],
)
def test_routing_in_down_cluster_honors_allow_when_down_options(
    allow_reads: bool, allow_shard: bool, request_: RoutingRequest, expected: RoutingDecision
) -> None:
    view = _view(ME)
    view.is_cluster_state_ok = False
    view.allow_reads_when_down = allow_reads
    view.allow_pubsubshard_when_down = allow_shard
    assert route(view, request_, _fail_on_key_lookup) == expected


@pytest.mark.parametrize(
    ("owner", "mark", "replica", "expected"),
    [
        (ME, "migrating", False, SERVE),
        (PEER, "importing", False, SERVE),
        (PEER, "", False, MOVED),
        (PRIMARY, "migrating", True, MOVED_TO_PRIMARY),
    ],
)
def test_migrate_is_served_by_migrating_and_importing_primaries(
    owner: str, mark: str, replica: bool, expected: RoutingDecision
) -> None:
    request = RoutingRequest((KEY_1, KEY_2), is_write=True, is_migrate=True)
    view = _view(owner, mark, replica=replica)
    assert route(view, request, _key_lookup(NO_KEYS), is_readonly=True) == expected


def test_command_that_implies_asking_is_served_in_importing_slot() -> None:
    view = _view(PEER, "importing")
    assert route(view, RoutingRequest((KEY_1,), implies_asking=True), _key_lookup(NO_KEYS)) == SERVE


def test_shard_channels_are_served_by_source_until_slot_has_moved() -> None:
    request = RoutingRequest((KEY_1,), is_sharded_pubsub=True)
    assert route(_view(ME, "migrating"), request, _fail_on_key_lookup) == SERVE
    assert route(_view(PEER, "importing"), request, _fail_on_key_lookup) == MOVED
    assert route(_view(PRIMARY, replica=True), request, _fail_on_key_lookup) == SERVE


def test_replica_redirects_exec_with_queued_writes() -> None:
    request = RoutingRequest((KEY_1,), has_queued_write=True)
    assert (
        route(_view(PRIMARY, replica=True), request, _fail_on_key_lookup, is_readonly=True)
        == MOVED_TO_PRIMARY
    )


@pytest.mark.parametrize(
    ("view", "is_write", "is_readonly", "expected"),
    [
        (_view(ME), True, False, None),
        (_view(ME, "migrating"), True, False, None),
        (_view(PEER), True, False, MOVED),
        (_view(PEER, "importing"), True, False, None),
        (_view(None), True, False, ClusterDown(DownReason.SLOT_UNASSIGNED)),
        (_view(PRIMARY, replica=True), False, True, None),
        (_view(PRIMARY, replica=True), False, False, MOVED_TO_PRIMARY),
        (_view(PRIMARY, replica=True), True, True, MOVED_TO_PRIMARY),
    ],
)
def test_blocked_client_keeps_waiting_or_is_redirected_by_slot_state(
    view: RoutingState, is_write: bool, is_readonly: bool, expected: RoutingDecision | None
) -> None:
    assert route_blocked_client(view, KEY_1, is_write=is_write, is_readonly=is_readonly) == expected


def test_blocked_client_gets_clusterdown_when_cluster_goes_down() -> None:
    view = _view(ME)
    view.is_cluster_state_ok = False
    view.allow_reads_when_down = True
    assert route_blocked_client(view, KEY_1, is_write=False, is_readonly=True) == DOWN


# --- several slots -----------------------------------------------------------------------------

KEY_A = b"a"
KEY_B = b"b"
KEY_C = b"c"


@pytest.mark.parametrize(
    ("owners", "marks", "present", "decision"),
    [
        ((ME, ME, ME), {}, "", ServeLocally(key_slot(KEY_A))),
        ((PEER, PEER, PEER), {}, "", Moved(key_slot(KEY_A), PEER)),
        ((ME, ME, PEER), {}, "", CrossSlot()),
        ((PEER, PEER, "another"), {}, "", CrossSlot()),
        ((ME, None, ME), {}, "", ClusterDown(DownReason.SLOT_UNASSIGNED)),
        ((ME, ME, ME), {KEY_B: PEER}, "abc", ServeLocally(key_slot(KEY_A))),
        ((ME, ME, ME), {KEY_B: PEER}, "ac", TryAgain()),
    ],
)
def test_cross_slot_request_is_served_only_if_allowed_and_on_one_node(
    owners: tuple[str | None, ...], marks: dict[bytes, str], present: str, decision: RoutingDecision
) -> None:
    table = SlotTable()
    for key, owner in zip((KEY_A, KEY_B, KEY_C), owners, strict=True):
        if owner is not None:
            table.assign(key_slot(key), owner)
    table.migrating = {key_slot(key): node_id for key, node_id in marks.items()}
    view = RoutingState(table, ME, allow_cross_slot=True)
    assert (
        route(view, RoutingRequest((KEY_A, KEY_B, KEY_C)), lambda key: key.decode() in present)
        == decision
    )
    view.allow_cross_slot = False
    refused = ClusterDown(DownReason.SLOT_UNASSIGNED) if owners[0] is None else CrossSlot()
    assert route(view, RoutingRequest((KEY_A, KEY_B, KEY_C)), _fail_on_key_lookup) == refused
