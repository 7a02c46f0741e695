"""Tests for the frequency and contents of heartbeats."""

import random
from itertools import pairwise

import pytest

from clustrio.gossip.actions.packets import gossip_section
from clustrio.gossip.failure_detection import host_checks, overload
from clustrio.gossip.failure_detection.failure import set_health
from clustrio.gossip.failure_detection.recovery import on_pong
from clustrio.gossip.heartbeats.receiving import process_gossiped_health
from clustrio.gossip.heartbeats.sending import EXCHANGE_INTERVAL_MS, on_tick, ping_interval_ms
from clustrio.gossip.membership.links import connect_if_due
from clustrio.gossip.model.commands import AddSlots, MeetNode, Replicate
from clustrio.gossip.model.config import SMALL_CLUSTER_NODES_MAX, TICK_MS, Level
from clustrio.gossip.model.failover_state import Health
from clustrio.gossip.model.state import ClusterState, Link, Node
from clustrio.gossip.model.turn import NEVER, GossipTurn
from clustrio.gossip.protocol.messages import Heartbeat, Meet, NodeFlag, Ping
from clustrio.gossip.protocol.wire import decode_untrusted
from clustrio.gossip.routine import Routine
from clustrio.slots.history import NO_TIP

from ..support.gossip_rules import NOW, TIMEOUT_MS, Turn
from ..support.gossip_world import World, id_of


def make_turn_with_peers(count: int, **options: object) -> GossipTurn:
    """Return a GossipTurn for a node that has `count` peers."""
    world = World()
    sim = world.add_one("A", **options)
    rng = random.Random(1)
    for number in range(count):
        node_id = f"{number:040x}"
        node = Node(node_id, NodeFlag.PRIMARY, world.now, ip="10.0.0.9", cport=16_379)
        node.slot_mask = 1
        sim.core.state.add_node(node, rng)
    return sim.core._start_turn(world.now)


@pytest.mark.parametrize(
    ("timeout_ms", "peers", "interval_ms"),
    [
        (1_000, 5, 250),
        (2_000, 5, 500),
        (15_000, 5, 1_000),
        # The interval grows with the number of peers, up to half the node timeout.
        (15_000, 11, 1_000),
        (15_000, 14, 5_000),
        (15_000, 29, 7_500),
        (15_000, 999, 7_500),
        (1_000, 999, 500),
    ],
)
def test_ping_interval_depends_on_node_timeout_and_peer_count(
    timeout_ms: int, peers: int, interval_ms: int
) -> None:
    turn = make_turn_with_peers(peers, node_timeout_ms=timeout_ms)
    assert ping_interval_ms(turn) == interval_ms


def test_configured_ping_interval_overrides_default() -> None:
    assert ping_interval_ms(make_turn_with_peers(3, ping_interval_ms=77)) == 77


@pytest.mark.slow
def test_every_peer_is_pinged_at_least_once_per_node_timeout() -> None:
    world = World().cluster(6, node_timeout_ms=4_000)
    world.sims["A"].sent.clear()
    world.run(20_000)
    for name in "BCDEF":
        times = [at for at, to, m in world.sims["A"].sent if to == name and isinstance(m, Ping)]
        gaps = [later - earlier for earlier, later in pairwise(times)]
        assert times
        # As in Redis, recent gossip about a peer can replace a ping.
        assert max(gaps) <= 4_000


def connect_all(state: ClusterState, now: int) -> None:
    for number, node in enumerate(state.heartbeats.gossip_order):
        state.membership.unlinked_nodes.pop(node)
        node.outbound_link = Link(number + 1, now, is_inbound=False, is_up=True, node=node)


def test_large_cluster_pings_one_member_per_second_in_turn() -> None:
    turn = make_turn_with_peers(20, node_timeout_ms=15_000)
    state = turn.state
    connect_all(state, turn.now)
    pinged = []
    for _ in range(20):
        turn.now += EXCHANGE_INTERVAL_MS
        for node in state.heartbeats.gossip_order:
            state.record_pong(node, turn.now)  # Gossip makes all other pings unnecessary.
        on_tick(turn)
        (node,) = state.failures.awaiting_pong
        node.replied_to_us_at = turn.now
        pinged.append(node)
    assert set(pinged) == set(state.heartbeats.gossip_order)


def test_large_cluster_skips_ping_of_peer_that_gossip_reports_alive() -> None:
    turn = make_turn_with_peers(100)
    turn.now += 10_000
    state = turn.state
    state.heartbeats.next_exchange_at = NEVER
    connect_all(state, turn.now)
    answered_peers = state.heartbeats.gossip_order[:60]
    others = state.heartbeats.gossip_order[60:]
    # A node that may not have added us only joins if we send it another MEET.
    answered_peers[0].flags |= NodeFlag.MEET
    now_s = state.to_unix_ms(turn.now) // 1000
    for node in answered_peers:
        process_gossiped_health(turn, others[0], node, NodeFlag.PRIMARY, now_s)
    on_tick(turn)
    assert set(state.failures.awaiting_pong) == {answered_peers[0], *others}


@pytest.mark.parametrize(("peers", "entries"), [(2, 2), (11, 3), (29, 29), (99, 32), (499, 49)])
def test_gossip_section_covers_tenth_of_nodes_with_a_minimum(peers: int, entries: int) -> None:
    turn = make_turn_with_peers(peers)
    assert len(gossip_section(turn)) == entries


def test_gossip_section_includes_every_pfail_node() -> None:
    turn = make_turn_with_peers(50)
    suspects = [f"{number:040x}" for number in range(20, 33)]
    for node_id in suspects:
        turn.state.start_awaiting_pong(turn.state.nodes[node_id], turn.now)
        turn.state.nodes[node_id].flags |= NodeFlag.PFAIL
    gossiped_ids = [entry.node_id for entry in gossip_section(turn)]
    assert set(suspects) <= set(gossiped_ids)
    assert len(gossiped_ids) == len(set(gossiped_ids))


@pytest.mark.parametrize(("peers", "section_count"), [(9, 3), (100, 25)])
def test_gossip_sections_rotate_through_all_peers(peers: int, section_count: int) -> None:
    turn = make_turn_with_peers(peers)
    gossiped_ids: set[str] = set()
    for _ in range(section_count):
        page = gossip_section(turn)
        assert gossip_section(turn) is page
        gossiped_ids |= {entry.node_id for entry in page}
        turn.state.heartbeats.cached_gossip_section = None
    assert len(gossiped_ids) == peers
    assert id_of("A") not in gossiped_ids


def test_gossip_section_starts_with_requested_node() -> None:
    turn = make_turn_with_peers(50)
    first = turn.state.nodes[f"{7:040x}"]
    for _ in range(10):
        gossiped_ids = [entry.node_id for entry in gossip_section(turn, first)]
        assert gossiped_ids[0] == first.node_id
        assert len(gossiped_ids) == len(set(gossiped_ids))
        turn.state.heartbeats.cached_gossip_section = None


def test_new_pfail_flag_is_gossiped_within_same_tick() -> None:
    turn = make_turn_with_peers(50)
    gossip_section(turn)
    suspect = turn.state.nodes[f"{7:040x}"]
    turn.state.start_awaiting_pong(suspect, turn.now)
    suspect.flags |= NodeFlag.PFAIL
    turn.schedule_save_and_health_check()
    assert suspect.node_id in {entry.node_id for entry in gossip_section(turn)}


def test_ping_extensions_are_sent_only_after_peer_announces_support() -> None:
    world = World().cluster(2)
    first: dict[str, Heartbeat] = {}
    for _, to, message in world.sims["B"].sent:
        if isinstance(message, Heartbeat):
            first.setdefault(to, message)
            if isinstance(message, Meet):
                assert not message.extensions
    assert not first["A"].extensions
    last = [m for _, _, m in world.sims["B"].sent if isinstance(m, Heartbeat)][-1]
    assert last.extensions


def test_large_cluster_gossips_latest_pong_within_a_second() -> None:
    turn = make_turn_with_peers(200)
    for latest in turn.state.heartbeats.gossip_order[::4]:
        on_pong(turn, latest)
        turn.now += 1_000
        assert latest.node_id in {entry.node_id for entry in gossip_section(turn)}


def thirty_nodes_that_met_the_first() -> World:
    world = World()
    first, *others = (world.add_one(str(name), node_timeout_ms=15_000) for name in range(10, 40))
    world.simulated.checks_all_invariants = False
    for sim in others:
        sim.run_command_ok(MeetNode(first.ip, 6379, 16_379))
    world.run(1_000)
    return world


@pytest.mark.slow
def test_thirty_nodes_discover_each_other_within_a_second() -> None:
    assert {
        len(sim.core.state.nodes) for sim in thirty_nodes_that_met_the_first().live_nodes()
    } == {30}


@pytest.mark.slow
def test_thirty_nodes_ping_rarely_except_within_their_shard() -> None:
    world = thirty_nodes_that_met_the_first()
    primary = world.sims["10"]
    replica = world.sims["11"]
    primary.run_command_ok(AddSlots(tuple(range(16_384))))
    replica.run_command_ok(Replicate(id_of(primary.name)))
    world.run(5_000)
    since = world.now
    world.run(15_000)
    for sim, peer in ((primary, replica), (replica, primary)):
        pings = [(at, to) for at, to, m in sim.sent if at > since and isinstance(m, Ping)]
        assert len(pings) <= 9 * 15
        times = [since, *(at for at, to in pings if to == peer.name), world.now]
        assert max(later - earlier for earlier, later in pairwise(times)) <= 1_000


def test_repeated_heartbeats_get_the_new_tip_of_a_replica_that_reports_no_offset() -> None:
    """A replica's offset stays 0 from the start of a full sync until it is in sync."""
    empty = Turn("a1", {"data.replication_offset": 0, "data.history_tip": NO_TIP})
    routine = Routine(empty.state, empty.now)
    routine._refresh_offset_and_tip(empty)
    old_tip = routine._tip
    routine._refresh_offset_and_tip(Turn("a1", {"data.replication_offset": 0}))
    assert routine._tip != old_tip


@pytest.mark.parametrize("waited_ms", [0, TICK_MS - 1, TICK_MS])
def test_primary_checks_a_silent_replica_once_its_reply_is_late(waited_ms: int) -> None:
    """Until then, the routine skips all ticks, so they mustn't have any effect."""
    turn = Turn("a", {"config.level": Level.FAST_FAILOVER, "a1.data_received_at": NOW - 600})
    turn.state.start_awaiting_pong(turn.a1, NOW - waited_ms)
    host_checks.on_tick(turn)
    assert bool(turn.link_actions) == (waited_ms == TICK_MS)


def test_tick_is_requested_for_when_a_silent_node_loses_its_longer_connect_timeout() -> None:
    connecting = {"b.outbound_link.is_up": False, "b.outbound_link.created_at": NOW - 1_200}
    last_heard = {"b.inbound_link.data_received_at": NOW + 200 - TIMEOUT_MS}
    turn = Turn("a", connecting, last_heard, {"b.consecutive_slow_links": 1})
    connect_if_due(turn, turn.b)
    assert turn.next_tick_at == NOW + 201


@pytest.mark.parametrize(("slot_mask", "is_gossiped"), [(1, True), (0, False)])
def test_large_cluster_gossips_a_failed_primary_until_it_is_replaced(
    slot_mask: int, is_gossiped: bool
) -> None:
    """Its replica may have missed the FAIL message, and then needs the reports of a majority."""
    turn = make_turn_with_peers(200)
    for node in turn.state.heartbeats.gossip_order[1:]:
        on_pong(turn, node)
    failed = turn.state.heartbeats.gossip_order[0]
    failed.slot_mask = slot_mask
    turn.state.start_awaiting_pong(failed, turn.now)
    set_health(turn, failed, Health.FAIL)
    for _ in range(3):
        turn.now += 1_000
        node_ids = [entry.node_id for entry in gossip_section(turn)]
        assert node_ids.count(failed.node_id) == is_gossiped


def test_overload_delays_nothing_once_the_cluster_is_small_again() -> None:
    """A small cluster records no round trips, so its last estimate would never expire."""
    turn = make_turn_with_peers(SMALL_CLUSTER_NODES_MAX)
    state = turn.state
    for node in state.heartbeats.gossip_order:
        overload.record_round_trip(turn, node, 1_000)
    assert overload.delay_ms(state)
    state.remove_node(state.heartbeats.gossip_order[0])
    assert not overload.delay_ms(state)


def test_repeated_ping_is_valid_after_the_gossip_section_has_shrunk_and_grown() -> None:
    """A large cluster renews its section between ticks, so the templates can differ in length."""
    turn = make_turn_with_peers(20)
    peer, other, *_ = turn.state.heartbeats.gossip_order
    peer.supports_data_history = True
    link = Link(1, is_inbound=False, created_at=turn.now, node=peer, is_up=True)
    peer.outbound_link = link
    turn.local_data = Turn("a").local_data
    routine = Routine(turn.state, turn.now)
    routine.resume(turn)
    # Gossip omits a node that has neither slots nor a link.
    for slot_mask, entry_count in ((0, 19), (1, 20)):
        other.slot_mask = slot_mask
        turn.now += 1_000
        ping = decode_untrusted(routine.encode_ping(link))
        assert isinstance(ping, Ping)
        assert len(ping.gossip) == entry_count
