"""Cut the power at each disk operation of AOF appends, AOF rewrites and full syncs.

Any file contents and directory entries that weren't synced may be lost.
"""

from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from .power import PowerCut, PowerLossDisk
from .scenario import DONE, CrashScenario, child_traceback, run_crash_scenario
from .test_every_operation import (
    FSYNC_ALWAYS_CONFIG,
    FSYNC_EVERYSEC_CONFIG,
    KILLED_EXIT_CODE,
    OPERATIONS_MAX,
    check_full_sync,
    do_full_sync,
    recover_data,
    write_and_rewrite,
)

pytestmark = [pytest.mark.slow, pytest.mark.posix, pytest.mark.timeout(300)]


def make_survival_chooser(survives: str, seed: int, at: int) -> Callable[[], bool]:
    """Return a function that decides whether each unsynced change survives the power failure."""
    rng = Random(f"{seed} {at}")
    return lambda: survives == "anything" and rng.random() < 0.5


def cut_power_at_each_operation(
    tmp_path: Path,
    settings: str,
    survives: str,
    seed: int,
    check: Callable[[list[str], set[str]], None],
    *,
    scenario: CrashScenario = write_and_rewrite,
    step: int = 1,
) -> None:
    """Cut the power at each operation of the scenario, and check the data after a restart."""
    for at in range(1, OPERATIONS_MAX, step):
        data = tmp_path / f"{at}" / "data"
        shadow = tmp_path / f"{at}" / "shadow"
        data.mkdir(parents=True)
        disk = PowerLossDisk(at, data, shadow)
        code, acknowledged = run_crash_scenario(data, disk, settings, scenario)
        assert code in (KILLED_EXIT_CODE, DONE), f"operation {at}: {child_traceback(data)}"
        PowerCut(data, shadow, make_survival_chooser(survives, seed, at)).restore()
        numbers, _ = recover_data(data, settings)
        check(acknowledged, numbers)
        if code == DONE:
            assert at > 25
            return
    raise AssertionError("there is no end of operations")


FOR_EACH_SURVIVAL_MODE = pytest.mark.parametrize("survives", ["nothing", "anything"])


@FOR_EACH_SURVIVAL_MODE
def test_power_loss_with_fsync_always_loses_no_acknowledged_write(
    survives: str, tmp_path: Path, seed: int
) -> None:
    def check(acknowledged: list[str], numbers: set[str]) -> None:
        assert set(acknowledged) <= numbers

    cut_power_at_each_operation(tmp_path, FSYNC_ALWAYS_CONFIG, survives, seed, check)


@pytest.mark.ci_cases("anything")
@FOR_EACH_SURVIVAL_MODE
def test_power_loss_with_fsync_everysec_loses_only_latest_writes(
    survives: str, tmp_path: Path, seed: int
) -> None:
    def check(acknowledged: list[str], numbers: set[str]) -> None:
        assert numbers == {str(number) for number in range(1, len(numbers) + 1)}

    cut_power_at_each_operation(tmp_path, FSYNC_EVERYSEC_CONFIG, survives, seed, check, step=2)


@FOR_EACH_SURVIVAL_MODE
def test_power_loss_during_full_sync_leaves_either_old_or_new_aof(
    survives: str, tmp_path: Path, seed: int
) -> None:
    cut_power_at_each_operation(
        tmp_path, FSYNC_ALWAYS_CONFIG, survives, seed, check_full_sync, scenario=do_full_sync
    )
