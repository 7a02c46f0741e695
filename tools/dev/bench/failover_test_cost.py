"""Measures the cost of one failover test, on Clustrio and on Redis behind the same fixtures."""

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from clustrio.tools.local.cluster import PROCESSES_MODE, THREADS_MODE

from .embedded import run_python
from .measure import sample_alternately
from .results import Sample, SectionResults
from .section import Publication, Table
from .servers import REDIS

FAILOVER_TEST_CASE: Final = "one failover test"
#: Records the duration of each test's setup, call and teardown, in that order.
_CONFTEST_SOURCE: Final = """
import json

durations_s = []

def pytest_runtest_logreport(report):
    durations_s.append(report.duration)

def pytest_sessionfinish(session):
    (session.config.rootpath / "seconds").write_text(json.dumps(durations_s))
"""
#: The second test needs a cluster that has been reset after the first one's failover.
_TEST_SOURCE: Final = """
import pytest

@pytest.mark.parametrize("n", range(2))
def test_failover(redis_cluster, redis_cluster_proc, n):
    redis_cluster.set("key", "value")
    primary = redis_cluster_proc.primary_of("key")
    primary.wait_for_replicas()
    redis_cluster_proc.wait_for_failover(primary.kill())
    assert redis_cluster.get("key") == b"value"
"""
_METRIC_LABELS: Final = {
    "start_s": "Starting the cluster, once per session",
    "test_s": "The test itself",
    "reset_s": "Resetting the cluster for the next test",
    "total_s": "Each further test, including the reset",
}


def _measure(option: str) -> Mapping[str, float]:
    with TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "conftest.py").write_text(_CONFTEST_SOURCE)
        (directory / "test_suite.py").write_text(_TEST_SOURCE)
        pytest = ("-m", "pytest", "-q", "-p", "clustrio.tools.pytest_cluster.plugin")
        # This is the default, which would otherwise increase with the machine's load.
        run_python(directory, *pytest, "--redis-cluster-node-timeout=1000", option)
        durations_s = json.loads((directory / "seconds").read_text())
    start_s, _, teardown_s, setup_s, test_s, _ = durations_s
    reset_s = teardown_s + setup_s
    return {"start_s": start_s, "test_s": test_s, "reset_s": reset_s, "total_s": reset_s + test_s}


def sample_failover_tests(redis_command: Sequence[str] | None, rounds: int) -> list[Sample]:
    """Measure both of Clustrio's modes, and Redis, in turn."""
    options = {mode: f"--redis-cluster-mode={mode}" for mode in (THREADS_MODE, PROCESSES_MODE)}
    if redis_command:
        (program,) = redis_command
        options[REDIS] = f"--redis-cluster-exec={program}"
    return sample_alternately(options, _measure, rounds)


def publish_failover_test_cost(results: SectionResults) -> Iterator[Publication]:
    """Compare the servers in the guide to the fixtures."""
    labels = {
        THREADS_MODE: "Clustrio",
        PROCESSES_MODE: "Clustrio as processes",
        REDIS: results.label(REDIS),
    }
    rows = [["Step", *labels.values()]]
    for metric, label in _METRIC_LABELS.items():
        medians = (results.median(FAILOVER_TEST_CASE, server, metric) for server in labels)
        rows.append([label, *(f"{median:.1f} s" for median in medians)])
    yield Table("failover-test", rows, "docs/pages/testing/pytest.md")
