"""The power fails at each operation of saving, rewriting and logging.

Of what was not synced, any part may be gone: file contents, and names in directories.
"""

from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from .power import ForgetfulDisk, PowerCut
from .scenario import DONE, Story, broken, run_story
from .test_every_operation import (
    ALWAYS,
    EVERY_SECOND,
    KILLED,
    OPERATIONS_MAX,
    check_full_sync,
    do_full_sync,
    recovered,
    write_and_rewrite,
)

pytestmark = [pytest.mark.slow, pytest.mark.posix, pytest.mark.timeout(300)]


def chooser(survives: str, seed: int, at: int) -> Callable[[], bool]:
    """Says of each unsynced thing whether it is there when the power is back."""
    chance = Random(f"{seed} {at}")
    return lambda: survives == "anything" and chance.random() < 0.5


def sweep(
    tmp_path: Path,
    settings: str,
    survives: str,
    seed: int,
    check: Callable[[list[str], set[str]], None],
    *,
    story: Story = write_and_rewrite,
    step: int = 1,
) -> None:
    """Cut the power at each operation of the story, and look at what a restart finds."""
    for at in range(1, OPERATIONS_MAX, step):
        data, shadow = tmp_path / f"{at}" / "data", tmp_path / f"{at}" / "shadow"
        data.mkdir(parents=True)
        disk = ForgetfulDisk(at, data, shadow)
        code, told = run_story(data, disk, settings, story)
        assert code in (KILLED, DONE), f"operation {at}: {broken(data)}"
        PowerCut(data, shadow, chooser(survives, seed, at)).restore()
        numbers, _ = recovered(data, settings)
        check(told, numbers)
        if code == DONE:
            assert at > 25
            return
    raise AssertionError("there is no end of operations")


SURVIVES = pytest.mark.parametrize("survives", ["nothing", "anything"])


@SURVIVES
def test_with_always_no_acknowledged_write_is_lost(
    survives: str, tmp_path: Path, seed: int
) -> None:
    def check(told: list[str], numbers: set[str]) -> None:
        assert set(told) <= numbers

    sweep(tmp_path, ALWAYS, survives, seed, check)


@SURVIVES
def test_otherwise_only_the_last_writes_are_lost(survives: str, tmp_path: Path, seed: int) -> None:
    def check(told: list[str], numbers: set[str]) -> None:
        assert numbers == {str(number) for number in range(1, len(numbers) + 1)}

    sweep(tmp_path, EVERY_SECOND, survives, seed, check, step=2)


@SURVIVES
def test_an_aof_that_begins_with_a_snapshot_is_the_old_or_the_new_one(
    survives: str, tmp_path: Path, seed: int
) -> None:
    sweep(tmp_path, ALWAYS, survives, seed, check_full_sync, story=do_full_sync)
