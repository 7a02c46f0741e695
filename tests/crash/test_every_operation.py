"""The process dies, or the disk fails, at each operation of saving, rewriting and logging."""

from collections.abc import Callable
from pathlib import Path

import pytest

from clustrio.node.formats.rdb import SnapshotFacts, write_snapshot
from clustrio.node.resp.encoder import LARGE_BYTES
from clustrio.node.runtime.persistence.snapshots import write_file
from clustrio.node.runtime.system.disk import Disk

from ..node.harness import MemoryNode
from ..support.faulty_disk import KILL, SHORT, FaultyDisk
from .scenario import BROKEN, DONE, Node, broken, run_story

pytestmark = [pytest.mark.slow, pytest.mark.posix, pytest.mark.timeout(300)]

KILLED = -9
#: More operations than any story here has.
OPERATIONS_MAX = 200
#: What the story writes and is told of.
WRITES = 5
ALWAYS = 'appendonly yes\nappendfsync always\nsave ""\n'
EVERY_SECOND = 'appendonly yes\nsave ""\n'


async def write_and_rewrite(node: Node, tell: Callable[[str], None]) -> None:
    """Some writes, a rewrite with writes meanwhile, some more."""
    number = 0

    def write() -> None:
        nonlocal number
        number += 1
        if node.call("SET", f"key:{number}", number) == "OK":
            tell(f"{number}")
        node.call("INCR", "count")

    write()
    write()
    node.call("BGREWRITEAOF")
    write()
    # Now the new increment is in use.
    while (run := node.machine.persistence.run) is not None and run.snapshot is None:
        node.plane.listen(None)
    write()
    await node.wait_for_run()
    write()
    await node.write_rest()


async def do_full_sync(node: Node, tell: Callable[[str], None]) -> None:
    """What a replica does in a full sync: it drops its own data, and starts a new AOF."""
    primary = MemoryNode()
    primary.call("SET", "key:2", "2")
    snapshot = b"".join(write_snapshot(primary.machine.keyspace, SnapshotFacts()))
    if node.call("SET", "key:1", "1") == "OK":
        tell("1")
    write_file(node.files.disk, "copy.rdb", [snapshot], syncs_in_portions=False)
    node.files.stop_aof()
    node.call("FLUSHALL")
    node.call("SET", "key:2", "2")
    assert node.files.restart_aof("copy.rdb") != "copy.rdb"
    tell("2")
    if node.call("SET", "key:3", "3") == "OK":
        tell("3")


def check_full_sync(told: list[str], numbers: set[str]) -> None:
    """Either the snapshot with all that came later, or the data from before, and no mixture."""
    if "2" in numbers:
        assert numbers <= {"2", "3"}
        assert set(told) - {"1"} <= numbers
    else:
        assert set(told) <= numbers <= {"1"}


def is_untouched(directory: Path) -> bool:
    """Whether the server logged no problem: the fault came after the end of the story."""
    log = (directory / "log.txt").read_text()
    return " # " not in log


def recovered(directory: Path, settings: str) -> tuple[set[str], int]:
    """What a node on a sound disk finds: the numbers of the keys, and the count."""

    async def look(node: Node, tell: Callable[[str], None]) -> None:
        for key in node.call("KEYS", "key:*"):
            number = key.decode().removeprefix("key:")
            assert node.call("GET", key) == number.encode()
            tell(number)
        tell(f"count {int(node.call('GET', 'count') or 0)}")

    code, told = run_story(directory, Disk(), settings, look)
    log = (directory / "log.txt").read_text()
    assert code == DONE, f"{broken(directory)}\n{log}"
    return set(told[:-1]), int(told[-1].split()[1])


def sweep(
    tmp_path: Path, fault: str, settings: str, check: Callable[[Path, int, list[str]], None]
) -> int:
    """Run the story with the fault at each operation until one is late enough not to matter."""
    step = 1 if fault == KILL else 3
    for at in range(1, OPERATIONS_MAX, step):
        directory = tmp_path / str(at)
        directory.mkdir()
        disk = FaultyDisk(at, fault)
        code, told = run_story(directory, disk, settings, write_and_rewrite)
        assert code != BROKEN, f"operation {at}: {broken(directory)}"
        check(directory, code, told)
        if code == DONE and len(told) == WRITES and is_untouched(directory):
            return at
    raise AssertionError("there is no end of operations")


def test_killed_at_any_operation_nothing_acknowledged_is_lost(tmp_path: Path) -> None:
    def check(directory: Path, code: int, told: list[str]) -> None:
        assert code in (KILLED, DONE)
        numbers, count = recovered(directory, ALWAYS)
        assert set(told) <= numbers
        assert len(told) - 1 <= count <= len(told) + 1

    assert sweep(tmp_path, KILL, ALWAYS, check) > 25


@pytest.mark.parametrize("fault", [SHORT, "ENOSPC", "EIO"])
def test_a_failing_disk_loses_nothing_acknowledged(fault: str, tmp_path: Path) -> None:
    def check(directory: Path, code: int, told: list[str]) -> None:
        numbers, _ = recovered(directory, ALWAYS)
        assert set(told) <= numbers

    sweep(tmp_path, fault, ALWAYS, check)


@pytest.mark.parametrize("fault", [SHORT, "ENOSPC", "EIO"])
def test_without_fsync_for_each_write_the_node_lives_on(fault: str, tmp_path: Path) -> None:
    def check(directory: Path, code: int, told: list[str]) -> None:
        numbers, _ = recovered(directory, EVERY_SECOND)
        assert set(told) <= numbers

    sweep(tmp_path, fault, EVERY_SECOND, check)


@pytest.mark.parametrize("fault", [KILL, SHORT, "ENOSPC", "EIO"])
@pytest.mark.parametrize("order", ["SAVE", "BGSAVE"])
def test_a_snapshot_is_the_old_one_or_the_new_one(order: str, fault: str, tmp_path: Path) -> None:
    settings = 'save ""\n'

    async def save(node: Node, tell: Callable[[str], None]) -> None:
        node.call("SET", "key:2", "2")
        reply = node.call(order)
        node.call("SET", "key:1", "changed afterwards")
        await node.wait_for_run()
        if type(reply) is str and not node.machine.persistence.snapshots.last_failed:
            tell("2")

    async def first(node: Node, tell: Callable[[str], None]) -> None:
        node.call("SET", "key:1", "1")
        assert node.call("SAVE") == "OK"

    outcomes = set()
    for at in range(1, 8):
        directory = tmp_path / str(at)
        directory.mkdir()
        assert run_story(directory, Disk(), settings, first) == (DONE, [])
        code, told = run_story(directory, FaultyDisk(at, fault), settings, save)
        assert code in (DONE, KILLED)
        numbers, _ = recovered(directory, settings)
        assert "1" in numbers
        assert set(told) <= numbers
        if code == DONE and not told:
            assert not list(directory.glob("temp-*"))
        outcomes.add((bool(told), "2" in numbers))
    assert (True, True) in outcomes
    assert (False, False) in outcomes


def test_killed_while_the_aof_begins_with_a_snapshot(tmp_path: Path) -> None:
    outcomes = set()
    for at in range(1, OPERATIONS_MAX):
        directory = tmp_path / str(at)
        directory.mkdir()
        code, told = run_story(directory, FaultyDisk(at, KILL), ALWAYS, do_full_sync)
        assert code in (KILLED, DONE), broken(directory)
        numbers, _ = recovered(directory, ALWAYS)
        check_full_sync(told, numbers)
        outcomes.add(frozenset(numbers))
        if code == DONE:
            assert outcomes >= {frozenset("1"), frozenset("2"), frozenset("23")}
            return
    raise AssertionError("there is no end of operations")


async def flush_during_rewrite(node: Node, tell: Callable[[str], None]) -> None:
    """FLUSHALL aborts a rewrite, which then starts over."""
    state = node.machine.persistence
    node.call("MSET", "key:1", 1, "filler", bytes(100_000))
    node.call("BGREWRITEAOF")
    while state.run is not None and state.run.snapshot is None:
        node.plane.listen(None)
    tell("1")
    node.call("FLUSHALL")
    assert state.rewrites.is_scheduled
    for number in "234":
        node.call("SET", f"key:{number}", number)
        tell(number)
        await node.wait_for_run()
        node.machine.chores.run_until(bool)
        node.tick()
    assert (state.rewrites.count, state.run, state.rewrites.last_failed) == (2, None, False)


def test_killed_while_flushall_restarts_a_rewrite(tmp_path: Path) -> None:
    settings = f"{ALWAYS}maxmemory 1mb\n"
    for at in range(1, OPERATIONS_MAX):
        directory = tmp_path / str(at)
        directory.mkdir()
        code, told = run_story(directory, FaultyDisk(at, KILL), settings, flush_during_rewrite)
        assert code in (KILLED, DONE), broken(directory)
        numbers, _ = recovered(directory, settings)
        if "2" in told:
            assert set(told) - {"1"} <= numbers <= {"2", "3", "4"}
        else:
            assert numbers in (set(), {"1"}, {"2"})
        if code == DONE:
            return
    raise AssertionError("there is no end of operations")


async def write_large_value(node: Node, tell: Callable[[str], None]) -> None:
    """The value reaches the AOF in a system call of its own, between the rest of its command."""
    if node.call("MSET", "large", bytes(LARGE_BYTES), "key:1", 1) == "OK":
        await node.write_rest()
        tell("1")
    if node.call("SET", "key:2", 2) == "OK":
        tell("2")
    await node.write_rest()


@pytest.mark.parametrize("fault", [KILL, SHORT, "EIO"])
def test_a_fault_within_a_large_command_leaves_a_valid_aof(fault: str, tmp_path: Path) -> None:
    for at in range(1, OPERATIONS_MAX):
        directory = tmp_path / str(at)
        directory.mkdir()
        code, told = run_story(directory, FaultyDisk(at, fault), EVERY_SECOND, write_large_value)
        assert code != BROKEN, broken(directory)
        assert set(told) <= recovered(directory, EVERY_SECOND)[0]
        if code == DONE and is_untouched(directory):
            return
    raise AssertionError("there is no end of operations")
