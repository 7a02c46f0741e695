"""Tests for what an atomic slot migration propagates to the replicas and the AOF of both nodes."""

import pytest

from clustrio.node.dispatch.session import ClientKind
from clustrio.node.persistence.replay import CommandReplayer

from ....support.memory_node import DecodedReply, MemoryNode
from ....support.migration_pair import (
    ClusteredNode,
    MigrationPair,
    add_migrating_keys,
    migrating_key,
    pair_with_keys_sent,
    stored_items,
)


class ReplayingReplica:
    """A stand-in for a replica that applies the commands a node propagates."""

    def __init__(self, node: ClusteredNode) -> None:
        self._primary = node
        self._node = MemoryNode()
        self._replay = self._node.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
        node.take_batches()

    def follow(self) -> None:
        self._node.machine.clock.now_ms = self._primary.machine.clock.now_ms
        for command in self._primary.take_propagated():
            self._replay.apply(command)

    @property
    def key_count(self) -> int:
        return self._node.machine.keyspace.database(0).key_count()

    def dataset(self) -> list[DecodedReply]:
        return dataset_summary(self._node)


def dataset_summary(node: MemoryNode) -> list[DecodedReply]:
    """Return all keys, the digests of their values, and their expiry times."""
    names = sorted(name.decode() for name, _ in node.machine.keyspace.database(0).unexpired_items())
    expire_times = [node.call("PEXPIRETIME", name) for name in names]
    return [*names, node.call("DEBUG", "DIGEST-VALUE", *names), expire_times]


def test_target_replica_mirrors_imported_keys_and_drops_them_on_abort() -> None:
    pair = MigrationPair()
    add_migrating_keys(pair.a, 6)
    pair.a.call("PEXPIREAT", migrating_key(1), 1_800_000_000_000)
    pair.a.call("PEXPIREAT", migrating_key(2), 1_800_000_000_000)
    pair.a.call("SET", migrating_key(6), "")
    pair.a.call("APPEND", migrating_key(6), "edited in place")
    pair.a.call("SET", migrating_key(7), "")
    pair.a.call("RPUSH", migrating_key(8), "a", "b")
    pair.a.call("PEXPIRE", migrating_key(8), 100_000)
    pair.begin()
    replica = ReplayingReplica(pair.b)
    pair.send_all_chunks()
    replica.follow()
    assert replica.key_count == 9
    assert replica.dataset() == dataset_summary(pair.a)
    pair.a.call("DEL", migrating_key(0))
    pair.a.call("PERSIST", migrating_key(1))
    pair.a.call("SET", migrating_key(2), "persistent")
    pair.a.call("SET", migrating_key(3), "volatile", "PX", 100_000)
    pair.a.call("SET", migrating_key(8), "a list no more")
    pair.send_all_chunks()
    replica.follow()
    assert replica.dataset() == dataset_summary(pair.a)
    assert replica.key_count == 8
    pair.b.machine.clients.disconnect(pair.link.session)
    pair.b.tick()
    replica.follow()
    assert replica.key_count == 0


def test_expired_key_is_migrated_and_replicated_until_owner_deletes_it() -> None:
    """Only the slot's owner expires a key: the source before the handover, and the target after
    it.
    """
    pair = MigrationPair()
    pair.a.call("SET", migrating_key(0), "x", "PX", 100)
    pair.a.call("SET", migrating_key(1), "x")
    pair.begin()
    replica = ReplayingReplica(pair.b)
    pair.a.advance(200)
    pair.b.machine.clock.now_ms = pair.a.machine.clock.now_ms
    pair.send_all_chunks()
    replica.follow()
    assert replica.key_count == 2
    pair.hand_over()
    assert pair.b.call("GET", migrating_key(0)) is None
    replica.follow()
    assert replica.key_count == 1


def test_migration_source_propagates_unlink_for_migrated_keys() -> None:
    pair = MigrationPair()
    add_migrating_keys(pair.a, 10)
    names = set(stored_items(pair.a))
    pair.begin()
    pair.send_all_chunks()
    pair.a.take_batches()
    pair.hand_over()
    pair.a.tick()
    commands = pair.a.take_propagated()
    assert {command[0] for command in commands} == {b"UNLINK"}
    assert {name for command in commands for name in command[1:]} == names


@pytest.mark.parametrize("is_propagated", [False, True])
def test_demoted_primary_keeps_replication_id_only_if_its_deletions_were_propagated(
    is_propagated: bool,
) -> None:
    """With the same ID, it could resume with PSYNC although the stream still has those keys."""
    pair = pair_with_keys_sent()
    pair.hand_over()
    if is_propagated:
        pair.a.tick()
    ids = pair.a.machine.replication.ids
    assert pair.a.call("CLUSTER", "FLUSHSLOTS") == "OK"
    assert pair.a.call("CLUSTER", "REPLICATE", pair.b.id) == "OK"
    assert (pair.a.machine.replication.ids == ids) is is_propagated


def test_migrated_keys_are_deleted_before_their_slots_are_imported_back() -> None:
    pair = pair_with_keys_sent()
    pair.hand_over()
    assert pair.a.cluster.slot_trimmer.pending_key_count == 10
    pair.a.take_batches()
    back = pair.a.connect()
    args = ("ESTABLISH", "SOURCE", pair.b.id, "NAME", "0" * 40, "SLOTSRANGE", 0, 99)
    assert back.call("CLUSTER", "SYNCSLOTS", *args) == "OK"
    assert pair.a.cluster.slot_trimmer.pending_key_count == 0
    assert pair.a.take_propagated()


def test_migrated_keys_are_deleted_before_their_slot_is_opened_for_an_import() -> None:
    pair = pair_with_keys_sent()
    pair.hand_over()
    assert pair.a.cluster.slot_trimmer.pending_key_count == 10
    for slot in list(pair.a.machine.keyspace.discarded_slots):
        assert pair.a.call("CLUSTER", "SETSLOT", slot, "IMPORTING", pair.b.id) == "OK"
    assert pair.a.cluster.slot_trimmer.pending_key_count == 0


def test_source_deletes_no_moved_keys_while_its_writes_are_paused() -> None:
    """After a manual failover, it would be ahead of its successor, and need a full sync."""
    pair = pair_with_keys_sent()
    pair.hand_over()
    pair.a.take_batches()
    assert pair.a.call("CLIENT", "PAUSE", 10_000, "WRITE") == "OK"
    pair.a.tick()
    assert not pair.a.take_propagated()
    assert pair.a.call("CLIENT", "UNPAUSE") == "OK"
    pair.a.tick()
    assert pair.a.take_propagated()


def test_target_imports_no_keys_while_its_writes_are_paused() -> None:
    pair = pair_with_keys_sent()
    pair.b.take_batches()
    assert pair.b.call("CLIENT", "PAUSE", 10_000, "WRITE") == "OK"
    pair.link.send(("CLUSTER", "SYNCSLOTS", "KEYS", migrating_key(0), "=", "new"))
    assert not pair.b.take_propagated()
    assert pair.b.call("CLIENT", "UNPAUSE") == "OK"
    assert pair.link.send() == ["OK"]
    assert pair.b.take_propagated()
