"""Tests for when saves and AOF rewrites start, what INFO reports about them, and when writes are
rejected.
"""

import pytest

from clustrio.node.formats.rdb import RdbLayout, RdbMetadata
from clustrio.node.persistence.status import AofState, BackgroundSaveKind

from ...support.memory_node import START_MS, Failure, MemoryNode

MISCONF = Failure("MISCONF Errors writing to the AOF file: No space left on device")


def node_with_recorded_saves(**settings: str) -> tuple[MemoryNode, list[str]]:
    """Return a node that only records its background saves and rewrites, together with the list
    that records them.
    """
    node = MemoryNode(**settings)
    started: list[str] = []
    state = node.machine.persistence

    def save() -> bool:
        started.append("save")
        state.record_background_save_start(BackgroundSaveKind.SNAPSHOT)
        return True

    def rewrite() -> bool:
        started.append("rewrite")
        state.record_background_save_start(BackgroundSaveKind.REWRITE)
        return True

    node.files.start_background_save = save
    node.files.start_rewrite = rewrite
    return node, started


def test_save_point_triggers_after_both_time_and_change_thresholds() -> None:
    node, started = node_with_recorded_saves(save="10 3")
    for number in range(2):
        node.call("SET", number, "x")
    node.advance(11_000)
    node.tick()
    assert started == []
    node.call("SET", "third", "x")
    node.tick()
    node.tick()
    assert started == ["save"]
    node.call("SET", "meanwhile", "x")
    node.advance(2000)
    state = node.machine.persistence
    state.on_background_saved()
    assert state.dirty == 1
    assert state.last_save_s == (START_MS + 13_000) // 1000
    assert state.rdb_save_stats.last_duration_s == 2


def test_info_persistence_shows_snapshot_progress() -> None:
    node, _ = node_with_recorded_saves(save='""')
    state = node.machine.persistence
    for number in range(8):
        node.call("SET", number, "x" * 12_000)
    state.record_background_save_start(BackgroundSaveKind.SNAPSHOT)
    state.track_snapshot_progress(
        node.machine.snapshots.start_snapshot(RdbLayout(RdbMetadata(), compress=False), tuple)
    )
    node.call("DEL", *range(6))
    shown = node.call("INFO", "persistence").decode().split("\r\n")
    size = int(shown[3].partition(":")[2])
    assert 72_000 < size < 73_000
    assert shown[3:9] == [
        f"current_cow_peak:{size}",
        f"current_cow_size:{size}",
        "current_cow_size_age:0",
        "current_fork_perc:75.00",
        "current_save_keys_processed:6",
        "current_save_keys_total:8",
    ]
    state.on_background_saved()
    shown = node.call("INFO", "persistence").decode().split("\r\n")
    assert "current_save_keys_total:0" in shown
    assert f"rdb_last_cow_size:{size}" in shown


def test_failed_background_save_is_retried_after_delay() -> None:
    node, started = node_with_recorded_saves(save="1 1")
    node.call("SET", "a", "b")
    node.advance(2000)
    node.tick()
    state = node.machine.persistence
    state.on_background_save_failed()
    node.advance(4000)
    node.tick()
    assert started == ["save"]
    node.advance(2000)
    node.tick()
    assert started == ["save", "save"]


def test_writes_get_misconf_after_background_save_fails() -> None:
    node, _ = node_with_recorded_saves(save="1 1")
    state = node.machine.persistence
    state.record_background_save_start(BackgroundSaveKind.SNAPSHOT)
    state.on_background_save_failed()
    for args in (("SET", "a", "b"), ("PING",)):
        assert str(node.call(*args)).startswith("MISCONF Redis is configured to save RDB")
    assert node.call("GET", "a") is None
    state.on_foreground_saved()
    assert node.call("SET", "a", "b") == "OK"
    state.record_background_save_start(BackgroundSaveKind.SNAPSHOT)
    state.on_background_save_failed(was_cancelled=True)
    assert node.call("SET", "a", "b") == "OK"


def test_enabling_stop_writes_on_bgsave_error_applies_to_earlier_failure() -> None:
    node, _ = node_with_recorded_saves(save="1 1", stop_writes_on_bgsave_error="no")
    node.machine.persistence.record_background_save_start(BackgroundSaveKind.SNAPSHOT)
    node.machine.persistence.on_background_save_failed()
    assert node.call("SET", "a", "b") == "OK"
    assert node.call("CONFIG", "SET", "stop-writes-on-bgsave-error", "yes") == "OK"
    assert str(node.call("SET", "a", "b")).startswith("MISCONF")


def test_writes_get_misconf_while_aof_writes_fail() -> None:
    node, _ = node_with_recorded_saves()
    state = node.machine.persistence
    state.aof_write_error = "No space left on device"
    state.update_write_rejection()
    assert node.call("SET", "a", "b") == "OK"  # there is no AOF
    state.aof_state = AofState.ON
    state.update_write_rejection()
    assert node.call("SET", "a", "b") == MISCONF
    assert node.call("GET", "a") == b"b"
    state.aof_write_error = None
    state.update_write_rejection()
    assert node.call("SET", "a", "b") == "OK"


def test_exec_with_queued_write_is_rejected_after_aof_error() -> None:
    node, _ = node_with_recorded_saves()
    state = node.machine.persistence
    node.send(("MULTI",), ("SET", "a", "b"))
    state.aof_state = AofState.ON
    state.aof_write_error = "No space left on device"
    state.update_write_rejection()
    assert str(node.call("EXEC")).startswith(("MISCONF", "EXECABORT"))
    node.call("DISCARD")
    assert node.call("EXISTS", "a") == 0


def test_aof_growth_triggers_automatic_rewrite() -> None:
    node, started = node_with_recorded_saves(
        auto_aof_rewrite_min_size="1000", auto_aof_rewrite_percentage="50"
    )
    state = node.machine.persistence
    state.aof_state = AofState.ON
    state.aof_base_bytes = 1000
    state.aof_bytes = 1499
    node.tick()
    assert started == []
    state.aof_bytes = 1500
    node.tick()
    assert started == ["rewrite"]
    state.on_aof_rewritten()
    node.call("CONFIG", "SET", "auto-aof-rewrite-percentage", 0)
    node.tick()
    assert started == ["rewrite"]


def test_automatic_aof_rewrite_backs_off_after_repeated_failures() -> None:
    node, started = node_with_recorded_saves(
        auto_aof_rewrite_min_size="10", auto_aof_rewrite_percentage="1"
    )
    state = node.machine.persistence
    state.aof_state = AofState.ON
    state.aof_bytes = 1000
    for _ in range(3):
        node.tick()
        state.on_rewrite_failed()
    assert started == ["rewrite"] * 3
    node.tick()
    assert started == ["rewrite"] * 3
    node.advance(61_000)
    node.tick()
    assert started == ["rewrite"] * 4


@pytest.mark.parametrize(
    ("running", "words", "reply"),
    [
        (None, "BGSAVE", "Background saving started"),
        (None, "BGSAVE SCHEDULE", "Background saving started"),
        (None, "BGSAVE LATER", Failure("ERR syntax error")),
        (
            None,
            "BGSAVE CANCEL",
            Failure("ERR Background saving is currently not in progress or scheduled"),
        ),
        (BackgroundSaveKind.SNAPSHOT, "BGSAVE CANCEL", "Background saving cancelled"),
        (None, "BGREWRITEAOF", "Background append only file rewriting started"),
        (BackgroundSaveKind.SNAPSHOT, "SAVE", Failure("ERR Background save already in progress")),
        (BackgroundSaveKind.SNAPSHOT, "BGSAVE", Failure("ERR Background save already in progress")),
        (
            BackgroundSaveKind.SNAPSHOT,
            "BGREWRITEAOF",
            "Background append only file rewriting scheduled",
        ),
        (
            BackgroundSaveKind.REWRITE,
            "BGREWRITEAOF",
            Failure("ERR Background append only file rewriting already in progress"),
        ),
        (BackgroundSaveKind.REWRITE, "BGSAVE SCHEDULE", "Background saving scheduled"),
        (
            BackgroundSaveKind.REWRITE,
            "BGSAVE",
            Failure(
                "ERR Another child process is active (AOF?): can't BGSAVE right now. Use BGSAVE "
                "SCHEDULE in order to schedule a BGSAVE whenever possible."
            ),
        ),
    ],
)
def test_save_commands_allow_only_one_save_or_rewrite_at_a_time(
    running: BackgroundSaveKind | None, words: str, reply: str | Failure
) -> None:
    node, _ = node_with_recorded_saves()
    if running is not None:
        node.machine.persistence.record_background_save_start(running)
    assert node.call(*words.split()) == reply


def test_scheduled_bgsave_starts_after_aof_rewrite_finishes() -> None:
    node, started = node_with_recorded_saves()
    state = node.machine.persistence
    state.record_background_save_start(BackgroundSaveKind.REWRITE)
    node.call("BGSAVE", "SCHEDULE")
    node.tick()
    assert started == []
    state.on_aof_rewritten()
    node.tick()
    assert started == ["save"]


def test_save_is_not_propagated_to_replicas() -> None:
    node, _ = node_with_recorded_saves()
    state = node.machine.persistence

    def save() -> bool:
        state.on_foreground_saved()
        return True

    node.files.save_now = save
    node.call("SET", "a", "b")
    node.take_batches()
    assert node.call("SAVE") == "OK"
    assert node.take_propagated() == []
    assert node.call("LASTSAVE") == START_MS // 1000
    assert state.dirty == 0


def test_shutdown_is_not_propagated_to_replicas() -> None:
    """The last snapshot must not look like a change made by SHUTDOWN."""
    node, _ = node_with_recorded_saves()
    state = node.machine.persistence

    def prepare(save: bool | None, force: bool) -> bool:
        state.on_foreground_saved()
        return True

    node.files.prepare_shutdown = prepare
    node.call("SET", "a", "b")
    node.take_batches()
    node.send_undecoded(("SHUTDOWN",))
    assert node.take_propagated() == []


@pytest.mark.parametrize(("points", "saves"), [("60 1", 1), ('""', 0)])
def test_flushall_saves_immediately_if_save_points_are_set(points: str, saves: int) -> None:
    node, started = node_with_recorded_saves(save=points)
    state = node.machine.persistence

    def save() -> bool:
        started.append("now")
        state.on_foreground_saved()
        return True

    node.files.save_now = save
    node.call("SET", "a", "b")
    node.take_batches()
    assert node.call("FLUSHALL") == "OK"
    assert started == ["now"] * saves
    assert node.take_propagated() == [[b"FLUSHALL"]]


def test_initial_aof_rewrite_is_retried_with_backoff_until_it_starts() -> None:
    node, started = node_with_recorded_saves(save='""')
    state = node.machine.persistence
    state.aof_state = AofState.WAITS_FOR_REWRITE
    state.rewrite_stats.is_scheduled = True
    tries: list[str] = []

    def fail() -> bool:
        tries.append("rewrite")
        state.rewrite_stats.record_failure()
        return False

    rewrite = node.files.start_rewrite
    node.files.start_rewrite = fail
    for _ in range(20):
        node.advance(100)
        node.tick()
    assert len(tries) == 3
    assert [line for line in node.log.lines if "triggered the limit" in line] == [
        "Background AOF rewrite has repeatedly failed and triggered the limit, will retry in 1 "
        "minutes"
    ]
    node.files.start_rewrite = rewrite
    node.advance(61_000)
    node.tick()
    assert started == ["rewrite"]
    assert not state.rewrite_stats.is_scheduled
