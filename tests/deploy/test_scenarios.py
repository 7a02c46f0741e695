"""The scenarios of `make test-kubernetes`, with plain processes. Only their counts are checked."""

from pathlib import Path

import pytest

from . import scenarios
from .deployment import Setup
from .processes import Processes
from .trial import Figure, Trial

pytestmark = pytest.mark.slow


def _check(figure: Figure) -> None:
    print(figure)
    assert figure.is_time or not figure.is_missed


@pytest.mark.parametrize(
    ("setup", "names"),
    [
        (Setup(), "lose_two_volumes delete_all lose_shard"),
        (Setup(), "no_room backup"),
        (Setup(has_volumes=False), "crash drain"),
        (Setup(is_durable=True), "lose_volume hasty_shapes lose_shard"),
    ],
)
def test_a_cluster_runs_itself(tmp_path: Path, setup: Setup, names: str) -> None:
    trial = Trial(Processes(tmp_path), _check, key_count=600, pause_s=0.03)
    try:
        scenarios.install(trial, setup)
        trial.fill()
        for name in names.split():
            print(name)
            getattr(scenarios, name)(trial)
            trial.check()
    finally:
        trial.deployment.uninstall()
