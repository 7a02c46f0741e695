"""Tests for slot migration with Valkey's protocol. The test sends the steps and commands that a
Valkey source would.
"""

import pytest

from clustrio.node.formats.rdb import RdbDialect
from clustrio.node.migration.atomic.handover import Handovers
from clustrio.node.migration.atomic.jobs import JobState, MigrationDirection
from clustrio.node.migration.atomic.valkey import chunk_to_commands, parse_control_message
from clustrio.node.persistence.status import AofState

from ....support.memory_node import CommandArg, DecodedReply
from ....support.migration_pair import (
    MigrationPair,
    add_migrating_keys,
    migrating_key,
    pair_with_keys_sent,
    stored_items,
)


def start_valkey_import(pair: MigrationPair) -> None:
    """Run the handshake up to the first ACK, after which the target no longer replies to
    commands.
    """
    name = "c" * 40
    args = ("ESTABLISH", "SOURCE", pair.a.id, "NAME", name, "SLOTSRANGE", 0, 99)
    assert pair.send_syncslots(*args) == "OK"
    assert pair.link.send(("CLUSTER", "SYNCSLOTS", "ACK")) == []
    pair.b.take_batches()


def send_syncslots_steps(pair: MigrationPair, *names: str) -> list[DecodedReply]:
    """Send these SYNCSLOTS steps, and return the steps that the target sends back."""
    received = pair.link.send(*(("CLUSTER", "SYNCSLOTS", name) for name in names))
    return [parse_control_message(message) for message in received if isinstance(message, list)]


def import_state(pair: MigrationPair) -> JobState:
    return pair.b.last_job(MigrationDirection.IMPORT).state


def test_import_from_valkey_applies_commands_to_hidden_keys_then_takes_slots() -> None:
    pair = MigrationPair()
    start_valkey_import(pair)
    commands: list[tuple[CommandArg, ...]] = [
        ("SELECT", 0),
        ("SET", migrating_key(0), "v"),
        ("RPUSH", migrating_key(1), 1, 2, 3),
        ("LPOP", migrating_key(1)),
        ("HSET", migrating_key(2), "f", 1, "g", 2),
        ("HPEXPIREAT", migrating_key(2), 4_000_000_000_000, "FIELDS", 1, "f"),
        ("SET", migrating_key(3), "gone"),
        ("DEL", migrating_key(3)),
    ]
    assert pair.link.send(*commands) == []
    assert pair.b.call("DBSIZE") == 0
    # The commands are propagated unchanged to replicas and the AOF, but clients aren't notified.
    batches = pair.b.take_batches()
    propagated = [list(command.args) for batch in batches for command in batch.commands]
    assert propagated == [[str(arg).encode() for arg in command] for command in commands[1:]]
    assert send_syncslots_steps(pair, "SNAPSHOT-EOF") == [b"REQUEST-PAUSE"]
    pair.link.send(("APPEND", migrating_key(0), "w"))
    assert send_syncslots_steps(pair, "PAUSED") == [b"REQUEST-FAILOVER"]
    assert send_syncslots_steps(pair, "FAILOVER-GRANTED") == []
    assert import_state(pair) is JobState.SUCCESS
    assert pair.b.cluster.routing_state.table.owner(0) == pair.b.id
    assert pair.b.call("GET", migrating_key(0)) == b"vw"
    assert pair.b.call("LRANGE", migrating_key(1), 0, -1) == [b"2", b"3"]
    assert pair.b.call("HPEXPIRETIME", migrating_key(2), "FIELDS", 2, "f", "g") == [
        4_000_000_000_000,
        -1,
    ]
    assert pair.b.call("DBSIZE") == 3
    assert pair.link.session.is_closing_now


@pytest.mark.parametrize(
    "words",
    [
        ("SET", "key of another slot", "v"),
        ("MSET", migrating_key(0), "v", "key of another slot", "v"),
        ("GET", migrating_key(0)),
        ("FLUSHALL",),
        ("CONFIG", "SET", "maxmemory", 1),
        ("MIGRATE", "127.0.0.1", 1, migrating_key(0), 0, 1000),
        ("SELECT", 1),
        ("NONSENSE", migrating_key(0)),
        ("SET", migrating_key(0)),
        # This fails here although it succeeded on the source, so the data has diverged.
        ("LPUSH", migrating_key(1), "v"),
        ("CLUSTER", "SYNCSLOTS", "PAUSED"),
        ("CLUSTER", "SYNCSLOTS", "FAILOVER-GRANTED"),
        ("CLUSTER", "SYNCSLOTS", "NONSENSE"),
        ("CLUSTER", "FORGET", "a" * 40),
    ],
    ids=str,
)
def test_import_from_valkey_fails_on_unexpected_command(words: tuple[CommandArg, ...]) -> None:
    pair = MigrationPair()
    pair.b.call("SET", "own", "v")
    start_valkey_import(pair)
    pair.link.send(("SET", migrating_key(1), "v"))
    pair.link.send_undecoded(words)
    assert import_state(pair) is JobState.FAILED
    assert pair.link.session.is_closing_now
    assert pair.link.send(("SET", migrating_key(2), "v")) == []
    pair.b.tick()
    assert not pair.b.machine.keyspace.hidden_slots
    assert pair.b.call("DBSIZE") == len(stored_items(pair.b))
    assert pair.b.cluster.routing_state.table.owner(0) == pair.a.id


def test_import_from_valkey_settles_keys_before_each_request() -> None:
    pair = MigrationPair()
    start_valkey_import(pair)
    persistence = pair.b.machine.persistence
    persistence.aof_state = AofState.ON
    pair.b.files.request_fsync = lambda: persistence.fsynced_aof_position + 1
    for step, request in ("SNAPSHOT-EOF", b"REQUEST-PAUSE"), ("PAUSED", b"REQUEST-FAILOVER"):
        pair.link.send(("SET", migrating_key(0), step))
        assert request not in send_syncslots_steps(pair, step)
        persistence.fsynced_aof_position += 1
        pair.b.tick_cluster()
        assert [b"CLUSTER", b"SYNCSLOTS", request] in pair.link.take_pushed()


@pytest.mark.parametrize("obstacle", ["unsettled", "paused"])
def test_import_from_valkey_fails_if_target_is_not_ready_for_grant(obstacle: str) -> None:
    pair = MigrationPair()
    start_valkey_import(pair)
    assert send_syncslots_steps(pair, "SNAPSHOT-EOF") == [b"REQUEST-PAUSE"]
    if obstacle == "unsettled":
        pair.b.machine.persistence.aof_state = AofState.ON
        pair.b.files.request_fsync = lambda: 100
    send_syncslots_steps(pair, "PAUSED")
    if obstacle == "paused":
        assert pair.b.call("CLIENT", "PAUSE", 1000, "WRITE") == "OK"
    send_syncslots_steps(pair, "FAILOVER-GRANTED")
    assert import_state(pair) is JobState.FAILED
    assert pair.b.cluster.routing_state.table.owner(0) == pair.a.id


def test_slots_from_valkey_stay_in_record_until_majority_has_saved_claim() -> None:
    pair = MigrationPair()
    start_valkey_import(pair)
    send_syncslots_steps(pair, "SNAPSHOT-EOF", "PAUSED", "FAILOVER-GRANTED")
    pair.b.tick_cluster()
    assert pair.b.cluster.core.state.slot_record.gained_slots == (1 << 100) - 1
    pair.exchange_packets()
    assert not pair.b.cluster.core.state.slot_record.is_unfinished


def test_export_to_valkey_keeps_keys_until_targets_claim_arrives() -> None:
    pair = pair_with_keys_sent()
    assert pair.pause()
    # Without PREPARE, the source has no shard ID for the target, and treats it as a Valkey node.
    assert pair.a.machine.parts[Handovers].hand_over_slots(pair.job) is None
    pair.b.migration.take_slots_from_valkey(pair.link.session)
    assert not pair.job.has_ended
    assert pair.a.machine.keyspace.count_keys_in_slot(0)
    pair.b.tick_cluster()
    pair.exchange_packets()
    assert pair.job.state is JobState.SUCCESS
    assert not pair.a.machine.keyspace.count_keys_in_slot(0)


def test_import_from_valkey_sends_ack_every_second() -> None:
    pair = MigrationPair()
    start_valkey_import(pair)
    for _ in range(3):
        pair.b.tick_cluster(600)
    assert pair.link.take_pushed() == [[b"CLUSTER", b"SYNCSLOTS", b"ACK"]] * 2


def test_export_to_valkey_converts_chunks_to_commands_that_recreate_keys() -> None:
    pair = MigrationPair()
    add_migrating_keys(pair.a, 30)
    pair.a.call("PEXPIRE", migrating_key(1), 50_000)
    pair.a.call("RPUSH", "{06S}list", 1, 2)
    pair.a.call("HSET", "{06S}hash", "f", 1)
    pair.a.call("HPEXPIRE", "{06S}hash", 50_000, "FIELDS", 1, "f")
    expected = stored_items(pair.a).keys()
    args = ("SLOTSRANGE", 0, 99, "NODE", pair.b.id)
    assert pair.a.call("CLUSTER", "MIGRATESLOTS", *args) == "OK"
    pair.job = pair.a.requested_jobs[-1]
    pair.start_reading_slots(RdbDialect.VALKEY)
    export = pair.export
    start_valkey_import(pair)
    while chunk := export.next_chunk():
        pair.link.send(*chunk_to_commands(chunk))
    send_syncslots_steps(pair, "SNAPSHOT-EOF", "PAUSED", "FAILOVER-GRANTED")
    assert import_state(pair) is JobState.SUCCESS
    assert stored_items(pair.b).keys() == expected
    assert pair.b.call("PTTL", migrating_key(1)) == 50_000
    assert pair.b.call("HPTTL", "{06S}hash", "FIELDS", 1, "f") == [50_000]
