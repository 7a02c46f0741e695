"""Tests for the cluster behavior of a node, as seen by its clients."""

import sys
from collections import Counter
from pathlib import Path
from random import Random

import pytest
from attrs import evolve

from clustrio.gossip.model.commands import PublishToNodes, Request
from clustrio.gossip.model.inputs import Input, LinkAccepted, LinkEstablished, MessageReceived
from clustrio.gossip.model.nodes_conf import StoredCluster, StoredNode
from clustrio.gossip.model.outputs import Send
from clustrio.gossip.model.state import mask_to_bitmap
from clustrio.gossip.model.turn import GossipTurn
from clustrio.gossip.protocol.messages import NodeFlag, Ping
from clustrio.node.features.notifications import KeyspaceNotifications
from clustrio.slots import router
from clustrio.slots.hashing import key_slot

from ...support.clustered_node import SilentBus, node_serving_slots
from ...support.memory_node import Failure, MemoryNode

OWN_ID = "a" * 40
PEER_ID = "b" * 40
OTHER_ID = "c" * 40
_ALL_SLOT_STATS_ARGS = b"CLUSTER SLOT-STATS SLOTSRANGE 0 16383".split()
TWO_PRIMARY_CLUSTER = StoredCluster(
    (
        StoredNode(OWN_ID, "127.0.0.1", 6379, 16379, NodeFlag.MYSELF | NodeFlag.PRIMARY),
        StoredNode(PEER_ID, "127.0.0.1", 6380, 16380, NodeFlag.PRIMARY),
    ),
    current_epoch=0,
    last_vote_epoch=0,
)


def replica_of_peer() -> MemoryNode:
    """Return a replica whose primary owns all slots. A third node owns none."""
    primary = NodeFlag.PRIMARY
    replica = NodeFlag.MYSELF | NodeFlag.REPLICA
    nodes = (
        StoredNode(OWN_ID, "127.0.0.1", 6379, 16379, replica, PEER_ID),
        StoredNode(
            PEER_ID, "127.0.0.1", 6380, 16380, primary, slots=mask_to_bitmap((1 << 16_384) - 1)
        ),
        StoredNode(OTHER_ID, "127.0.0.1", 6381, 16381, primary),
    )
    node = MemoryNode(cluster_enabled="yes")
    stored = StoredCluster(nodes, current_epoch=1, last_vote_epoch=0)
    cluster = node.machine.enable_cluster_mode(SilentBus(), stored)
    cluster.routing_state.is_cluster_state_ok = True
    return node


class RecordingBus(SilentBus):
    """A bus that records the type of each queued packet, and each flush."""

    def __init__(self) -> None:
        super().__init__()
        self.recorded: list[str] = []

    def send(self, order: Send) -> None:
        self.recorded.append(type(order.message).__name__)

    def flush(self) -> None:
        self.recorded.append("flush")

    def buffered_bytes_by_link(self) -> dict[int, int]:
        return {1: 1000, -3: 200}


def test_cluster_setslot_flushes_bus_before_replying() -> None:
    """The operator contacts other nodes next, and those requests must not overtake the bus
    packets.
    """
    node = MemoryNode(cluster_enabled="yes")
    bus = RecordingBus()
    cluster = node.machine.enable_cluster_mode(bus, TWO_PRIMARY_CLUSTER)
    header = GossipTurn(
        cluster.core.state, cluster.core.config, Random(1), cluster, 0
    ).build_header()
    ping = Ping(evolve(header, sender=PEER_ID, config_epoch=2, current_epoch=2))
    cluster.process_bus_input(LinkAccepted(-1, "127.0.0.1", "127.0.0.1"))
    cluster.process_bus_input(MessageReceived(-1, ping))
    assert node.call("CLUSTER", "SETSLOT", 7, "IMPORTING", PEER_ID) == "OK"
    bus.recorded.clear()
    # In a transaction, the command doesn't wait for a majority.
    assert node.send(("MULTI",), ("CLUSTER", "SETSLOT", 7, "NODE", OWN_ID), ("EXEC",))[-1] == ["OK"]
    assert bus.recorded == ["flush", "Pong", "flush"]
    cluster.tick()
    (link_id,) = (link_id for link_id in cluster.core.state.links if link_id != -1)
    cluster.process_bus_input(LinkEstablished(link_id, "127.0.0.1"))
    bus.recorded.clear()
    cluster.run_command(PublishToNodes(b"channel", b"message", sharded=False))
    assert bus.recorded == ["Publish"]  # which may wait for others


def test_info_mem_cluster_links_reports_buffered_bus_bytes() -> None:
    node = MemoryNode(cluster_enabled="yes")
    node.machine.enable_cluster_mode(RecordingBus(), TWO_PRIMARY_CLUSTER)
    memory = node.call("INFO", "memory")
    assert isinstance(memory, bytes)
    assert b"mem_cluster_links:1200\r\n" in memory
    node.call("HELLO", 3)
    assert node.call("MEMORY", "STATS")[b"cluster.links"] == 1200


@pytest.mark.parametrize("view", ["SLOTS", "SHARDS", "NODES", "INFO", "MYID", "MYSHARDID"])
def test_cluster_topology_commands_work_while_loading(view: str) -> None:
    node = node_serving_slots([0])
    node.machine.loading.begin(1000, "dump.rdb")
    assert not isinstance(node.call("CLUSTER", view), Failure)


@pytest.mark.parametrize("order", [("REPLICATE", OTHER_ID), ("RESET",)])
def test_replica_leaving_its_shard_unsubscribes_shard_channel_clients(
    order: tuple[str, ...],
) -> None:
    node = replica_of_peer()
    subscriber = node.connect()
    assert subscriber.call("SSUBSCRIBE", "news") == [b"ssubscribe", b"news", 1]
    assert node.call("CLUSTER", *order) == "OK"
    assert subscriber.take_pushed() == [[b"sunsubscribe", b"news", 0]]


def test_replica_accepts_spublish_inside_and_outside_multi() -> None:
    node = replica_of_peer()
    assert node.call("SPUBLISH", "news", "x") == 0
    node.call("MULTI")
    node.call("SPUBLISH", "news", "x")
    assert node.call("EXEC") == [0]


def test_exec_rejected_with_clusterdown_discards_transaction() -> None:
    """Otherwise, the client could never start another transaction on this connection."""
    slot = key_slot(b"a")
    node = node_serving_slots([slot, key_slot(b"b")])
    node.set_effect_recording(False)
    node.call("MULTI")
    assert node.call("RPUSH", "a", "1") == "QUEUED"
    assert node.call("CLUSTER", "INFO")  # queued, too: it does not matter
    assert node.machine.cluster is not None
    other = node.machine.connect_client("127.0.0.1:9", "127.0.0.1:6379")
    delslots_request = b"*3\r\n$7\r\nCLUSTER\r\n$8\r\nDELSLOTS\r\n$%d\r\n%d\r\n" % (
        len(str(slot)),
        slot,
    )
    assert node.machine.process_input(other, delslots_request) == b"+OK\r\n"
    refused = node.call("EXEC")
    assert isinstance(refused, Failure)
    assert refused.startswith("CLUSTERDOWN")
    assert node.call("MULTI") == "OK"
    assert node.call("DISCARD") == "OK"


def test_asking_before_multi_lasts_until_exec_or_discard() -> None:
    slot = key_slot(b"a")
    own, peer = TWO_PRIMARY_CLUSTER.nodes
    all_slots = (1 << 16_384) - 1
    own = evolve(own, slots=mask_to_bitmap(all_slots & ~(1 << slot)))
    peer = evolve(peer, slots=mask_to_bitmap(1 << slot))
    node = MemoryNode(cluster_enabled="yes")
    machine = node.machine
    cluster = machine.enable_cluster_mode(
        SilentBus(), evolve(TWO_PRIMARY_CLUSTER, nodes=(own, peer))
    )
    cluster.core.state.availability.reply_wait = None  # As if the peer had replied.
    for _ in range(30):
        machine.clock.monotonic_ms += 100
        cluster.tick()
    assert node.call("CLUSTER", "SETSLOT", slot, "IMPORTING", PEER_ID) == "OK"
    node.set_effect_recording(False)
    assert isinstance(node.call("GET", "a"), Failure)
    assert node.call("ASKING") == "OK"
    for request in (("MULTI",), ("SET", "a", "1"), ("GET", "a")):
        assert not isinstance(node.call(*request), Failure)
    assert node.call("EXEC") == ["OK", b"1"]
    assert isinstance(node.call("GET", "a"), Failure)
    assert node.call("ASKING") == "OK"
    for request in (("MULTI",), ("SET", "a", "2"), ("DISCARD",)):
        assert not isinstance(node.call(*request), Failure)
    assert isinstance(node.call("GET", "a"), Failure)
    node.call("ACL", "SETUSER", "default", "-strlen")
    for rejected in ("NOSUCH", "GET", "OBJECT NOSUCH", "STRLEN a"):
        assert node.call("ASKING") == "OK"
        assert isinstance(node.call(*rejected.split()), Failure)
        assert "MOVED" in str(node.call("SET", "a", "3"))


def test_slot_stats_counts_keys_of_owned_slots() -> None:
    slots = [key_slot(b"a"), key_slot(b"b"), 5]
    node = node_serving_slots(slots)
    for key in ("a", "{a}2", "b"):
        assert node.call("SET", key, "v") == "OK"
    by_keys = node.call("CLUSTER", "SLOT-STATS", "ORDERBY", "KEY-COUNT", "DESC")
    assert by_keys == [
        [slots[0], [b"key-count", 2]],
        [slots[1], [b"key-count", 1]],
        [5, [b"key-count", 0]],
    ]
    assert node.call("CLUSTER", "SLOT-STATS", "ORDERBY", "KEY-COUNT", "ASC", "LIMIT", 1) == [
        [5, [b"key-count", 0]]
    ]
    assert node.call("CLUSTER", "SLOT-STATS", "SLOTSRANGE", 0, 10) == [[5, [b"key-count", 0]]]
    for args in (("SLOTSRANGE", 9, 3), ("ORDERBY", "SIZE"), ("ORDERBY", "KEY-COUNT", "LIMIT", 0)):
        assert isinstance(node.call("CLUSTER", "SLOT-STATS", *args), Failure)


def test_slot_stats_are_reset_when_the_owner_of_a_slot_changes() -> None:
    moved = key_slot(b"a")
    kept = key_slot(b"b")
    node = node_serving_slots([moved, kept])
    node.call("CONFIG", "SET", "cluster-slot-stats-enabled", "yes")
    node.send(("GET", "a"), ("GET", "b"))
    assert node.call("CLUSTER", "DELSLOTS", moved) == node.call("CLUSTER", "ADDSLOTS", moved)
    rows = dict(node.call("CLUSTER", "SLOT-STATS", "SLOTSRANGE", 0, 16_383))
    assert rows[moved][1::2] == [0] * 5
    assert rows[kept][-4:] == [b"network-bytes-in", 20, b"network-bytes-out", 5]


def test_slot_stats_of_a_replica_list_the_slots_of_its_primary() -> None:
    node = replica_of_peer()
    node.call("HELLO", 3)
    rows = node.call("CLUSTER", "SLOT-STATS", "ORDERBY", "KEY-COUNT", "LIMIT", 2)
    assert rows == [[0, {b"key-count": 0}], [1, {b"key-count": 0}]]


@pytest.mark.slow
def test_slot_stats_do_not_call_the_encoder_for_each_slot() -> None:
    node = node_serving_slots(range(16_384))
    node.call("CONFIG", "SET", "cluster-slot-stats-enabled", "yes")
    command = node.machine.gate.resolve_subcommand(
        node.machine.gate.commands_by_original_name[b"CLUSTER"], _ALL_SLOT_STATS_ARGS
    )
    calls: Counter[str] = Counter()
    sys.setprofile(
        lambda frame, event, _: calls.update([frame.f_code.co_filename] * (event == "call"))
    )
    try:
        reply = command.function(node.session, _ALL_SLOT_STATS_ARGS)
    finally:
        sys.setprofile(None)
    assert reply.startswith(b"*16384\r\n")
    assert sum(count for path, count in calls.items() if path.endswith("encoder.py")) < 20


def test_slot_stats_reports_cpu_memory_and_network_only_if_enabled() -> None:
    slots = [key_slot(b"a"), key_slot(b"b")]
    node = node_serving_slots(slots)
    stats_request = ("CLUSTER", "SLOT-STATS", "SLOTSRANGE", 0, 16_383)

    def loads() -> dict[int, dict[bytes, int]]:
        rows = node.call(*stats_request)
        return {slot: dict(zip(row[::2], row[1::2], strict=True)) for slot, row in rows}

    node.call("SET", "a", "before")
    assert isinstance(node.call("CLUSTER", "SLOT-STATS", "ORDERBY", "cpu-usec"), Failure)
    assert node.call("CONFIG", "SET", "cluster-slot-stats-enabled", "yes") == "OK"
    # If the node isn't being observed, the core runs the requests.
    for is_watched in (False, True):
        node.set_effect_recording(is_watched)
        node.call("CONFIG", "RESETSTAT")
        node.send(*(("SET", "a", "v"),) * 2, ("GET", "a"), ("RPUSH", "b", "1"), ("PING",))
        found = loads()
        assert (found[slots[0]][b"network-bytes-in"], found[slots[0]][b"network-bytes-out"]) == (
            (2 * 27 + 20, 2 * 5 + 7)
        )
        assert found[slots[1]][b"network-bytes-in"] == 29
        assert found[slots[0]][b"cpu-usec"] > 0
        assert found[slots[0]][b"memory-bytes"] > 0
        for name in ("cpu-usec", "MEMORY-BYTES", "network-bytes-in", "network-bytes-out"):
            rows = node.call("CLUSTER", "SLOT-STATS", "ORDERBY", name, "ASC")
            values = [found[slot][name.lower().encode()] for slot, _ in rows]
            assert values == sorted(values)
    node.call("CONFIG", "SET", "cluster-slot-stats-enabled", "no")
    assert {len(row) for row in loads().values()} == {1}


def test_cluster_slots_returns_one_row_per_slot_range() -> None:
    node = node_serving_slots([0, 1, 2, 5])
    first, second = node.call("CLUSTER", "SLOTS")
    assert (first[:2], second[:2]) == ([0, 2], [5, 5])
    assert first[2:] == second[2:]
    assert first[2][2] == node.call("CLUSTER", "MYID")


def test_cluster_myshardid_returns_40_character_shard_id() -> None:
    node = node_serving_slots([0])
    assert node.machine.cluster is not None
    shard_id = node.machine.cluster.core.state.myself.shard_id
    assert node.call("CLUSTER", "MYSHARDID") == shard_id.encode()
    assert len(shard_id) == 40


def test_allow_cross_slot_permits_multi_key_commands_on_owned_slots() -> None:
    slots = [key_slot(key) for key in (b"a", b"b", b"c")]
    node = node_serving_slots(slots)
    cross_slot = Failure("CROSSSLOT Keys in request don't hash to the same slot")
    assert node.call("MSET", "a", 1, "b", 2) == cross_slot
    node.call("CONFIG", "SET", "cluster-allow-cross-slot", "yes")
    assert node.call("MSET", "a", 1, "b", 2) == "OK"
    assert node.call("MGET", "a", "b", "c") == [b"1", b"2", None]
    assert node.call("RENAME", "b", "c") == "OK"
    assert node.send(("MULTI",), ("INCR", "a"), ("INCR", "c"), ("EXEC",))[-1] == [2, 3]
    script = "return redis.call('GET', KEYS[1]) .. redis.call('GET', KEYS[2])"
    assert node.call("EVAL", script, 2, "a", "c") == b"23"
    assert node.call("EVAL", f"#!lua\n{script}", 2, "a", "c") == b"23"
    assert node.call("MGET", "a", "not mine").startswith("CLUSTERDOWN")
    waiting = node.connect()
    assert waiting.send(("BLPOP", "list", "a", 0)) == [Failure("CLUSTERDOWN Hash slot not served")]
    assert waiting.send(("BLPOP", "b", "c", 0)) == [
        Failure("WRONGTYPE Operation against a key holding the wrong kind of value")
    ]
    node.call("DEL", "c")
    assert waiting.send(("BLPOP", "b", "c", 0)) == []
    assert node.call("CLUSTER", "DELSLOTS", key_slot(b"c")) == "OK"
    assert waiting.take_pushed() == [Failure("CLUSTERDOWN Hash slot not served")]


def test_cluster_meet_resolves_hostname_and_rejects_invalid_ones() -> None:
    node = MemoryNode(cluster_enabled="yes")
    bus = SilentBus()
    cluster = node.machine.enable_cluster_mode(bus, None)
    assert node.send(("CLUSTER", "MEET", "node-2.example", 7000)) == []
    bus.pending_lookups["node-2.example"]("10.0.0.2")
    assert node.take_pushed() == ["OK"]
    assert [each.ip for each in cluster.core.state.nodes.values()] == ["", "10.0.0.2"]
    assert node.send(("CLUSTER", "MEET", "nowhere", 7000), ("PING",)) == []
    bus.pending_lookups["nowhere"]("")
    assert node.take_pushed() == [Failure("ERR Invalid node address specified: nowhere:7000")]
    for text in ("1.2.3", "-a", "a b", "a" * 300):
        error = f"ERR Invalid node address specified: {text}:7000"
        assert node.connect().call("CLUSTER", "MEET", text, 7000) == Failure(error)


def test_primary_shares_keyspace_events_with_cluster_only_if_enabled() -> None:
    sent: list[tuple[bytes, bytes]] = []
    node = node_serving_slots([key_slot(b"k")])
    node.machine.parts[KeyspaceNotifications].set_cluster_publisher(
        lambda *event: sent.append(event)
    )
    node.call("CONFIG", "SET", "notify-keyspace-events", "E$hT")
    node.call("SET", "k", "v")
    assert sent == []
    node.call("CONFIG", "SET", "cluster-share-keyspace-events", "yes")
    node.call("SET", "k", "v")
    node.call("HSET", "{k}h", "f", "v")
    assert sent == [
        (b"__keyevent@0__:set", b"k"),
        (b"__keyevent@0__:hset", b"{k}h"),
        (b"__subkeyevent@0__:hset", b"4:{k}h|1:f"),
    ]
    # The subscribers of a replica get the events from the primary.
    node.machine.keyspace.set_is_replica(True)
    node.machine.keyspace.database(0).record_change(b"k", "$", b"set")
    node.machine.keyspace.effects.deliver()
    assert len(sent) == 3


@pytest.mark.parametrize("step_ms", [3_600_000, -3_600_000])
def test_times_on_the_bus_follow_a_step_of_the_wall_clock(step_ms: int) -> None:
    node = MemoryNode(cluster_enabled="yes")
    cluster = node.machine.enable_cluster_mode(SilentBus(), None)
    clock = node.machine.clock
    clock.now_ms += step_ms
    cluster.tick()
    assert cluster.core.state.to_unix_ms(clock.monotonic_ms) == clock.now_ms


def test_server_uses_every_input_and_request_of_the_gossip_core() -> None:
    """Otherwise, the gossip simulator would test behavior that a real node doesn't have."""
    paths = (Path(__file__).parents[3] / "node").rglob("*.py")
    source = "".join(path.read_text(encoding="utf-8") for path in paths)
    names = [kind.__name__ for kind in (*Input.__args__, *Request.__args__)]
    assert [name for name in names if name not in source] == []


def test_routing_change_only_visits_waiters_of_slots_that_are_not_served(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    slots = [key_slot(b"a"), key_slot(b"b")]
    node = node_serving_slots(slots)
    staying = node.connect()
    leaving = node.connect()
    assert staying.send(("BLPOP", "a", 0)) == leaving.send(("BLPOP", "b", 0)) == []
    route = router.route_blocked_client
    routed = []

    def record(view: router.RoutingState, key: bytes, **options: bool) -> object:
        routed.append(key)
        return route(view, key, **options)

    monkeypatch.setattr(router, "route_blocked_client", record)
    assert node.call("CLUSTER", "DELSLOTS", slots[1]) == "OK"
    assert "CLUSTERDOWN" in str(leaving.take_pushed())
    assert routed == [b"b"]


def test_shutdown_saves_the_changes_that_were_waiting_for_a_tick() -> None:
    bus = SilentBus()
    cluster = MemoryNode(cluster_enabled="yes").machine.enable_cluster_mode(bus, None)
    bus.saved.clear()
    cluster.core.state.save_is_due = True
    cluster.nodes_conf.record_shutdown(None)
    assert len(bus.saved) == 1
