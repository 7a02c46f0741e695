"""CLUSTER MIGRATION: cancellation and retries, at moments that the test chooses."""

import pytest

from clustrio.node.migration.atomic.jobs import SlotMigrationJob

from ....support.memory_node import DecodedReply, Failure, MemoryNode
from ....support.migration_pair import (
    ClusteredNode,
    MigrationPair,
    add_migrating_keys,
    stored_items,
)

MIGRATION = ("CLUSTER", "MIGRATION")
NO_SUCH_JOB = Failure("ERR No such slot migration job")


def latest_task_status(node: ClusteredNode) -> dict[bytes, DecodedReply]:
    fields = node.call(*MIGRATION, "STATUS", "ALL")[0]
    return dict(zip(fields[::2], fields[1::2], strict=True))


def request_export(pair: MigrationPair, job: SlotMigrationJob) -> DecodedReply:
    args = ("TARGET", pair.b.id, "TASK", job.task_id, "NAME", job.name, "SLOTSRANGE", 0, 99)
    return pair.a.call("CLUSTER", "SYNCSLOTS", "EXPORT", *args)


def establish_import(pair: MigrationPair, job: SlotMigrationJob) -> DecodedReply:
    pair.link = pair.b.connect()
    args = ("SOURCE", pair.a.id, "TASK", job.task_id, "NAME", job.name, "SLOTSRANGE", 0, 99)
    return pair.send_syncslots("ESTABLISH", *args)


def send_keys(pair: MigrationPair) -> None:
    """Run the target's latest attempt up to the handover."""
    assert request_export(pair, pair.b.requested_jobs[-1]) == "OK"
    pair.job = pair.a.requested_jobs[-1]
    assert establish_import(pair, pair.job) == "OK"
    pair.start_reading_slots()
    pair.send_all_chunks()


def advance_one_second(node: ClusteredNode) -> None:
    node.advance(1000)
    node.tick()


@pytest.fixture
def pair() -> MigrationPair:
    """Return a pair whose target has just been told to import ten keys."""
    pair = MigrationPair()
    add_migrating_keys(pair.a, 10)
    assert len(pair.b.call(*MIGRATION, "IMPORT", 0, 99)) == 40
    return pair


def test_canceled_migration_task_rejects_in_flight_export(pair: MigrationPair) -> None:
    assert request_export(pair, pair.b.requested_jobs[-1]) == "OK"
    assert pair.b.call(*MIGRATION, "CANCEL", "ALL") == 1
    assert establish_import(pair, pair.a.requested_jobs[-1]) == NO_SUCH_JOB


def test_migration_cancel_on_target_leaves_keys_on_source(pair: MigrationPair) -> None:
    send_keys(pair)
    pair.release()
    assert pair.b.call(*MIGRATION, "CANCEL", "ID", pair.job.task_id) == 1
    pair.exchange_packets()
    advance_one_second(pair.b)
    assert latest_task_status(pair.b)[b"state"] == b"canceled"
    assert (len(stored_items(pair.a)), len(stored_items(pair.b)), len(pair.b.requested_jobs)) == (
        10,
        0,
        1,
    )


def test_migration_cancel_on_source_is_ignored_after_handover_is_granted(
    pair: MigrationPair,
) -> None:
    send_keys(pair)
    pair.release()
    assert pair.a.call(*MIGRATION, "CANCEL", "ALL") == 0


def test_migration_retry_keeps_task_id_but_gets_new_job_name(pair: MigrationPair) -> None:
    send_keys(pair)
    first = pair.b.requested_jobs[-1]
    pair.a.migration.fail_job(pair.job, "Lost")
    assert request_export(pair, first) == Failure("ERR Lost")
    pair.b.migration.fail_job(first, "Lost")
    assert b"migration_active_tasks:1" in pair.b.call("CLUSTER", "INFO")
    advance_one_second(pair.b)
    assert pair.b.requested_jobs[-1].name != first.name
    assert establish_import(pair, first) == NO_SUCH_JOB
    send_keys(pair)
    pair.hand_over()
    for shown in map(latest_task_status, (pair.a, pair.b)):
        assert (shown[b"id"], shown[b"state"]) == (first.task_id.encode(), b"completed")
        assert shown[b"retries"] == 1
        assert shown[b"last_error"].startswith(b"Lost (state: ")
    assert len(stored_items(pair.b)) == 10


def test_failed_migration_task_is_canceled_when_slots_change_owner(pair: MigrationPair) -> None:
    pair.b.migration.fail_job(pair.b.requested_jobs[-1], "Lost")
    pair.b.add_peer(ClusteredNode(2), range(100))
    advance_one_second(pair.b)
    assert latest_task_status(pair.b)[b"last_error"].startswith(
        b"Cancelled due to slots configuration"
    )


def test_flushall_on_target_cancels_migration_task(pair: MigrationPair) -> None:
    send_keys(pair)
    pair.b.call("FLUSHALL")
    assert isinstance(pair.send_syncslots("PREPARE"), Failure)
    advance_one_second(pair.b)
    assert latest_task_status(pair.b)[b"state"] == b"canceled"


def test_migration_task_is_canceled_if_its_keys_do_not_fit(pair: MigrationPair) -> None:
    pair.b.call("SET", "{foo}own", "x" * 2000)
    pair.b.call("CONFIG", "SET", "maxmemory", 1)
    assert request_export(pair, pair.b.requested_jobs[-1]) == "OK"
    pair.job = pair.a.requested_jobs[-1]
    assert establish_import(pair, pair.job) == "OK"
    pair.start_reading_slots()
    assert "OOM" in str(pair.send_syncslots("KEYS", *pair.export.next_chunk()))
    advance_one_second(pair.b)
    status = latest_task_status(pair.b)
    assert (status[b"state"], status[b"retries"]) == (b"canceled", 0)
    assert "fewer slots" in str(status[b"last_error"])


def test_syncslots_export_rejects_malformed_job_name(pair: MigrationPair) -> None:
    job = pair.b.requested_jobs[-1]
    job.name = " " * 40
    assert request_export(pair, job) == Failure("ERR syntax error")


def test_migration_status_keeps_only_latest_finished_tasks(pair: MigrationPair) -> None:
    for _ in range(40):
        pair.b.call(*MIGRATION, "CANCEL", "ALL")
        pair.b.call(*MIGRATION, "IMPORT", 0, 0)
    assert len(pair.b.call(*MIGRATION, "STATUS", "ALL")) == 33


def test_reported_redis_version_setting_changes_info_and_hello() -> None:
    node = MemoryNode()
    assert isinstance(node.call("CONFIG", "SET", "reported-redis-version", "8.2\r\n"), Failure)
    assert node.call("CONFIG", "SET", "reported-redis-version", "8.2.0") == "OK"
    assert b"redis_version:8.2.0\r\n" in node.call("INFO", "server")
    assert b"8.2.0" in node.call("HELLO")


def test_setslot_cannot_open_slot_during_its_atomic_migration(pair: MigrationPair) -> None:
    """Keys that MIGRATE then sent elsewhere would be unreachable after the handover."""
    send_keys(pair)
    for node, marks in ((pair.a, ("MIGRATING", pair.b.id)), (pair.b, ("IMPORTING", pair.a.id))):
        reply = node.call("CLUSTER", "SETSLOT", 99, *marks)
        assert "Slot 99 is currently in an active atomic slot migration" in str(reply)
        assert b"[99-" not in node.call("CLUSTER", "NODES")
        assert node.call("CLUSTER", "SETSLOT", 100, *marks) == "OK"
        assert node.call(*MIGRATION, "CANCEL", "ALL") == 1
        assert node.call("CLUSTER", "SETSLOT", 99, *marks) == "OK"
