"""Tests for the state that a restarted node restores from nodes.conf."""

import random

from attrs import evolve

from clustrio.gossip.core import GossipCore
from clustrio.gossip.model.commands import SetSlotImporting, SetSlotMigrating
from clustrio.gossip.model.events import NodeRecovered, NodeReported
from clustrio.gossip.model.invariants import check_all
from clustrio.gossip.model.nodes_conf import StoredCluster, decode_nodes_conf, encode_nodes_conf
from clustrio.gossip.model.outputs import BecomeReplica, OpenSlotsChanged, SlotOwnerChanged
from clustrio.gossip.model.storage import load_state
from clustrio.gossip.protocol.messages import NodeFlag, Ping, Pong

from ...support.gossip_world import SimNode, World, id_of


def without_times(stored: StoredCluster) -> StoredCluster:
    """Return a copy without the volatile fields: ping and pong times, and link states."""
    nodes = tuple(
        evolve(node, ping_sent_ms=0, pong_received_ms=0, is_connected=False)
        for node in stored.nodes
    )
    return evolve(stored, nodes=nodes)


def test_cluster_state_round_trips_through_nodes_conf() -> None:
    world = World().cluster(3, 1)
    world.sims["A"].run_command_ok(SetSlotMigrating(5, id_of("B")))
    world.sims["A"].run_command_ok(SetSlotImporting(9_000, id_of("B")))
    for sim in world.sims.values():
        stored = sim.core.to_stored_cluster()
        read = decode_nodes_conf(encode_nodes_conf(stored))
        state = load_state(read, sim.config, random.Random(1), 0, 0)
        check_all(state)
        restarted = GossipCore(sim.config, random.Random(1), sim, 0, stored=read)
        # A restarted node discovers its own address again, because it may have changed.
        assert restarted.state.myself.ip == ""
        restarted.state.myself.ip = sim.core.state.myself.ip
        assert without_times(restarted.to_stored_cluster()) == without_times(stored)


def test_new_node_starts_as_empty_primary() -> None:
    world = World()
    sim = world.add_one("A")
    core = GossipCore(sim.config, random.Random(4), sim, 0)
    assert core.state.myself.is_primary
    assert len(core.node_id) == 40
    assert core.node_id != core.state.myself.shard_id
    assert core.to_stored_cluster().current_epoch == 0
    assert GossipCore(sim.config, random.Random(4), sim, 0).node_id == core.node_id


def test_gossip_core_reports_saved_slots_and_role_on_restart() -> None:
    world = World().cluster(2, 1)
    world.kill("C")
    sim = world.sims["C"]
    sim.changes.clear()
    world.start("C")
    moved = {c.owner_id for c in sim.changes if isinstance(c, SlotOwnerChanged)}
    assert moved == {id_of("A"), id_of("B")}
    assert OpenSlotsChanged((), ()) in sim.changes
    assert BecomeReplica(id_of("A"), "10.0.0.1", 6379) in sim.changes


def test_restarted_replica_starts_replicating_once_primary_address_is_known() -> None:
    world = World().cluster(2, 1)
    sim = world.sims["C"]
    world.kill("C")
    hidden = [
        evolve(n, ip="", flags=n.flags | NodeFlag.NOADDR) if n.node_id == id_of("A") else n
        for n in sim.disk.synced_nodes_conf.nodes
    ]
    sim.disk.synced_nodes_conf = evolve(sim.disk.synced_nodes_conf, nodes=tuple(hidden))
    sim.changes.clear()
    world.start("C")
    assert not [c for c in sim.changes if isinstance(c, BecomeReplica)]
    world.run(3_000)
    assert [c.ip for c in sim.changes if isinstance(c, BecomeReplica)] == ["10.0.0.1"]


def test_loading_nodes_without_shard_id_gives_replica_its_primarys_shard_id() -> None:
    world = World().cluster(2, 1)
    old = world.sims["A"].core.to_stored_cluster()
    old = evolve(old, nodes=tuple(evolve(node, shard_id=None) for node in old.nodes))
    state = load_state(old, world.sims["A"].config, random.Random(1), 0, 0)
    shards = {node_id[0]: node.shard_id for node_id, node in state.nodes.items()}
    assert shards["a"] == shards["c"]
    assert shards["b"] == shards["d"]
    assert len(set(shards.values())) == 2


def test_inconsistent_nodes_conf_is_repaired_on_load() -> None:
    world = World().cluster(2, 1)
    old = world.sims["A"].core.to_stored_cluster()
    flags = NodeFlag.MYSELF | NodeFlag.PRIMARY | NodeFlag.PFAIL | NodeFlag.FAIL
    nodes = tuple(evolve(n, flags=flags) if n.node_id == id_of("A") else n for n in old.nodes)
    broken = evolve(old, nodes=nodes, last_vote_epoch=99, migrating_to=((9_000, id_of("B")),))
    state = load_state(broken, world.sims["A"].config, random.Random(1), 0, 0)
    check_all(state)
    assert state.migrating_to == {}
    assert not state.myself.is_failing


def test_restarted_node_suspects_dead_peer_after_node_timeout() -> None:
    world = World().cluster(3, 1)
    world.kill("A")
    world.kill("B")
    world.start("A")
    elapsed_ms = world.run_until(lambda: world.sims["A"].view_of("B").is_failing)
    assert elapsed_ms <= 2_300


def restart_with_saved_fail_flag(world: World, name: str, failed: str) -> SimNode:
    """Restart the node `name` from a nodes.conf in which the node `failed` is flagged as FAIL."""
    world.kill(name)
    sim = world.sims[name]
    nodes = tuple(
        evolve(node, flags=node.flags | NodeFlag.FAIL) if node.node_id == id_of(failed) else node
        for node in sim.disk.synced_nodes_conf.nodes
    )
    sim.disk.synced_nodes_conf = evolve(sim.disk.synced_nodes_conf, nodes=nodes)
    sim.sent.clear()
    world.simulated.event_trace.clear()
    world.start(name)
    return sim


def gossiped_flags_for(sim: SimNode, name: str) -> list[int]:
    """Return the flags of all gossip entries that `sim` has sent about the node `name`."""
    return [
        entry.flags
        for _, _, message in sim.sent
        if isinstance(message, Ping | Pong)
        for entry in message.gossip
        if entry.node_id == id_of(name)
    ]


def test_fail_flag_from_nodes_conf_is_not_gossiped_and_clears_on_first_pong() -> None:
    world = World().cluster(3, 1)
    sim = restart_with_saved_fail_flag(world, "A", "C")
    assert sim.view_of("C").is_failed
    assert not sim.core.state.is_ok
    # A reaches all but C for a while.
    world.cut_pair("A", "C")
    world.run(500)
    assert sim.view_of("C").is_failed
    assert sim.sent
    assert gossiped_flags_for(sim, "C") == []
    world.heal()
    world.run(2_000)
    recovered = world.events(NodeRecovered, "A")
    assert recovered == [NodeRecovered(id_of("C"))]
    reported = world.events(NodeReported)
    assert NodeReported(id_of("C"), id_of("A")) not in reported
    assert gossiped_flags_for(sim, "C")


def test_fail_flag_from_nodes_conf_is_reconfirmed_if_peer_is_still_dead() -> None:
    world = World().cluster(3)
    world.kill("C")
    world.run_until(lambda: world.sims["A"].view_of("C").is_failed)
    world.run(200)
    world.kill("A")
    world.start("A")
    sim = world.sims["A"]
    assert sim.view_of("C").is_failed
    assert not sim.view_of("C").is_confirmed_failed
    assert world.run_until(lambda: sim.view_of("C").is_confirmed_failed) <= 2_300
    assert not sim.core.state.is_ok
