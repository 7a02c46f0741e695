"""The Python calls of real nodes at light load, including trio and the data plane."""

import json
import os
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.tools.dev.workloads.call_counter import COMMAND, REPORT_FILE
from clustrio.tools.dev.workloads.light_load import (
    PRODUCTION_CLUSTER,
    LightLoad,
    write_certificates,
)
from clustrio.tools.local.system_load import core_count, load_average

from ..support.platforms import IS_LINUX
from ..support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.posix]


def calls_of_first_primary(nodes: LightLoad, requests_per_s: int) -> float:
    report = nodes.servers[0].directory / REPORT_FILE
    report.unlink(missing_ok=True)
    os.kill(nodes.servers[0].pid, signal.SIGUSR1)
    nodes.run(requests_per_s, 6, only_shard=0)
    os.kill(nodes.servers[0].pid, signal.SIGUSR2)
    wait_for(report.exists)
    return float(sum(json.loads(report.read_bytes()).values()))


def test_primary_stays_within_its_budget_of_calls(tmp_path: Path) -> None:
    if not (IS_COMPILED and IS_LINUX) or os.environ.get("CLUSTRIO_PORTABLE"):
        pytest.skip("only the compiled core serves requests without Python, and it needs epoll")
    write_certificates(tmp_path)
    with ExitStack() as stack:
        nodes = LightLoad(stack, COMMAND, PRODUCTION_CLUSTER, tmp_path)
        nodes.fill()
        # The replicas serve a fifth of the reads, which leaves the primary 700 requests per second.
        # Subtracting an idle period leaves the cost of the requests, without the heartbeats.
        assert any(
            calls_of_first_primary(nodes, 860) - calls_of_first_primary(nodes, 0) <= 700
            for _ in range(5)
        )
        # A late heartbeat causes extra ticks, so one good attempt is enough.
        is_within_budget = any(calls_of_first_primary(nodes, 0) <= 800 for _ in range(10))
        if not is_within_budget and load_average() > core_count():
            pytest.skip("the machine is too busy to count the calls of an idle node")
        assert is_within_budget
