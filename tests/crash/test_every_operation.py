"""Crash the process, or fail the disk, at each disk operation of snapshots, AOF rewrites and AOF
appends.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from clustrio.node.formats.rdb import RdbMetadata
from clustrio.node.resp.encoder import LARGE_STRING_BYTES
from clustrio.node.runtime.persistence.snapshots import write_file
from clustrio.node.runtime.system.disk import Disk

from ..support.faulty_disk import KILL, SHORT_WRITE, FaultyDisk
from ..support.memory_node import MemoryNode
from ..support.rdb.datasets import encode_snapshot_chunks
from .scenario import BROKEN, DONE, Node, child_traceback, run_crash_scenario

pytestmark = [pytest.mark.slow, pytest.mark.posix, pytest.mark.timeout(300)]

KILLED_EXIT_CODE = -9
#: More than the number of disk operations in any scenario.
OPERATIONS_MAX = 200
#: The number of writes that `write_and_rewrite` acknowledges.
WRITE_COUNT = 5
FSYNC_ALWAYS_CONFIG = 'appendonly yes\nappendfsync always\nsave ""\n'
FSYNC_EVERYSEC_CONFIG = 'appendonly yes\nsave ""\n'


async def write_and_rewrite(node: Node, report: Callable[[str], None]) -> None:
    """Write before, during and after an AOF rewrite."""
    number = 0

    def write() -> None:
        nonlocal number
        number += 1
        if node.call("SET", f"key:{number}", number) == "OK":
            report(f"{number}")
        node.call("INCR", "count")

    write()
    write()
    node.call("BGREWRITEAOF")
    write()
    # Wait until the new incremental AOF file is in use.
    while (run := node.machine.persistence.background_save) is not None and run.snapshot is None:
        node.plane.poll_readers(None)
    write()
    await node.wait_for_background_save()
    write()
    await node.drain_aof_buffer()


async def do_full_sync(node: Node, report: Callable[[str], None]) -> None:
    """Act like a replica in a full sync: drop the old data, and start a new AOF from the
    snapshot.
    """
    primary = MemoryNode()
    primary.call("SET", "key:2", "2")
    snapshot = b"".join(encode_snapshot_chunks(primary.machine.keyspace, RdbMetadata()))
    if node.call("SET", "key:1", "1") == "OK":
        report("1")
    write_file(node.files.disk, "copy.rdb", [snapshot], incremental_fsync=False)
    node.files.stop_aof()
    node.call("FLUSHALL")
    node.call("SET", "key:2", "2")
    assert node.files.restart_aof("copy.rdb") != "copy.rdb"
    report("2")
    if node.call("SET", "key:3", "3") == "OK":
        report("3")


def check_full_sync(acknowledged: list[str], numbers: set[str]) -> None:
    """Assert that the node has either the old data, or the snapshot and all later writes, but no
    mixture.
    """
    if "2" in numbers:
        assert numbers <= {"2", "3"}
        assert set(acknowledged) - {"1"} <= numbers
    else:
        assert set(acknowledged) <= numbers <= {"1"}


def has_no_logged_warnings(directory: Path) -> bool:
    """Return whether the log has no warnings, which means that the scenario ended before the
    fault.
    """
    log = (directory / "log.txt").read_text()
    return " # " not in log


def recover_data(directory: Path, settings: str) -> tuple[set[str], int]:
    """Restart the node on a healthy disk, and return the numbers of its keys and the value of
    `count`.
    """

    async def look(node: Node, report: Callable[[str], None]) -> None:
        for key in node.call("KEYS", "key:*"):
            number = key.decode().removeprefix("key:")
            assert node.call("GET", key) == number.encode()
            report(number)
        report(f"count {int(node.call('GET', 'count') or 0)}")

    code, acknowledged = run_crash_scenario(directory, Disk(), settings, look)
    log = (directory / "log.txt").read_text()
    assert code == DONE, f"{child_traceback(directory)}\n{log}"
    return set(acknowledged[:-1]), int(acknowledged[-1].split()[1])


def inject_fault_at_each_operation(
    tmp_path: Path, fault: str, settings: str, check: Callable[[Path, int, list[str]], None]
) -> int:
    """Repeat the scenario with the fault at later and later operations, until it ends before the
    fault.
    """
    step = 1 if fault == KILL else 3
    for at in range(1, OPERATIONS_MAX, step):
        directory = tmp_path / str(at)
        directory.mkdir()
        disk = FaultyDisk(at, fault)
        code, acknowledged = run_crash_scenario(directory, disk, settings, write_and_rewrite)
        assert code != BROKEN, f"operation {at}: {child_traceback(directory)}"
        check(directory, code, acknowledged)
        if code == DONE and len(acknowledged) == WRITE_COUNT and has_no_logged_warnings(directory):
            return at
    raise AssertionError("there is no end of operations")


def test_kill_at_any_aof_operation_loses_no_acknowledged_write(tmp_path: Path) -> None:
    def check(directory: Path, code: int, acknowledged: list[str]) -> None:
        assert code in (KILLED_EXIT_CODE, DONE)
        numbers, count = recover_data(directory, FSYNC_ALWAYS_CONFIG)
        assert set(acknowledged) <= numbers
        assert len(acknowledged) - 1 <= count <= len(acknowledged) + 1

    assert inject_fault_at_each_operation(tmp_path, KILL, FSYNC_ALWAYS_CONFIG, check) > 25


@pytest.mark.ci_cases("short", "EIO")
@pytest.mark.parametrize("fault", [SHORT_WRITE, "ENOSPC", "EIO"])
def test_disk_error_with_fsync_always_loses_no_acknowledged_write(
    fault: str, tmp_path: Path
) -> None:
    def check(directory: Path, code: int, acknowledged: list[str]) -> None:
        numbers, _ = recover_data(directory, FSYNC_ALWAYS_CONFIG)
        assert set(acknowledged) <= numbers

    inject_fault_at_each_operation(tmp_path, fault, FSYNC_ALWAYS_CONFIG, check)


@pytest.mark.ci_cases("short", "ENOSPC")
@pytest.mark.parametrize("fault", [SHORT_WRITE, "ENOSPC", "EIO"])
def test_disk_error_with_fsync_everysec_loses_no_acknowledged_write(
    fault: str, tmp_path: Path
) -> None:
    def check(directory: Path, code: int, acknowledged: list[str]) -> None:
        numbers, _ = recover_data(directory, FSYNC_EVERYSEC_CONFIG)
        assert set(acknowledged) <= numbers

    inject_fault_at_each_operation(tmp_path, fault, FSYNC_EVERYSEC_CONFIG, check)


@pytest.mark.ci_cases("*-kill", "SAVE-ENOSPC", "BGSAVE-short")
@pytest.mark.parametrize("fault", [KILL, SHORT_WRITE, "ENOSPC", "EIO"])
@pytest.mark.parametrize("order", ["SAVE", "BGSAVE"])
def test_fault_during_save_leaves_either_old_or_new_snapshot(
    order: str, fault: str, tmp_path: Path
) -> None:
    settings = 'save ""\n'

    async def save(node: Node, report: Callable[[str], None]) -> None:
        node.call("SET", "key:2", "2")
        reply = node.call(order)
        node.call("SET", "key:1", "changed afterwards")
        await node.wait_for_background_save()
        if type(reply) is str and not node.machine.persistence.rdb_save_stats.did_last_run_fail:
            report("2")

    async def first(node: Node, report: Callable[[str], None]) -> None:
        node.call("SET", "key:1", "1")
        assert node.call("SAVE") == "OK"

    outcomes = set()
    for at in range(1, 8):
        directory = tmp_path / str(at)
        directory.mkdir()
        assert run_crash_scenario(directory, Disk(), settings, first) == (DONE, [])
        code, acknowledged = run_crash_scenario(directory, FaultyDisk(at, fault), settings, save)
        assert code in (DONE, KILLED_EXIT_CODE)
        numbers, _ = recover_data(directory, settings)
        assert "1" in numbers
        assert set(acknowledged) <= numbers
        if code == DONE and not acknowledged:
            assert not list(directory.glob("temp-*"))
        outcomes.add((bool(acknowledged), "2" in numbers))
    assert (True, True) in outcomes
    assert (False, False) in outcomes


def test_kill_during_full_sync_leaves_either_old_or_new_aof(tmp_path: Path) -> None:
    outcomes = set()
    for at in range(1, OPERATIONS_MAX):
        directory = tmp_path / str(at)
        directory.mkdir()
        code, acknowledged = run_crash_scenario(
            directory, FaultyDisk(at, KILL), FSYNC_ALWAYS_CONFIG, do_full_sync
        )
        assert code in (KILLED_EXIT_CODE, DONE), child_traceback(directory)
        numbers, _ = recover_data(directory, FSYNC_ALWAYS_CONFIG)
        check_full_sync(acknowledged, numbers)
        outcomes.add(frozenset(numbers))
        if code == DONE:
            assert outcomes >= {frozenset("1"), frozenset("2"), frozenset("23")}
            return
    raise AssertionError("there is no end of operations")


async def flush_during_rewrite(node: Node, report: Callable[[str], None]) -> None:
    """FLUSHALL aborts a rewrite, which then starts over."""
    state = node.machine.persistence
    node.call("MSET", "key:1", 1, "filler", bytes(100_000))
    node.call("BGREWRITEAOF")
    while state.background_save is not None and state.background_save.snapshot is None:
        node.plane.poll_readers(None)
    report("1")
    node.call("FLUSHALL")
    assert state.rewrite_stats.is_scheduled
    for number in "234":
        node.call("SET", f"key:{number}", number)
        report(number)
        await node.wait_for_background_save()
        node.machine.chores.run_until(bool)
        node.tick()
    assert (
        state.rewrite_stats.count,
        state.background_save,
        state.rewrite_stats.did_last_run_fail,
    ) == (
        2,
        None,
        False,
    )


def test_kill_while_flushall_restarts_aof_rewrite_loses_no_writes(tmp_path: Path) -> None:
    settings = f"{FSYNC_ALWAYS_CONFIG}maxmemory 1mb\n"
    for at in range(1, OPERATIONS_MAX):
        directory = tmp_path / str(at)
        directory.mkdir()
        code, acknowledged = run_crash_scenario(
            directory, FaultyDisk(at, KILL), settings, flush_during_rewrite
        )
        assert code in (KILLED_EXIT_CODE, DONE), child_traceback(directory)
        numbers, _ = recover_data(directory, settings)
        if "2" in acknowledged:
            assert set(acknowledged) - {"1"} <= numbers <= {"2", "3", "4"}
        else:
            assert numbers in (set(), {"1"}, {"2"})
        if code == DONE:
            return
    raise AssertionError("there is no end of operations")


async def write_large_value(node: Node, report: Callable[[str], None]) -> None:
    """Write a value so large that it is appended to the AOF in a separate system call, in the
    middle of its command.
    """
    if node.call("MSET", "large", bytes(LARGE_STRING_BYTES), "key:1", 1) == "OK":
        await node.drain_aof_buffer()
        report("1")
    if node.call("SET", "key:2", 2) == "OK":
        report("2")
    await node.drain_aof_buffer()


@pytest.mark.parametrize("fault", [KILL, SHORT_WRITE, "EIO"])
def test_disk_fault_within_large_command_leaves_valid_aof(fault: str, tmp_path: Path) -> None:
    for at in range(1, OPERATIONS_MAX):
        directory = tmp_path / str(at)
        directory.mkdir()
        code, acknowledged = run_crash_scenario(
            directory, FaultyDisk(at, fault), FSYNC_EVERYSEC_CONFIG, write_large_value
        )
        assert code != BROKEN, child_traceback(directory)
        assert set(acknowledged) <= recover_data(directory, FSYNC_EVERYSEC_CONFIG)[0]
        if code == DONE and has_no_logged_warnings(directory):
            return
    raise AssertionError("there is no end of operations")
