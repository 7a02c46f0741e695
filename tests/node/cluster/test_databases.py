"""`cluster-databases`: a cluster with several numbered databases, as in Valkey 9."""

import pytest

from clustrio.node.migration.atomic.jobs import JobState, MigrationDirection

from ...support.memory_node import DecodedReply, Failure, MemoryClient, MemoryNode
from ...support.migration_pair import MigrationPair, add_migrating_keys, migrating_key, stored_items

DATABASE_COUNT = 4


def connect_to_database(node: MemoryNode, index: int) -> MemoryClient:
    client = node.connect()
    assert client.call("SELECT", index) == "OK"
    return client


def values_by_database(node: MemoryNode) -> dict[int, dict[bytes, DecodedReply]]:
    """Return the values of all keys, grouped by database."""
    found = {
        each.index: {
            key: value if isinstance(value, bytes) else list(value)
            for key, value in each.unexpired_items()
        }
        for each in node.machine.keyspace.existing_databases()
    }
    return {index: values for index, values in found.items() if values}


def fill_several_databases(pair: MigrationPair) -> None:
    """Store the same keys in several databases, with different values."""
    add_migrating_keys(pair.a, 6)
    for index in (1, 3):
        client = connect_to_database(pair.a, index)
        client.call("SET", migrating_key(0), f"other {index}")
        client.call("RPUSH", migrating_key(1), index, index)
        client.call("SET", migrating_key(2), index, "PX", 50_000)


def test_a_cluster_has_one_database_by_default() -> None:
    node = MigrationPair().a
    assert node.call("SELECT", 0) == "OK"
    assert node.call("SELECT", 1) == Failure("ERR SELECT is not allowed in cluster mode")
    assert node.call("MOVE", migrating_key(0), 1) == Failure(
        "ERR MOVE is not allowed in cluster mode"
    )


def test_select_copy_move_and_flushdb_work_with_cluster_databases() -> None:
    node = MigrationPair(cluster_databases=DATABASE_COUNT).a
    other = connect_to_database(node, 1)
    assert node.call("SELECT", DATABASE_COUNT) == Failure("ERR DB index is out of range")
    assert node.call("SWAPDB", 0, 1) == Failure("ERR SWAPDB is not allowed in cluster mode")
    assert node.call("SET", migrating_key(0), "v") == "OK"
    assert other.call("GET", migrating_key(0)) is None
    assert node.call("COPY", migrating_key(0), migrating_key(0), "DB", 1) == 1
    assert node.call("COPY", migrating_key(0), migrating_key(3), "DB", 1) == 1
    assert node.call("MOVE", migrating_key(0), 1) == 0
    assert node.call("MOVE", migrating_key(0), 2) == 1
    assert (node.call("DBSIZE"), other.call("DBSIZE")) == (0, 2)
    assert sorted(other.call("SCAN", 0, "COUNT", 100)[1]) == [
        migrating_key(0).encode(),
        migrating_key(3).encode(),
    ]
    # As in Valkey, COUNTKEYSINSLOT and GETKEYSINSLOT cover the selected database, whereas
    # SLOT-STATS covers all databases.
    assert [each.call("CLUSTER", "COUNTKEYSINSLOT", 0) for each in (node, other)] == [0, 2]
    assert len(other.call("CLUSTER", "GETKEYSINSLOT", 0, 10)) == 2
    assert node.call("CLUSTER", "SLOT-STATS", "SLOTSRANGE", 0, 0) == [[0, [b"key-count", 3]]]
    assert other.call("FLUSHDB") == "OK"
    assert list(values_by_database(node)) == [2]


def test_slot_migration_moves_keys_of_all_databases() -> None:
    pair = MigrationPair(cluster_databases=DATABASE_COUNT)
    fill_several_databases(pair)
    before = values_by_database(pair.a)
    assert list(before) == [0, 1, 3]
    pair.begin()
    pair.send_all_chunks()
    assert values_by_database(pair.b) == {}
    # Write during the migration, including to a database that was empty before.
    connect_to_database(pair.a, 1).call("DEL", migrating_key(0))
    connect_to_database(pair.a, 2).call("SET", migrating_key(1), "new")
    connect_to_database(pair.a, 3).call("RPUSH", migrating_key(1), 4)
    expected = values_by_database(pair.a)
    pair.hand_over()
    assert values_by_database(pair.a) == {}
    arrived = values_by_database(pair.b)
    assert {index: values.keys() for index, values in arrived.items()} == {
        index: values.keys() for index, values in expected.items()
    }
    assert (arrived[3][migrating_key(0).encode()], arrived[2]) == (
        b"other 3",
        {migrating_key(1).encode(): b"new"},
    )
    assert connect_to_database(pair.b, 3).call("LRANGE", migrating_key(1), 0, -1) == [
        b"3",
        b"3",
        b"4",
    ]
    assert connect_to_database(pair.b, 1).call("PTTL", migrating_key(2)) == 50_000


def test_slot_migration_fails_if_target_has_too_few_databases() -> None:
    pair = MigrationPair(cluster_databases=DATABASE_COUNT)
    fill_several_databases(pair)
    pair.b.machine.keyspace.database_count = 2
    before = values_by_database(pair.a)
    pair.begin()
    assert pair.send_syncslots("KEYS", *pair.export.next_chunk()) == Failure(
        "ERR DB index is out of range"
    )
    assert pair.b.last_job(MigrationDirection.IMPORT).state is JobState.FAILED
    assert (values_by_database(pair.a), values_by_database(pair.b)) == (before, {})
    pair.b.tick()
    assert not pair.b.machine.keyspace.hidden_slots


def test_slot_migration_propagates_each_key_with_its_database() -> None:
    pair = MigrationPair(cluster_databases=DATABASE_COUNT)
    fill_several_databases(pair)
    for node in (pair.a, pair.b):
        node.take_batches()
    pair.begin()
    pair.hand_over()
    for _ in range(3):
        pair.a.tick()

    def names(node: MemoryNode) -> set[tuple[int, bytes]]:
        return {
            (command.database, name)
            for batch in node.take_batches()
            for command in batch.commands
            for name in command.args
            if name.startswith(b"{")
        }

    everywhere = {
        (index, migrating_key(number).encode()) for index in (1, 3) for number in range(3)
    }
    everywhere |= {(0, migrating_key(number).encode()) for number in range(6)}
    assert names(pair.b) == everywhere
    assert names(pair.a) == everywhere


def test_ask_redirect_for_migrating_slot_depends_on_selected_database() -> None:
    pair = MigrationPair(cluster_databases=DATABASE_COUNT)
    pair.a.call("SET", migrating_key(0), "v")
    assert pair.a.call("CLUSTER", "SETSLOT", 0, "MIGRATING", pair.b.id) == "OK"
    other = connect_to_database(pair.a, 1)
    assert pair.a.call("GET", migrating_key(0)) == b"v"
    assert str(other.call("GET", migrating_key(0))).startswith("ASK 0 ")
    # A key's presence in one database doesn't imply that it's on this node in another.
    try_again_error = Failure("TRYAGAIN Multiple keys request during rehashing of slot")
    assert pair.a.call("MOVE", migrating_key(0), 1) == try_again_error
    assert pair.a.call("COPY", migrating_key(0), migrating_key(0), "DB", 1) == try_again_error
    replies = pair.a.send(("MULTI",), ("SELECT", 1), ("SET", migrating_key(0), "w"), ("EXEC",))
    assert replies[-1] == try_again_error
    assert stored_items(pair.a) == {migrating_key(0).encode(): b"v"}


@pytest.mark.parametrize("index", [0, 2])
def test_setslot_node_and_reset_fail_if_any_database_has_keys_in_slot(index: int) -> None:
    pair = MigrationPair(cluster_databases=DATABASE_COUNT)
    connect_to_database(pair.a, index).call("SET", migrating_key(0), "v")
    assert isinstance(pair.a.call("CLUSTER", "SETSLOT", 0, "NODE", pair.b.id), Failure)
    assert isinstance(pair.a.call("CLUSTER", "RESET"), Failure)


def test_slot_import_from_valkey_honors_select() -> None:
    pair = MigrationPair(cluster_databases=DATABASE_COUNT)
    args = ("ESTABLISH", "SOURCE", pair.a.id, "NAME", "c" * 40, "SLOTSRANGE", 0, 99)
    assert pair.send_syncslots(*args) == "OK"
    pair.link.send(("CLUSTER", "SYNCSLOTS", "ACK"))
    pair.b.take_batches()
    pair.link.send(("SELECT", 2), ("SET", migrating_key(0), "v"))
    # Commands after the snapshot apply to database 0, until the next SELECT.
    pair.link.send(("CLUSTER", "SYNCSLOTS", "SNAPSHOT-EOF"), ("SET", migrating_key(1), "w"))
    propagated = [each for batch in pair.b.take_batches() for each in batch.commands]
    assert [(each.database, each.args[1]) for each in propagated] == [
        (2, migrating_key(0).encode()),
        (0, migrating_key(1).encode()),
    ]
    for step in ("PAUSED", "FAILOVER-GRANTED"):
        pair.link.send(("CLUSTER", "SYNCSLOTS", step))
    assert values_by_database(pair.b) == {
        0: {migrating_key(1).encode(): b"w"},
        2: {migrating_key(0).encode(): b"v"},
    }
