"""Tests of how CLUSTER SETSLOT replicates the slot record, and of deleting a slot's keys."""

import pytest

from clustrio.gossip.model.slot_record import SlotRecord, parse_slot_record
from clustrio.node.cluster.cluster import Cluster
from clustrio.node.dispatch.session import ClientKind
from clustrio.node.persistence.replay import CommandReplayer
from clustrio.node.replication.cron import RECORD_COMMAND

from ...support.memory_node import Failure, MemoryClient, take_outbox_bytes
from ...support.migration_pair import MigrationPair


def attach_replica(pair: MigrationPair, *capabilities: str) -> MemoryClient:
    """Attach a replica to node A and complete its full sync."""
    client = pair.a.connect()
    for capability in ("eof", "psync2", *capabilities):
        assert client.call("REPLCONF", "capa", capability) == "OK"
    client.send_undecoded(("PSYNC", "?", "-1"))
    replication = pair.a.machine.replication
    peer = replication.replicas[-1]
    replication.on_full_sync_snapshot_started([peer])
    replication.put_replica_online(peer)
    client.session.outbox.clear()
    return client


def acknowledge_from_all_replicas(pair: MigrationPair) -> None:
    replication = pair.a.machine.replication
    for peer in replication.replicas:
        replication.on_ack(peer, replication.offset, None)


@pytest.fixture
def pair() -> MigrationPair:
    return MigrationPair()


def take_records(replica: MemoryClient) -> list[SlotRecord]:
    """Return the slot records that a replica has received since the last call."""
    commands = replica.take_pushed()
    return [parse_slot_record(args[3].decode()) for args in commands if args[:3] == RECORD_COMMAND]


def test_setslot_applies_immediately_but_replies_after_replica_ack(pair: MigrationPair) -> None:
    replica = attach_replica(pair, "slot-marks")
    operator = pair.a.connect()
    assert operator.send(("CLUSTER", "SETSLOT", 5, "MIGRATING", pair.b.id)) == []
    assert pair.a.cluster.routing_state.table.migrating == {5: pair.b.id}
    assert [record.migrating_to for record in take_records(replica)] == [((5, pair.b.id),)]
    acknowledge_from_all_replicas(pair)
    assert operator.take_pushed() == ["OK"]
    assert not take_records(replica)


@pytest.mark.parametrize("is_disconnected", [False, True])
def test_setslot_without_replica_ack_is_not_rolled_back(
    pair: MigrationPair, is_disconnected: bool
) -> None:
    replica = attach_replica(pair, "slot-marks")
    operator = pair.a.connect()
    operator.send(("CLUSTER", "SETSLOT", 5, "MIGRATING", pair.b.id))
    assert take_records(replica)
    if is_disconnected:
        pair.a.machine.clients.disconnect(operator.session)
    pair.a.advance(2001)
    pair.a.tick()
    assert operator.take_pushed() == ([] if is_disconnected else ["OK"])
    assert pair.a.cluster.routing_state.table.migrating == {5: pair.b.id}
    assert not take_records(replica)


@pytest.mark.parametrize("has_majority", [True, False])
def test_setslot_node_on_target_only_takes_slot_with_majority(
    pair: MigrationPair, has_majority: bool
) -> None:
    assert pair.a.call("CLUSTER", "SETSLOT", 9000, "IMPORTING", pair.b.id) == "OK"
    replica = attach_replica(pair, "slot-marks")
    table = pair.a.cluster.routing_state.table
    assert pair.a.send(("CLUSTER", "SETSLOT", 9000, "NODE", pair.a.id, "TIMEOUT", 50)) == []
    assert table.owner(9000) == pair.b.id
    if not has_majority:
        pair.a.tick_cluster(51)
    pair.exchange_packets()
    (reply,) = pair.a.take_pushed()
    assert reply.startswith("OK" if has_majority else "ERR No majority")
    assert (table.owner(9000) == pair.a.id) == (not table.importing) == has_majority
    assert any(record.gained_slots for record in take_records(replica)) == has_majority


def test_demoted_primary_writes_nothing_for_waiting_setslot(pair: MigrationPair) -> None:
    """A write of its own would make its stream differ from that of the new primary."""
    replica = attach_replica(pair, "slot-marks")
    operator = pair.a.connect()
    operator.send_undecoded(("CLUSTER", "SETSLOT", 5, "MIGRATING", pair.b.id))
    take_outbox_bytes(replica)
    replication = pair.a.machine.replication
    offset = replication.offset
    replication.replicate_from("127.0.0.1", 7001)
    assert operator.session.outbox[0].startswith(b"-UNBLOCKED")
    assert (replication.offset, take_outbox_bytes(replica)) == (offset, b"")


def test_setslot_during_atomic_migration_is_refused_before_replicas_see_it(
    pair: MigrationPair,
) -> None:
    replica = attach_replica(pair, "slot-marks")
    assert pair.a.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 0, 9, "NODE", pair.b.id) == "OK"
    reply = pair.a.send_undecoded(("CLUSTER", "SETSLOT", 5, "MIGRATING", pair.b.id))
    assert reply.endswith(b"with CLUSTER CANCELSLOTMIGRATIONS on its source\r\n")
    assert not take_records(replica)


def test_concurrent_setslots_keep_each_others_marks_on_replicas(pair: MigrationPair) -> None:
    replica = attach_replica(pair, "slot-marks")
    for slot in 9000, 9001:
        assert pair.a.connect().send(("CLUSTER", "SETSLOT", slot, "IMPORTING", pair.b.id)) == []
    assert take_records(replica)[-1].importing_from == ((9000, pair.b.id), (9001, pair.b.id))


def test_setslot_timeout_option_limits_wait_for_replicas(pair: MigrationPair) -> None:
    attach_replica(pair, "slot-marks")
    operator = pair.a.connect()
    operator.send_undecoded(("CLUSTER", "SETSLOT", 5, "MIGRATING", pair.b.id, "TIMEOUT", 50))
    pair.a.advance(51)
    pair.a.tick()
    assert operator.session.outbox[0] == b"+OK\r\n"
    wrong = ("CLUSTER", "SETSLOT", 5, "STABLE", "TIMEOUT", "x")
    assert pair.a.call(*wrong) == Failure("ERR timeout is not an integer or out of range")


def test_rejected_setslot_is_not_replicated(pair: MigrationPair) -> None:
    replica = attach_replica(pair, "slot-marks")
    reply = pair.a.call("CLUSTER", "SETSLOT", 9000, "MIGRATING", pair.b.id)
    assert reply == "ERR I'm not the owner of hash slot 9000"
    assert not take_records(replica)


def test_setslot_skips_replica_without_slot_marks_capability(pair: MigrationPair) -> None:
    replica = attach_replica(pair)
    assert pair.a.call("CLUSTER", "SETSLOT", 5, "MIGRATING", pair.b.id) == "OK"
    assert not take_records(replica)


def test_new_replica_receives_migrating_slot_state_after_full_sync(pair: MigrationPair) -> None:
    attach_replica(pair, "slot-marks")
    operator = pair.a.connect()
    operator.send_undecoded(("CLUSTER", "SETSLOT", 5, "MIGRATING", pair.b.id))
    acknowledge_from_all_replicas(pair)
    late = pair.a.connect()
    late.call("REPLCONF", "capa", "slot-marks")
    late.send_undecoded(("PSYNC", "?", "-1"))
    replication = pair.a.machine.replication
    peer = replication.replicas[-1]
    replication.on_full_sync_snapshot_started([peer])
    late.session.outbox.clear()
    replication.put_replica_online(peer)
    assert take_records(late)[-1].migrating_to == ((5, pair.b.id),)


def test_syncslots_record_is_rejected_from_normal_client(pair: MigrationPair) -> None:
    args = ("CLUSTER", "SYNCSLOTS", "RECORD", "0;incoming:5")
    assert pair.a.call(*args) == Failure("ERR syntax error")


@pytest.mark.parametrize("args", ["", "0 0", "0;away:5", "0;incoming:16384", "\xff"])
def test_malformed_syncslots_record_from_primary_is_rejected(
    pair: MigrationPair, args: str
) -> None:
    replay = pair.b.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
    replay.apply([b"CLUSTER", b"SYNCSLOTS", b"RECORD", *args.encode().split()])
    assert replay.failed_count == 1


def test_cluster_flushslot_deletes_keys_and_replicates_unlink(pair: MigrationPair) -> None:
    replica = attach_replica(pair)
    assert pair.a.call("MSET", "{06S}a", 1, "{06S}b", 2) == "OK"
    assert pair.a.call("CLUSTER", "FLUSHSLOT", 1) == "OK"
    assert pair.a.call("DBSIZE") == 2
    take_outbox_bytes(replica)
    assert pair.a.call("CLUSTER", "FLUSHSLOT", 0, "SYNC") == "OK"
    assert pair.a.call("DBSIZE") == 0
    assert b"UNLINK" in take_outbox_bytes(replica)
    assert pair.a.call("CLUSTER", "FLUSHSLOT", 0, "LATER") == Failure("ERR syntax error")


def test_trimslots_from_primary_deletes_keys_even_in_served_slots(pair: MigrationPair) -> None:
    # The replica may not have been notified yet that slot 0 has a new owner.
    assert pair.a.call("MSET", "{06S}a", 1, "{06S}b", 2) == pair.a.call("SET", "b", 1) == "OK"
    replay = pair.a.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
    replay.apply(b"TRIMSLOTS RANGES 2 0 9 20 20".split())
    assert (replay.failed_count, pair.a.call("KEYS", "*")) == (0, [b"b"])


def test_trimslots_from_client_only_accepts_unserved_slots(pair: MigrationPair) -> None:
    replica = attach_replica(pair)
    assert pair.a.call("SET", "{06S}a", 1) == "OK"
    assert pair.a.call("CLUSTER", "DELSLOTS", 0) == "OK"
    for args, text in {
        "RANGES 1 0 1": "the slot 1 is served by this node",
        "SLOTS 1 0 0": "missing ranges argument",
        "RANGES 2 0 0": "invalid number of ranges",
        "RANGES 1 1 0": "start slot number 1 is greater than end slot number 0",
        "RANGES 2 0 0 0 0": "Slot 0 specified multiple times",
    }.items():
        assert pair.a.call("TRIMSLOTS", *args.split()) == Failure(f"ERR {text}")
    assert pair.a.call("DBSIZE") == 1
    take_outbox_bytes(replica)
    assert pair.a.call("TRIMSLOTS", "RANGES", 1, 0, 0) == "OK"
    assert pair.a.call("DBSIZE") == 0
    # Older replicas don't know the command.
    assert take_outbox_bytes(replica) == b"*2\r\n$6\r\nUNLINK\r\n$6\r\n{06S}a\r\n"


@pytest.mark.parametrize("has_clustrio_replica", [False, True])
def test_new_slot_owner_is_replicated_only_if_some_replica_supports_it(
    pair: MigrationPair, has_clustrio_replica: bool
) -> None:
    redis_replica = attach_replica(pair)
    replica = attach_replica(pair, "slot-marks") if has_clustrio_replica else redis_replica
    pair.a.machine.parts[Cluster].record_stream.send_owner(1 << 5, pair.b.id, 7)
    assert (b"OWNER" in take_outbox_bytes(replica)) == has_clustrio_replica
