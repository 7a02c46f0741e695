"""Point out that a test cluster's node timeout is much shorter than that of Redis.

A client's retries can outlast a failover in a test, and still give up in production.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Final

import pytest

from .settings import get_setting

if TYPE_CHECKING:
    from ..local.cluster import LocalCluster

_REDIS_NODE_TIMEOUT_MS: Final = 15_000
#: The timeouts travel with a test's report, because only the pytest-xdist controller prints.
_REPORT_ATTRIBUTE: Final = "clustrio_node_timeouts_ms"


def add_to_report(report: pytest.TestReport, cluster: LocalCluster) -> None:
    """Record the node timeout of a cluster that a test has used."""
    vars(report).setdefault(_REPORT_ATTRIBUTE, []).append(cluster.node_timeout_ms)


def describe_node_timeouts(config: pytest.Config, timeouts_ms: Collection[int]) -> list[str]:
    """Return the lines that compare the node timeouts with Redis' default."""
    extremes_ms = sorted({min(timeouts_ms), max(timeouts_ms)})
    seconds = " to ".join(f"{each / 1000:g}" for each in extremes_ms)
    lines = [
        f"clustrio: the cluster's node timeout is {seconds} s, "
        f"and Redis' default is {_REDIS_NODE_TIMEOUT_MS // 1000} s."
    ]
    if min(timeouts_ms) < _REDIS_NODE_TIMEOUT_MS and not get_setting(config, "node_timeout"):
        option = f"--redis-cluster-node-timeout {_REDIS_NODE_TIMEOUT_MS}"
        lines.append(f"  To test outages of that length, pass {option}.")
    return lines


class NodeTimeoutSummary:
    """The hooks that list the node timeouts of the clusters that tests have used."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._timeouts_ms: set[int] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._timeouts_ms.update(getattr(report, _REPORT_ATTRIBUTE, ()))

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._timeouts_ms:
            for line in describe_node_timeouts(self._config, self._timeouts_ms):
                terminalreporter.write_line(line)
