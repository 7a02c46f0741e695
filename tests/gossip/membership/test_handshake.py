"""Tests for cluster membership, node IDs and node addresses."""

import pytest

from clustrio.gossip.membership.handshake import parse_ip_address
from clustrio.gossip.model import commands, events
from clustrio.gossip.model.inputs import ConfigChanged
from clustrio.gossip.model.outputs import NodeIdChanged
from clustrio.gossip.model.state import Node
from clustrio.gossip.protocol.messages import GossipEntry, Meet, MessageType, NodeFlag, Ping, Pong

from ...support.gossip_world import SimNode, World, header, id_of


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("0:0::1", "::1"),
        ("localhost", None),
        ("1.2.3", None),
        ("", None),
        ("1.2.3.4 ", None),
    ],
)
def test_node_address_is_normalized_and_must_be_ip_address(text: str, address: str | None) -> None:
    assert parse_ip_address(text) == address


@pytest.mark.parametrize(
    ("name", "is_accepted"),
    [
        ("cache-1", True),
        ("shop_cache_1.internal.", True),
        ("a..b", False),
        ("-a", False),
        (".", False),
        ("1.2.3", False),
        ("a:1", False),
        ("a%b", False),
    ],
)
def test_meet_starts_handshake_with_announced_name_if_it_is_valid(
    name: str, is_accepted: bool
) -> None:
    world = World()
    one, other = world.add("A B")
    one.configure(announce_ip=name)
    one.run_command_ok(commands.MeetNode(other.ip, 6379, 16_379))
    world.run(500)
    assert bool(world.events(events.HandshakeStarted, "B")) == is_accepted
    assert bool(world.events(events.HandshakeRefused, "B")) != is_accepted


@pytest.mark.parametrize("graph", ["AB BC CD DE", "AB AC AD AE", "AB CD DE BE"])
def test_any_connected_graph_of_meets_converges_to_full_mesh(graph: str) -> None:
    world = World()
    world.add("A B C D E")
    for pair in graph.split():
        world.sims[pair[0]].run_command_ok(commands.MeetNode(world.sims[pair[1]].ip, 6379, 16_379))
    world.run(8_000)
    for sim in world.sims.values():
        assert set(sim.core.state.nodes) == {id_of(name) for name in "ABCDE"}
        assert all(node.is_linked for node in sim.core.state.other_nodes())


@pytest.mark.parametrize(("timeout_ms", "lives_ms"), [(200, 1_000), (3_000, 3_000)])
def test_handshake_expires_after_node_timeout_but_at_least_one_second(
    timeout_ms: int, lives_ms: int
) -> None:
    world = World()
    (sim,) = world.add("A", node_timeout_ms=timeout_ms)
    sim.run_command_ok(commands.MeetNode("10.8.8.8", 6379, 16_379))
    elapsed_ms = world.run_until(lambda: len(sim.core.state.nodes) == 1)
    assert lives_ms < elapsed_ms <= lives_ms + 200


def test_meet_is_retried_until_it_arrives() -> None:
    world = World()
    one, other = world.add("A B")
    other.run_command_ok(commands.DropPacketTypes(frozenset({MessageType.MEET})))
    other.run_command_ok(commands.CloseLinkOnPacketDrop(True))
    one.run_command_ok(commands.MeetNode(other.ip, 6379, 16_379))
    world.run(500)
    assert not world.events(events.NodeJoined)
    other.run_command_ok(commands.DropPacketTypes(frozenset()))
    world.run(500)
    assert all(sim.view_of(name).is_linked for sim, name in ((one, "B"), (other, "A")))


def test_meet_is_not_resent_on_same_link_while_handshake_may_be_pending() -> None:
    """A second MEET would crash Valkey 8.0."""
    world = World()
    one, other = world.add("A B", node_timeout_ms=2_000)
    world.drop = lambda sender, _, message: sender == "A" and isinstance(message, Pong)
    one.run_command_ok(commands.MeetNode(other.ip, 6379, 16_379))
    world.run(1_900)
    assert [type(message) for _, _, message in one.sent].count(Meet) == 1


@pytest.mark.parametrize(("stall_ms", "has_given_up"), [(5_000, False), (25_000, True)])
def test_node_that_was_asked_to_join_waits_for_slow_reply(
    monkeypatch: pytest.MonkeyPatch, stall_ms: int, has_given_up: bool
) -> None:
    """An overloaded node takes longer than the timeout to answer any new link."""
    monkeypatch.setattr(SimNode, "link_backlog_bytes", lambda *_: 0)
    world = World(latency_ms=20)
    busy, new = world.add("A B")
    busy.run_command_ok(commands.MeetNode(new.ip, 6379, 16_379))
    world.run_until(lambda: bool(world.events(events.HandshakeStarted, "B")))
    world.freeze("A")
    world.run(stall_ms)
    assert bool(world.events(events.HandshakeEnded, "B")) == has_given_up
    world.thaw("A")
    world.run_until(lambda: new.core.state.find_member(id_of("A")) is not None, 5_000)


def test_meet_is_resent_until_peer_completes_its_own_handshake() -> None:
    """Otherwise the peer would keep answering our pings without ever adding us as a member."""
    world = World()
    one, other = world.add("A B")
    world.drop = lambda sender, _, message: sender == "A" and isinstance(message, Pong)
    one.run_command_ok(commands.MeetNode(other.ip, 6379, 16_379))
    world.run(6_000)
    assert world.events(events.HandshakeEnded, "B")
    world.drop = lambda sender, receiver, message: False
    world.run(5_000)
    assert other.view_of("A").is_linked
    one.sent.clear()
    world.run(2_000)
    assert not any(isinstance(message, Meet) for _, _, message in one.sent)


@pytest.mark.parametrize("flags", [NodeFlag.NOADDR, NodeFlag.HANDSHAKE])
def test_gossip_entry_with_noaddr_or_handshake_flag_adds_no_node(flags: int) -> None:
    world = World().cluster(2)
    sim = world.sims["A"]
    entry = GossipEntry(id_of("x"), 0, 0, "10.0.0.9", 6379, 16_379, flags | NodeFlag.PRIMARY)
    sim.receive_from("B", Ping(header("B"), (entry,)))
    assert not world.events(events.NodeLearned)


@pytest.mark.slow
def test_cluster_forget_ban_expires_after_sixty_seconds() -> None:
    world = World().cluster(3)
    sim = world.sims["A"]
    # Keep the ban from spreading, so that the other nodes don't forget C.
    world.drop = lambda sender, receiver, message: sender == "A"
    sim.run_command_ok(commands.ForgetNode(id_of("C")))
    elapsed_ms = world.run_until(lambda: id_of("C") in sim.core.state.nodes, 80_000)
    assert 60_000 <= elapsed_ms < 70_000


def test_peers_switch_to_address_from_cluster_announce_ip() -> None:
    world = World().cluster(3)
    world.sims["B"].configure(announce_ip="10.0.0.250")
    world.move("B", "10.0.0.250")
    world.run(5_000)
    assert world.sims["A"].view_of("B").ip == "10.0.0.250"
    assert world.sims["A"].view_of("B").is_linked


def test_setting_and_clearing_hostname_propagates_to_peers() -> None:
    world = World().cluster(3)
    world.sims["B"].configure(hostname="b.example", human_nodename="bee")
    world.run(3_000)
    seen = world.sims["A"].view_of("B")
    assert (seen.hostname, seen.human_nodename) == ("b.example", "bee")
    world.sims["B"].configure(hostname="", human_nodename="")
    world.run(3_000)
    assert (seen.hostname, seen.human_nodename) == ("", "")


def test_new_node_receives_peer_hostname_no_later_than_peer_slots() -> None:
    world = World().cluster(3, hostname="example")
    (newcomer,) = world.add("Z")
    newcomer.run_command_ok(commands.MeetNode(world.sims["A"].ip, 6379, 16_379))

    def owners() -> list[Node]:
        found = [node for node in newcomer.core.state.other_nodes() if node.slot_mask]
        assert all(node.hostname == "example" for node in found)
        return found

    world.run_until(lambda: len(owners()) == 3)


def test_new_node_receives_hostname_of_peer_that_knows_it_only_from_gossip() -> None:
    world = World().cluster(3, hostname="example")
    (newcomer,) = world.add("Z")
    world.drop = lambda sender, receiver, message: (sender, receiver) == ("Z", "A")
    newcomer.run_command_ok(commands.MeetNode(world.sims["B"].ip, 6379, 16_379))
    world.run_until(lambda: id_of("A") in newcomer.core.state.nodes)
    world.run_until(lambda: bool(newcomer.view_of("A").slot_mask))
    assert newcomer.view_of("A").hostname == "example"


def test_all_nodes_see_replica_with_shard_id_of_its_primary() -> None:
    world = World().cluster(3, 1)
    for sim in world.sims.values():
        for pair in ("AD", "BE", "CF"):
            shards = {sim.core.state.nodes[id_of(name)].shard_id for name in pair}
            assert shards == {world.sims[pair[0]].myself.shard_id}


def test_cluster_reset_hard_changes_node_id_and_zeroes_epochs() -> None:
    world = World().cluster(3, 1)
    sim = world.sims["D"]
    sim.run_command_ok(commands.Reset(hard=True))
    state = sim.core.state
    assert sim.core.node_id != id_of("D")
    assert NodeIdChanged(sim.core.node_id) in sim.changes
    assert (state.current_epoch, state.elections.last_vote_epoch, sim.myself.config_epoch) == (
        0,
        0,
        0,
    )


def test_cluster_reset_is_rejected_on_primary_with_keys() -> None:
    world = World().cluster(3)
    world.sims["A"].keys = {0: 1}
    answer = world.sims["A"].run_command(commands.Reset())
    assert answer == commands.Refused(
        "CLUSTER RESET can't be called with master nodes containing keys"
    )
    world.sims["A"].keys = {}
    assert world.sims["A"].run_command(commands.Reset()) == commands.Done()


def test_meet_with_new_address_of_known_node_updates_its_address() -> None:
    """After the addresses of all nodes have changed, an operator's MEET repairs the cluster."""
    world = World().cluster(2)
    for number, sim in enumerate(world.sims.values()):
        world.kill(sim.name)
        world.move(sim.name, f"10.5.0.{number}")
    for name in "AB":
        world.start(name)
    world.run(5_000)
    world.sims["A"].run_command_ok(commands.MeetNode("10.5.0.1", 6379, 16_379))
    world.run(6_000)
    assert world.sims["A"].view_of("B").ip == "10.5.0.1"
    assert world.sims["B"].view_of("A").ip == "10.5.0.0"
    assert all(sim.core.state.is_ok for sim in world.sims.values())
    assert not world.events(events.NodeJoined)


def test_enabling_replica_no_failover_propagates_flag_to_peers() -> None:
    world = World().cluster(2)
    sim = world.sims["A"]
    sim.receive(ConfigChanged(sim.config))
    sim.configure(replica_no_failover=True)
    world.run(2_000)
    assert world.sims["B"].view_of("A").flags & NodeFlag.NOFAILOVER
