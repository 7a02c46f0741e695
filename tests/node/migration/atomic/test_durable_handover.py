"""Step-by-step tests of slot migration between two durable shards with one node each."""

import pytest

from clustrio.node.durable.raft.turn import SteppedDown
from clustrio.node.durable.raft.wire import BusMessage, encode_message
from clustrio.node.migration.atomic.durable_handover import DurableHandovers
from clustrio.node.migration.atomic.jobs import JobState, MigrationDirection
from clustrio.slots.hashing import key_slot

from ....support.memory_node import DecodedReply
from ....support.migration_pair import (
    ClusteredNode,
    MigrationPair,
    add_migrating_keys,
    migrating_key,
    stored_items,
)

SLOT_NOT_SERVED_ERROR = "CLUSTERDOWN Hash slot not served"


class DurablePair(MigrationPair):
    """Two durable shards. A has ten keys in the migrating slots, and the test controls when bus
    messages are delivered.
    """

    def __init__(self) -> None:
        super().__init__(cluster_durable="yes", appendonly="yes")
        self._pending_messages: list[tuple[ClusteredNode, ClusteredNode, str]] = []
        for node, other in ((self.a, self.b), (self.b, self.a)):
            self._start_shard(node, other)
        add_migrating_keys(self.a, 10)

    def _start_shard(self, node: ClusteredNode, other: ClusteredNode) -> None:
        shard = node.cluster.durable_shard

        def post(receiver: str, message: BusMessage, shard_id: str = "") -> None:
            text = f"{shard_id or shard.shard_id} {encode_message(message)}"
            self._pending_messages.append((node, other, text))

        shard.bus.send = post  # type: ignore[method-assign]
        shard.start()
        shard.driver.force_takeover(node.cluster.core.state.myself.slot_mask)
        commit_log(node)

    def establish(self, name: str, first: int, last: int) -> DecodedReply:
        names = ("SOURCE", self.a.id, "NAME", name, "SHARD", self.a.cluster.durable_shard.shard_id)
        return self.send_syncslots("ESTABLISH", *names, "SLOTSRANGE", first, last)

    def copy_keys_to_target(self) -> None:
        args = ("SLOTSRANGE", 0, 99, "NODE", self.b.id)
        assert self.a.call("CLUSTER", "MIGRATESLOTS", *args) == "OK"
        self.job = self.a.requested_jobs[-1]
        self.job.target_shard_id = self.b.cluster.durable_shard.shard_id
        assert self.establish(self.job.name, 0, 99) == self.job.target_shard_id.encode()
        self.start_reading_slots()
        self.send_all_chunks()

    def give_slots(self) -> None:
        """Start the handover on the source without holding requests, as happens after a
        failover.
        """
        assert self.pause()
        assert self.a.machine.parts[DurableHandovers].hand_over_slots(self.job) is None
        self.a.migration.release_export_resources(self.job)

    def deliver_messages(self) -> None:
        """Make A resend its handover, then deliver all pending messages."""
        self.a.cluster.durable_shard.tick()
        while self._pending_messages:
            sender, receiver, text = self._pending_messages.pop(0)
            receiver.cluster.durable_shard.bus.receive(sender.id, text.encode())
        self.b.cluster.shard_members.on_tick()

    def finish_handover(self) -> None:
        for node in (self.a, self.b):
            commit_log(node)
            self.deliver_messages()

    def get_from_both_nodes(self) -> list[DecodedReply]:
        """Return each node's reply to a GET of a migrating key, with any redirect shortened to
        "MOVED".
        """
        replies = [node.call("GET", migrating_key(3)) for node in (self.a, self.b)]
        return ["MOVED" if str(reply).startswith("MOVED") else reply for reply in replies]


def commit_log(node: ClusteredNode) -> None:
    node.cluster.durable_shard.on_aof_written(node.machine.replication.offset)


@pytest.fixture
def pair() -> DurablePair:
    pair = DurablePair()
    pair.copy_keys_to_target()
    return pair


def test_durable_handover_commits_on_source_before_target_serves_slots(pair: DurablePair) -> None:
    keys = stored_items(pair.a)
    assert pair.get_from_both_nodes() == [b"3", "MOVED"]
    pair.give_slots()
    pair.deliver_messages()
    assert pair.get_from_both_nodes() == [SLOT_NOT_SERVED_ERROR, "MOVED"]
    assert not stored_items(pair.b)
    commit_log(pair.a)
    pair.deliver_messages()
    assert pair.get_from_both_nodes() == [SLOT_NOT_SERVED_ERROR, "MOVED"]
    assert stored_items(pair.a) == stored_items(pair.b) == keys
    commit_log(pair.b)
    pair.deliver_messages()
    assert pair.get_from_both_nodes() == ["MOVED", b"3"]
    assert (stored_items(pair.a), stored_items(pair.b)) == ({}, keys)
    assert pair.job.state is pair.b.last_job(MigrationDirection.IMPORT).state is JobState.SUCCESS
    # A successor must not find keys that this primary has deleted.
    assert not pair.a.cluster.slot_trimmer.pending_key_count


def test_requests_are_held_during_durable_handover_then_redirected(pair: DurablePair) -> None:
    client = pair.a.connect()
    assert pair.pause()
    assert pair.a.machine.parts[DurableHandovers].hand_over_slots(pair.job) is None
    assert client.send(("GET", migrating_key(3))) == []
    pair.finish_handover()
    assert str(client.send()[0]).startswith("MOVED")


def test_pause_before_handover_holds_writes_to_every_migrating_slot(pair: DurablePair) -> None:
    keys = stored_items(pair.a)
    assert len({key_slot(key) for key in keys}) > 1
    assert pair.pause()
    for key in keys:
        assert pair.a.connect().send(("SET", key, "late")) == []
    assert stored_items(pair.a) == keys


def test_scripts_and_transactions_cannot_write_to_handed_over_slots(pair: DurablePair) -> None:
    client = pair.a.connect()
    assert client.send(("MULTI",), ("SET", migrating_key(3), "late")) == ["OK", "QUEUED"]
    pair.give_slots()
    assert client.call("EXEC") == SLOT_NOT_SERVED_ERROR
    pair.a.call("EVAL", "return redis.call('SET', ARGV[1], 'late')", 0, migrating_key(3))
    assert stored_items(pair.a)[migrating_key(3).encode()] == b"3"


@pytest.mark.parametrize("mishap", ["lost link", "flushed", "deposed"])
def test_durable_handover_rolls_back_if_target_lost_copied_keys(
    pair: DurablePair, mishap: str
) -> None:
    pair.give_slots()
    shard = pair.b.cluster.durable_shard
    if mishap == "lost link":
        pair.b.machine.clients.disconnect(pair.link.session)
    elif mishap == "flushed":
        assert pair.b.call("FLUSHALL") == "OK"
    else:
        shard.driver._on_event(SteppedDown(1), None)
        # Like the other members, it keeps the logged keys until the next primary deletes them.
        assert len(stored_items(pair.b)) == 10
        assert shard.latest_shard_record is not None
        shard.driver.force_takeover(shard.latest_shard_record.slots)
        commit_log(pair.b)
    pair.finish_handover()
    assert pair.get_from_both_nodes() == [b"3", "MOVED"]
    assert (len(stored_items(pair.a)), stored_items(pair.b)) == (10, {})
    assert pair.job.state is JobState.FAILED
    assert not pair.b.cluster.slot_trimmer.pending_key_count


def test_new_primary_keeps_keys_of_handover_that_target_may_decline(
    pair: DurablePair,
) -> None:
    pair.give_slots()
    shard = pair.a.cluster.durable_shard
    assert shard.latest_shard_record is not None
    shard.driver.force_takeover(shard.latest_shard_record.slots)
    pair.b.machine.clients.disconnect(pair.link.session)
    pair.finish_handover()
    assert pair.get_from_both_nodes() == [b"3", "MOVED"]
    assert len(stored_items(pair.a)) == 10


def test_gossip_neither_deletes_keys_nor_restores_slots_during_handover(pair: DurablePair) -> None:
    pair.give_slots()
    pair.a.cluster.outdated_keys.on_slots_lost([0, 1, 2])
    assert len(stored_items(pair.a)) == 10
    # The job is lost, as after a failover, while gossip still reports A as the owner of the slots.
    pair.a.migration.on_demoted()
    pair.finish_handover()
    commit_log(pair.a)
    pair.a.cluster.shard_members.on_tick()
    assert pair.get_from_both_nodes() == [SLOT_NOT_SERVED_ERROR, b"3"]
    assert not stored_items(pair.a)


def test_durable_shard_refuses_import_of_own_slots_despite_gossip() -> None:
    pair = DurablePair()
    assert pair.b.call("SET", "foo", "value") == "OK"
    pair.b.cluster.routing_state.table.assign_all([12_182], pair.a.id)
    assert "does not agree" in str(pair.establish("c" * 40, 12_182, 12_182))
    assert stored_items(pair.b) == {b"foo": b"value"}


@pytest.mark.slow
def test_slot_migration_rejects_mixed_or_changed_durability(pair: DurablePair) -> None:
    for node in (pair.a, pair.b):
        assert "slots are being migrated" in str(
            node.call("CONFIG", "SET", "cluster-durable", "no")
        )
    args = ("ESTABLISH", "SOURCE", pair.a.id, "NAME", "c" * 40, "SLOTSRANGE", 200, 200)
    assert "a durable and a non-durable shard" in str(pair.send_syncslots(*args))
    assert "a durable and a non-durable shard" in str(
        MigrationPair().send_syncslots(*args, "SHARD", "d" * 40)
    )


def test_addslots_on_durable_shard_accepts_only_unowned_slots() -> None:
    pair = DurablePair()
    cluster = pair.b.cluster
    assert "CLUSTER FORGET" in str(pair.b.call("CLUSTER", "DELSLOTS", 0))
    assert pair.b.call("CLUSTER", "ADDSLOTS", 0) == "ERR Slot 0 is already busy"
    cluster.core.state.unclaimed_slots |= 1  # Its owner has given it up.
    assert pair.b.call("CLUSTER", "DELSLOTS", 0) == "OK"
    assert pair.b.call("CLUSTER", "ADDSLOTS", 0) == "OK"
    cluster.shard_members.on_tick()
    assert cluster.durable_shard.latest_shard_record is not None
    assert cluster.durable_shard.latest_shard_record.slots & 0b11 == 0b01
