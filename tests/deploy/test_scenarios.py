"""Scenarios of `make test-kubernetes`, with plain processes. Only their counts are checked.

`python -m clustrio.tests.deploy --processes` runs all of them.
"""

from pathlib import Path

import pytest

from ..support.waiting import wait_for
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
        (Setup(has_volumes=False), "upgrade"),
        (Setup(is_durable=True), "lose_volume hasty_shapes lose_shard"),
    ],
    ids=["volumes", "no-volumes", "durable"],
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


def test_cluster_shape_says_what_is_missing_and_what_can_be_removed(tmp_path: Path) -> None:
    deployment = Processes(tmp_path)
    admin = deployment.admin
    try:
        deployment.install(Setup(1, 2))
        admin("shape", "--replicas=3", "--wait", "--timeout=0.5").must(1)
        # The nodes are ready before the planner has finished creating the cluster.
        wait_for(lambda: "plan: needs-nodes" in admin("check").out)
        told = admin("shape", "--wait", "--timeout=0.5").must(1).out
        assert "4 nodes are needed for 1 shard with 3 replicas; found 3" in told
        assert "plan: needs-nodes" in admin("check").must(1).out
        report = admin("shape", "--replicas=1", "--wait", "--json").must().document
        assert (report["state"], len(report["spares"])) == ("done", 1)
        # The spare only becomes ready on its next tick, which may come after the others are done.
        wait_for(deployment.are_ready)
        told = (
            admin("shape", "--timeout=0.5", "--wait-empty-except", "cache-0", "cache-2").must(1).out
        )
        assert "not safe to remove: cache-1" in told
        with deployment.crashed(deployment.pods()[1].machine):
            admin("shape", "--wait-empty-except", "cache-0", "cache-1").must()
    finally:
        deployment.uninstall()
