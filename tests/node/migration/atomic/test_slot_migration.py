"""Tests for atomic slot migration between two in-memory nodes, where every intermediate state can
be inspected.
"""

from random import Random
from time import process_time

import pytest

from clustrio.node.dispatch.context import NodeContext
from clustrio.node.dispatch.holds import RequestHolds
from clustrio.node.migration.atomic.exports import CHUNK_BYTES
from clustrio.node.migration.atomic.jobs import (
    JobEndedError,
    JobEvent,
    JobState,
    MigrationDirection,
)
from clustrio.node.persistence.status import AOF_BUFFER_MAX_BYTES, AofState

from ....support.cycles import collect_young_cycles, collections_disabled
from ....support.memory_node import Failure
from ....support.migration_pair import (
    TAGS,
    ClusteredNode,
    MigrationPair,
    add_migrating_keys,
    migrating_key,
    pair_with_keys_sent,
    stored_items,
)


def count_keys_in_migrating_slots(node: ClusteredNode) -> int:
    return sum(int(node.call("CLUSTER", "COUNTKEYSINSLOT", slot)) for slot in range(100))


def assert_imported_keys_hidden(pair: MigrationPair) -> None:
    """Assert that clients of the target can't see any of the keys it has imported so far."""
    b = pair.b
    assert b.call("DBSIZE") == count_keys_in_migrating_slots(b) == 0
    assert b.call("KEYS", "*") == []
    assert b.call("SCAN", 0, "COUNT", 1000)[1] == []
    assert b.call("RANDOMKEY") is None
    assert b.call("CLUSTER", "GETKEYSINSLOT", 0, 10) == []
    assert str(b.call("GET", migrating_key(0))).startswith("MOVED 0 ")


def test_migration_fixture_hash_tags_map_to_slots_0_to_2() -> None:
    node = ClusteredNode()
    assert [node.call("CLUSTER", "KEYSLOT", tag) for tag in TAGS] == [0, 1, 2]


def test_slot_migration_moves_all_keys_and_hides_them_until_handover() -> None:
    pair = MigrationPair()
    add_migrating_keys(pair.a, 30)
    before = stored_items(pair.a)
    pair.begin()
    assert_imported_keys_hidden(pair)
    pair.send_all_chunks()
    assert_imported_keys_hidden(pair)
    assert pair.a.call("GET", migrating_key(3)) == b"3"
    pair.hand_over()
    assert stored_items(pair.a) == {}
    assert stored_items(pair.b) == before
    assert pair.b.call("DBSIZE") == count_keys_in_migrating_slots(pair.b) == 30
    assert pair.a.call("DBSIZE") == count_keys_in_migrating_slots(pair.a) == 0
    assert str(pair.a.call("GET", migrating_key(0))).startswith("MOVED 0 ")
    assert pair.b.call("GET", migrating_key(3)) == b"3"
    assert (pair.job.state, pair.b.last_job(MigrationDirection.IMPORT).state) == (
        JobState.SUCCESS,
        JobState.SUCCESS,
    )
    pair.a.tick()
    assert not pair.a.machine.keyspace.hidden_slots
    pair.b.tick()
    assert not pair.b.machine.keyspace.hidden_slots


def test_slot_migration_leaves_no_reference_cycles() -> None:
    pair = MigrationPair()
    add_migrating_keys(pair.a, 30)
    with collections_disabled():
        pair.begin()
        pair.send_all_chunks()
        pair.hand_over()
        assert not [name for name in collect_young_cycles() if name.startswith("clustrio.")]


def test_migration_target_syncs_aof_before_taking_slots() -> None:
    pair = pair_with_keys_sent()
    pair.release()
    table = pair.b.cluster.routing_state.table
    persistence = pair.b.machine.persistence
    persistence.aof_state = AofState.ON
    pair.b.files.request_fsync = lambda: 100
    pair.exchange_packets()
    assert table.owner(0) == pair.a.id
    assert_imported_keys_hidden(pair)
    persistence.fsynced_aof_position = 100
    pair.b.cluster.migration_steps.advance()
    assert table.owner(0) == pair.b.id


def test_requests_for_migrating_slots_wait_only_during_handover() -> None:
    pair = pair_with_keys_sent()
    reader, writer, other, script = (pair.a.connect() for _ in range(4))
    pair.pause()
    assert reader.send(("GET", migrating_key(0))) == []
    assert writer.send(("SET", migrating_key(1), "new"), ("PING",)) == []
    assert script.send(("FLUSHALL",)) == []
    assert other.call("SET", "{foo}", 1) != []
    pair.hand_over()
    for client in (reader, writer):
        reply = pair.a.machine.run_backlog(client.session)
        assert reply.startswith(b"-MOVED ")
    assert pair.a.machine.gate.postpone_check is None


JOB_ABORT_CASES = {
    "cancel": (
        lambda pair: pair.a.call("CLUSTER", "CANCELSLOTMIGRATIONS", "ALL"),
        JobState.CANCELLED,
    ),
    "flush of the source": (lambda pair: pair.a.call("FLUSHALL"), JobState.FAILED),
    "source demoted": (lambda pair: pair.a.migration.on_demoted(), JobState.FAILED),
    "slots taken away": (
        lambda pair: pair.a.cluster._on_slots_moved([5], "f" * 40),
        JobState.FAILED,
    ),
}


@pytest.mark.parametrize("name", JOB_ABORT_CASES)
@pytest.mark.parametrize("is_closed", [False, True])
def test_aborted_slot_migration_leaves_source_unchanged(name: str, is_closed: bool) -> None:
    pair = pair_with_keys_sent()
    if is_closed:
        if name == "flush of the source":
            return  # It has to wait.
        pair.pause()
    stops: list[bool] = []
    pair.job.stop_callback = lambda: stops.append(True)
    action, state = JOB_ABORT_CASES[name]
    action(pair)  # type: ignore[no-untyped-call]
    assert pair.job.state is state
    assert stops == [True]
    assert not pair.a.machine.parts[RequestHolds].is_active
    assert pair.a.machine.gate.postpone_check is None
    assert pair.export not in pair.a.machine.keyspace.effects.consumers
    # When the connection closes, the target discards the imported keys.
    pair.b.machine.clients.disconnect(pair.link.session)
    assert pair.b.last_job(MigrationDirection.IMPORT).state is JobState.FAILED
    pair.b.tick()
    assert not pair.b.machine.keyspace.hidden_slots
    assert pair.b.call("DBSIZE") == 0
    if name != "flush of the source":
        assert len(stored_items(pair.a)) == 10


@pytest.mark.parametrize("command", ["FLUSHALL", "FLUSHDB"])
def test_flushed_migration_target_does_not_take_slots(command: str) -> None:
    """The target's replicas and AOF have lost the keys that were imported before the flush."""
    pair = pair_with_keys_sent()
    pair.release()
    assert pair.b.call(command) == "OK"
    pair.exchange_packets()
    assert pair.a.call("GET", migrating_key(3)) == b"3"
    assert pair.b.last_job(MigrationDirection.IMPORT).state is JobState.FAILED
    assert pair.b.cluster.routing_state.table.owner(0) == pair.a.id
    assert pair.b.machine.keyspace.effects.consumers == [pair.b]


def test_demoting_migration_target_ends_its_import() -> None:
    pair = MigrationPair()
    add_migrating_keys(pair.a, 10)
    pair.begin()
    pair.b.migration.on_demoted()
    assert pair.send_syncslots("KEYS", "a", 0, "") == Failure("ERR No such slot migration job")
    assert pair.link.session.closes_after_reply


def test_steps_of_canceled_slot_migration_raise_error() -> None:
    """The cancellation and the target's reply may arrive at the same time."""
    pair = MigrationPair()
    pair.begin()
    pair.a.call("CLUSTER", "CANCELSLOTMIGRATIONS", "ALL")
    migration = pair.a.migration
    for step in (
        lambda: migration.advance_job(pair.job, JobEvent.ESTABLISHED),
        lambda: migration.start_reading_slots(pair.job),
        lambda: migration.pause_slot_requests(pair.job),
        lambda: migration.grant_handover(pair.job),
    ):
        with pytest.raises(JobEndedError):
            step()
    assert pair.job.state.value == "cancelled"
    assert not pair.a.machine.parts[RequestHolds].is_active
    assert pair.export not in pair.a.machine.keyspace.effects.consumers


def test_slot_migration_cannot_be_canceled_after_handover_is_granted() -> None:
    pair = pair_with_keys_sent()
    pair.release()
    assert pair.a.call("CLUSTER", "CANCELSLOTMIGRATIONS", "ALL") == "OK"
    assert pair.job.state.value == "failover-granted"
    pair.exchange_packets()
    assert pair.job.state.value == "success"


def test_migration_target_syncs_new_config_epoch_to_disk() -> None:
    pair = pair_with_keys_sent()
    pair.hand_over()
    myself = pair.b.cluster.core.state.myself
    first_save = next(
        (node.config_epoch, must_sync)
        for stored, must_sync in pair.b.bus.saved
        for node in stored.nodes
        if node.slots == myself.slots
    )
    assert first_save == (myself.config_epoch, True)


def test_drop_foreign_keys_deletes_only_keys_of_unowned_slots() -> None:
    pair = MigrationPair()
    database = pair.b.machine.keyspace.database(0)
    database.set(migrating_key(0).encode(), b"left over")
    database.set(b"{foo}", b"ours")
    assert pair.b.cluster.routing_state.table.owner(database.slot_of(b"{foo}")) == pair.b.id
    assert pair.b.call("CONFIG", "SET", "cluster-set-aside", "no") == "OK"
    pair.b.cluster.outdated_keys.drop_foreign_keys()
    assert set(stored_items(pair.b)) == {b"{foo}"}


# --- refusals


def test_second_migration_of_same_slot_is_rejected() -> None:
    pair = MigrationPair()
    pair.begin()
    args = ("SLOTSRANGE", 99, 100, "NODE", pair.b.id)
    assert pair.a.call("CLUSTER", "MIGRATESLOTS", *args) == Failure(
        "ERR I am already migrating slot 99."
    )
    other = pair.b.connect()
    begin = ("ESTABLISH", "SOURCE", pair.a.id, "NAME", "1" * 40, "SLOTSRANGE", 99, 100)
    assert other.call("CLUSTER", "SYNCSLOTS", *begin) == Failure(
        "ERR Slot is already being imported on the target by a different migration"
    )


def test_slot_import_fails_on_key_outside_its_slots() -> None:
    pair = MigrationPair()
    pair.begin()
    reply = pair.send_syncslots("KEYS", "{foo}", 0, "x")
    assert reply == Failure("ERR A key is outside the slots of this migration")
    assert pair.b.last_job(MigrationDirection.IMPORT).state is JobState.FAILED


def test_slot_import_fails_on_corrupt_payload() -> None:
    pair = MigrationPair()
    pair.begin()
    assert pair.send_syncslots("KEYS", migrating_key(0), 0, "nonsense") == Failure(
        "ERR The payload of a key is corrupt"
    )
    pair.b.tick()
    assert not pair.b.machine.keyspace.hidden_slots


def test_slot_export_sends_all_keys_even_if_always_over_time_budget() -> None:
    pair = MigrationPair()
    for number in range(20):
        pair.a.call("SET", migrating_key(number), "x")
    pair.begin()
    now_ns = 0

    def late() -> int:
        # Simulate the process being preempted between any two reads of the timer.
        nonlocal now_ns
        now_ns += 1_000_000
        return now_ns

    pair.a.machine.parts[NodeContext].timer_ns = late
    pair.hand_over()
    assert pair.b.call("DBSIZE") == 20


def test_slot_export_chunks_are_bounded() -> None:
    pair = MigrationPair()
    pair.a.machine.parts[NodeContext].timer_ns = lambda: 0
    add_migrating_keys(pair.a, 200)
    for number in range(200, 400):
        pair.a.call("SET", migrating_key(number), "x" * 3000)
    pair.begin()
    chunks: list[list[bytes]] = []
    while chunk := pair.export.next_chunk():
        chunks.append(chunk)
    assert pair.export.sent_key_count == 400
    assert max(sum(map(len, chunk)) for chunk in chunks) < 1.5 * CHUNK_BYTES


@pytest.mark.slow
def test_slot_export_of_many_changed_keys_is_not_quadratic() -> None:
    """Changed keys are sent while requests for the slots are held, so clients would notice a
    quadratic cost.
    """
    pair = MigrationPair()
    pair.begin()
    assert not pair.send_chunk()
    args = (arg for number in range(100_000) for arg in (f"{{{TAGS[0]}}}{number}", "x"))
    assert pair.a.call("MSET", *args) == "OK"
    started_s = process_time()
    sent_count = 0
    while chunk := pair.export.next_chunk():
        sent_count += len(chunk) // 3
    assert sent_count == 100_000
    assert process_time() - started_s < 3  # 0.2 s; it was 7 s when it grew with the square


def test_slot_import_fails_when_target_is_out_of_memory() -> None:
    pair = MigrationPair(maxmemory=60_000)
    for number in range(20):
        pair.a.call("SET", migrating_key(number), "x" * 2000)
    for number in range(20):
        pair.b.call("SET", f"{{foo}}{number}", "x" * 2000)
    pair.begin()
    args: list[bytes] = []
    while chunk := pair.export.next_chunk():
        args += chunk
    # Like a real source, stop at the first error. The target then closes the connection.
    replies = (pair.send_syncslots("KEYS", *args[i : i + 3]) for i in range(0, len(args), 3))
    assert any("OOM" in str(reply) for reply in replies)
    assert pair.b.last_job(MigrationDirection.IMPORT).state is JobState.FAILED
    assert pair.b.call("DBSIZE") == 20


def test_slot_import_fails_when_target_aof_buffer_is_full() -> None:
    pair = MigrationPair()
    pair.begin()
    pair.b.machine.persistence.aof_write_error = "No space left on device"
    pair.b.tick()
    assert not pair.b.last_job(MigrationDirection.IMPORT).has_ended
    pair.b.files.aof_buffer_bytes = lambda: AOF_BUFFER_MAX_BYTES + 1
    pair.b.tick()
    assert "cannot write its AOF" in pair.b.last_job(MigrationDirection.IMPORT).error_message


def migration_stats(pair: MigrationPair, *, of_target: bool = False) -> dict[str, int]:
    reply = (pair.b if of_target else pair.a).call("CLUSTER", "INFO")
    assert isinstance(reply, bytes)
    rows = [row.split(":") for row in reply.decode().splitlines()]
    prefix = "cluster_slot_migration_"
    return {name.removeprefix(prefix): int(value) for name, value in rows if prefix in name}


def test_cluster_info_counts_active_migrations_and_slot_trims() -> None:
    pair = MigrationPair()
    add_migrating_keys(pair.a, 10)
    assert not any(migration_stats(pair).values())
    pair.a.set_effect_recording(True)
    pair.begin()
    assert (
        migration_stats(pair)["active_tasks"]
        == migration_stats(pair, of_target=True)["active_tasks"]
    )
    assert migration_stats(pair)["active_tasks"] == 1
    pair.send_all_chunks()
    pair.hand_over()
    seen = migration_stats(pair)
    assert (seen["active_tasks"], seen["active_trim_current_job_keys"]) == (0, 10)
    slots = seen["active_trim_running"]
    assert slots == seen["stats_active_trim_started"] > 0
    pair.a.tick()
    seen = migration_stats(pair)
    assert (seen["active_trim_running"], seen["stats_active_trim_completed"]) == (0, slots)


def test_slot_import_does_not_time_out_while_large_value_arrives_slowly() -> None:
    pair = MigrationPair()
    pair.begin()
    job = pair.b.last_job(MigrationDirection.IMPORT)
    target = pair.b.machine
    start = b"*4\r\n$7\r\nCLUSTER\r\n$9\r\nSYNCSLOTS\r\n$4\r\nKEYS\r\n$9999\r\n"
    for data in (start, b"x", b"x"):
        target.process_input(pair.link.session, data)
        pair.b.advance(40_000)
        pair.b.migration.on_tick()
        assert not job.has_ended
    pair.b.advance(40_000)
    pair.b.migration.on_tick()
    assert job.has_ended


def test_slot_import_is_exempt_from_maxmemory_clients() -> None:
    pair = MigrationPair()
    pair.a.call("SET", migrating_key(0), Random(1).randbytes(100_000))
    before = stored_items(pair.a)
    pair.begin()
    pair.b.call("CLIENT", "NO-EVICT", "ON")
    pair.b.call("CONFIG", "SET", "maxmemory-clients", 1000)
    pair.send_all_chunks()
    pair.hand_over()
    assert stored_items(pair.b) == before
