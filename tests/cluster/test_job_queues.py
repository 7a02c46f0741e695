"""Job queue libraries without cluster support work through the proxy, and survive a failover."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO

import pytest

from clustrio.tools.local.cluster import LocalCluster, without_relay

from ..support.proxies import proxy_environment, running_proxy
from .job_queues import LIBRARIES

pytestmark = pytest.mark.slow


@contextmanager
def run_job_queues(directory: Path, *args: object) -> Iterator[IO[str]]:
    """Run `job_queues` with these arguments, and yield its output. pytest keeps the log directory
    if the test fails.
    """
    with (directory / f"{args[-1]}.log").open("wb") as errors:
        process = subprocess.Popen(
            [sys.executable, "-m", "clustrio.tests.cluster.job_queues", *map(str, args)],
            env=proxy_environment(),
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            start_new_session=True,
        )
        assert process.stdout is not None
        with process.stdout:
            try:
                yield process.stdout
            finally:
                # Some workers have child processes.
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


@pytest.mark.nightly
def test_job_queue_libraries_survive_failover_behind_one_slot_proxy(tmp_path: Path) -> None:
    with (
        without_relay(LocalCluster(3, 1, node_timeout_ms=2000)) as cluster,
        running_proxy("--one-slot", "jobs", f"127.0.0.1:{cluster.nodes[0].port}") as port,
        ExitStack() as workers,
        run_job_queues(tmp_path, port) as results,
    ):
        for name in LIBRARIES:
            workers.enter_context(run_job_queues(tmp_path, port, name))
        assert results.readline() == "ready\n"
        owner = cluster.primary_of("{jobs}")
        owner.wait_for_replicas()
        owner.kill()
        assert results.readline() == "done\n"
