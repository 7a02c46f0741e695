"""The decisions of a live import, without any servers."""

import random

import pytest
from attrs import evolve

from clustrio.tools.admin.failures import ClassifiedAdminError
from clustrio.tools.admin.importing import backlog as limits
from clustrio.tools.admin.importing.backlog import UNKNOWN_PAST_TIME, Backlog, batch_by_size
from clustrio.tools.admin.importing.marker import (
    ImportMarker,
    SourceShard,
    check_resumable,
    decode_marker_untrusted,
    describe_lost_keys,
)
from clustrio.tools.admin.importing.progress import Progress


def _poll(backlog: Backlog, now: int, **calls: int) -> None:
    backlog.record_poll({"node": {"info": now, **calls}}, now, now)


def _synced_backlog() -> Backlog:
    """Return a backlog whose first pass is complete, as of time 2."""
    backlog = Backlog(UNKNOWN_PAST_TIME, has_tracking=True)
    _poll(backlog, 1)
    backlog.full_scan_schedule.start()
    _poll(backlog, 2)
    assert backlog.synced_up_to_time == UNKNOWN_PAST_TIME
    backlog.full_scan_schedule.finish()
    return backlog


def test_import_backlog_never_understates_lag(seed: int) -> None:
    rng = random.Random(seed)
    backlog = _synced_backlog()
    #: The time of the oldest write to each key that hasn't been copied.
    uncopied: dict[bytes, float] = {}
    for now in range(3, 2000):
        keys = [b"%d" % rng.randrange(900) for _ in range(rng.randrange(40))]
        for key in keys:
            uncopied.setdefault(key, now - 0.5)
        backlog.record_invalidation(keys)
        _poll(backlog, now)
        if rng.random() < 0.3:
            for key in (batch := backlog.dirty_keys.next_batch()):
                if key.endswith(b"7"):
                    backlog.postpone_large_key(key, limits.BATCH_BYTES // 20)
                else:
                    del uncopied[key]
            backlog.dirty_keys.remove(batch)
        if rng.random() < 0.1:
            backlog.large_keys.remove(batch := backlog.large_keys.next_batch())
            for key in batch:
                del uncopied[key]
        assert backlog.synced_up_to_time == min(uncopied.values(), default=now + 0.5) - 0.5


def test_import_cutover_requires_idle_source_and_empty_backlog() -> None:
    backlog = _synced_backlog()
    assert backlog.not_ready_reason() == ""
    backlog.record_invalidation([b"key"])
    _poll(backlog, 3, set=1)
    assert "write commands" in backlog.not_ready_reason()
    _poll(backlog, 4, set=1)
    assert "copying" in backlog.not_ready_reason()
    backlog.dirty_keys.remove([b"key"])
    assert backlog.not_ready_reason() == ""


def test_untracked_stream_command_during_import_sweep_schedules_another_sweep() -> None:
    backlog = _synced_backlog()
    backlog.stream_checksums.record(0, b"stream", 1)
    _poll(backlog, 3, xadd=1)
    assert not backlog.is_throttled_copy_due(3, is_urgent=True)
    _poll(backlog, 4, xadd=1, xack=1)
    assert backlog.next_stream_batch() == [(0, b"stream")]
    assert backlog.keys_expected_in_sync(0, [b"stream", b"other"]) == [b"other"]
    _poll(backlog, 5, xadd=1, xack=2)
    assert backlog.synced_up_to_time == 3
    backlog.finish_stream_batch()
    assert backlog.synced_up_to_time == 4
    backlog.delay_throttled_copy(5, 6)
    assert not backlog.is_throttled_copy_due(24, is_urgent=False)
    assert backlog.is_throttled_copy_due(24, is_urgent=True)
    assert backlog.is_throttled_copy_due(25, is_urgent=False)


@pytest.mark.parametrize("cause", ["flush", "swapdb", "resetstat", "many keys", "many streams"])
def test_import_schedules_full_scan_for_untrackable_changes(cause: str) -> None:
    backlog = _synced_backlog()
    names = (b"%010000d" % number for number in range(3000))
    calls = {"swapdb": {"swapdb": 1}, "resetstat": {"info": 1}, "many streams": {"xack": 1}}
    if cause in ("flush", "many keys"):
        backlog.record_invalidation(None if cause == "flush" else names)
    elif cause == "many streams":
        for name in names:
            backlog.stream_checksums.record(0, name, 1)
    _poll(backlog, 3, **calls.get(cause, {}))
    assert backlog.full_scan_schedule.can_start
    assert backlog.synced_up_to_time == 2
    assert len(backlog.dirty_keys.entries) + len(backlog.stream_checksums.checksums) < 3000


def test_import_batches_are_limited_by_key_count_and_bytes() -> None:
    sizes = [(b"a", 1), (b"huge", 1 << 30), *((b"%d" % number, 1) for number in range(300))]
    assert [len(batch) for batch in batch_by_size(sizes)] == [1, 1, 256, 44]


def test_import_reports_key_loss_only_for_replaced_source_shard() -> None:
    first, second = SourceShard("a", "0-99", 100), SourceShard("b", "100-16383", 1000)
    before = [first, second]
    assert not describe_lost_keys(before, [evolve(first, keys=0), second])
    assert not describe_lost_keys(before, [SourceShard("c", "0-99", 50), second])
    assert not describe_lost_keys(before, [SourceShard("b", "0-16383", 1100)])
    assert "49 of 100" in describe_lost_keys(before, [SourceShard("c", "0-99", 49), second])
    assert describe_lost_keys(
        before, [SourceShard("c", "0-49", 0), SourceShard("d", "50-99", 0), second]
    )


@pytest.mark.parametrize(
    ("marker", "kind"),
    [
        (None, "not-empty"),
        (ImportMarker("other:1", "id"), "not-empty"),
        (ImportMarker("old:1", "id", request="token"), "not-empty"),
        (ImportMarker("old:1", "id", loss="lost"), "source-lost-keys"),
    ],
)
def test_follower_resumes_only_unfinished_import_from_same_source(
    marker: ImportMarker | None, kind: str
) -> None:
    check_resumable(
        ImportMarker("old:1", "id", request="token", obstacle="busy"), "old:1", "2 keys"
    )
    with pytest.raises(ClassifiedAdminError) as raised:
        check_resumable(marker, "old:1", "2 keys")
    assert raised.value.kind == kind


def test_import_marker_round_trips_and_invalid_input_decodes_to_none() -> None:
    marker = ImportMarker("old:1", "id", [SourceShard("a", "0-99", 1)])
    encoded = marker.encode().encode()
    assert decode_marker_untrusted(encoded) == marker
    for value in (b"", b"[]", b"{}", b"\xff", b"[" * 9999, encoded.replace(b"0-99", b"x"), None):
        assert decode_marker_untrusted(value) is None
    assert decode_marker_untrusted(encoded.replace(b"old", rb"\ud800")) is None


def test_import_progress_text_includes_remaining_time() -> None:
    progress = Progress(
        full_copy_count=1, keys_copied=250, phase_keys_done=250, phase_keys_total=1000
    )
    expected = "copying: 250 keys copied, 25% of pass 1, about 1:30 remaining, lag unknown"
    assert progress.text(30) == expected
