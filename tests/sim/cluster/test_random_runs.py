"""`clustrio sim cluster`: a few seeds pass, runs are repeatable, and bugs are found."""

import os
import re
import shlex
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from clustrio.tools.dev.sim.cluster.cli import (
    format_outages,
    has_too_many_limits,
    run_job,
    uncovered_event_kinds,
)
from clustrio.tools.dev.sim.cluster.run import Run, RunOutcome
from clustrio.tools.dev.sim.cluster.swarm import ClusterKind, settings_from_seed
from clustrio.tools.dev.sim.cluster.triggers import COVERAGE_REQUIRED_EVENT_NAMES
from clustrio.tools.dev.sim.common.parallel import SimulationJob
from clustrio.tools.dev.sim.common.verdict import Verdict

pytestmark = pytest.mark.slow

TESTING_PAGE = Path(__file__).parents[3] / "docs/pages/how/testing.md"


def run_clustrio(*arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {name: os.environ[name] for name in os.environ if name != "PYTHONHASHSEED"}
    command = [sys.executable, "-m", "clustrio", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True)


@pytest.mark.ci_cases("0")
@pytest.mark.parametrize(
    "first", [0, 8, *(pytest.param(first, marks=pytest.mark.nightly) for first in (2, 4, 6))]
)
def test_sim_cluster_passes_for_sample_of_seeds(first: int, seed: int) -> None:
    # In a new process, the order of sets is fixed, so these seeds always take the same course.
    run = run_clustrio(
        "sim", "cluster", f"--seed={10 * (seed - 1) + first}", "--runs=2", "--jobs=1"
    )
    assert run.returncode == 0, run.stdout + run.stderr
    assert re.search(r"^Of [1-9][\d,]* acknowledged writes", run.stdout, re.MULTILINE)
    assert re.search(r"^ +[1-9][\d,]*  replication link up$", run.stdout, re.MULTILINE)
    assert "Split votes between replicas" in run.stdout


def test_test_cluster_neither_crashes_nor_stays_down(seed: int) -> None:
    run = run_clustrio("sim", "cluster", "--like-redis", f"--seed={seed}", "--runs=2", "--jobs=1")
    assert run.returncode == 0, run.stdout + run.stderr
    assert re.search(r"^Of [1-9][\d,]* faults", run.stdout, re.MULTILINE)


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_sim_cluster_seed_gives_same_trace_in_separate_processes() -> None:
    first, second = (run_clustrio("sim", "cluster", "--trace", "--seed=1").stdout for _ in range(2))
    assert "== no more faults" in first
    assert "\nfingerprint " in first
    assert second == first


@pytest.mark.nightly
def test_documented_sim_cluster_command_detects_its_injected_bug() -> None:
    page = TESTING_PAGE.read_text(encoding="utf-8")
    (command,) = re.findall(r"^\$ clustrio (sim cluster .*--bug .*)$", page, re.MULTILINE)
    run = run_clustrio(*shlex.split(command))
    assert run.returncode == Verdict.UNSAFE
    assert re.search(r"Replay it with: clustrio sim cluster --seed \d+ .* --trace", run.stdout)


@pytest.mark.nightly
def test_cluster_simulation_without_faults_loses_no_writes() -> None:
    outcome = run_job(SimulationJob(1, None, (("faults", ()), ("kind", "classic"), ("bug", None))))
    assert outcome.verdict is Verdict.OK, outcome.summary_line
    assert outcome.write_count > 0
    assert not outcome.loss_counts


@pytest.mark.nightly
def test_forks_leave_their_run_unchanged_and_can_be_replayed_alone() -> None:
    def run(**options: object) -> RunOutcome:
        fixed = {"faults": ("migrate",), "kind": "classic", "bug": None, "episodes": 1}
        return run_job(SimulationJob(1, None, tuple((fixed | options).items())))

    forked = run(forks=2)
    assert forked.fingerprint == run().fingerprint
    assert len({fork.fingerprint for fork in forked.forks.values()}) > 1
    name, last = forked.forks.popitem()
    assert last.fault_counts.total() > 0
    assert run(fork=name).fingerprint == last.fingerprint


def test_run_reads_back_its_untracked_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Run, "write_keys", lambda *_: ["key:0"])  # The key is never stored.
    options = ("faults", ()), ("kind", "classic"), ("bug", None), ("episodes", 1)
    assert "key:0 is missing" in run_job(SimulationJob(1, None, options)).summary_line


def test_missing_events_lists_events_that_no_simulation_run_triggered() -> None:
    first, second, *rest = COVERAGE_REQUIRED_EVENT_NAMES
    outcomes = [RunOutcome(0, event_counts=Counter(names)) for names in ([second], rest)]
    assert uncovered_event_kinds(outcomes) == [first]


@pytest.mark.parametrize(
    ("runs", "limits", "is_too_many"),
    [
        (2, 1, False),
        (2, 2, True),
        (30, 1, False),
        (30, 3, True),
        (1000, 5, False),
        (1000, 6, True),
        (2000, 10, False),
        (2000, 11, True),
    ],
)
def test_series_has_a_budget_for_known_limits(runs: int, limits: int, is_too_many: bool) -> None:
    verdicts = [Verdict.LIMIT] * limits + [Verdict.OK] * (runs - limits)
    assert has_too_many_limits([RunOutcome(0, verdict) for verdict in verdicts]) == is_too_many


@pytest.mark.parametrize("kind", [None, ClusterKind.CLASSIC, ClusterKind.MANAGED])
def test_a_quarter_of_the_seeds_run_the_standard_cluster(kind: ClusterKind | None) -> None:
    settings = [settings_from_seed(seed, (), (), kind) for seed in range(100)]
    for each in settings[3::4]:
        assert each.uses_defaults
        layout = each.layout.node_count, each.layout.alternating_shapes
        assert layout in [(6, [(3, 1)]), (9, [(3, 2)])]
    assert {each.has_fast_failover for each in settings} == {True, False}


def test_a_third_of_the_runs_with_elections_have_two_replicas_in_several_shards() -> None:
    layouts = [settings_from_seed(seed, (), ()).layout for seed in range(1000)]
    replica_counts = []
    for layout in layouts:
        shards, replicas = layout.alternating_shapes[0]
        if layout.kind is not ClusterKind.DURABLE and shards >= 3 and replicas:
            replica_counts.append(list(layout.replica_counts or [replicas] * shards))
    assert 3 * sum(counts.count(2) > 1 for counts in replica_counts) >= len(replica_counts)


def test_summary_has_the_median_and_longest_outage_and_the_split_votes() -> None:
    outcomes = [RunOutcome(1, outages_s=[0.5, 9], split_vote_count=2), RunOutcome(2, outages_s=[1])]
    assert format_outages(outcomes).splitlines()[2:] == [
        "   1.00 s  median",
        "   9.00 s  longest, in seed 1",
        "Split votes between replicas, after any faults: 2",
    ]


def test_most_managed_clusters_start_with_enough_shards_for_an_election() -> None:
    settings = [settings_from_seed(seed, (), (), ClusterKind.MANAGED) for seed in range(200)]
    shapes = [each.layout.alternating_shapes[0] for each in settings]
    assert sum(shards >= 3 and replicas > 0 for shards, replicas in shapes) > 100
