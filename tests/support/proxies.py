"""Helpers that start a proxy, and a Clustrio or Redis cluster behind it."""

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import pytest

from clustrio.tools.local.cluster import LocalCluster, without_relay

PROXY_COMMAND = (sys.executable, "-m", "clustrio.tools", "proxy")
SERVER_KINDS = ("clustrio", pytest.param("redis-server", marks=pytest.mark.redis_server))


def proxy_environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    own = {name: text for name, text in os.environ.items() if name[:5] != "REDIS"}
    return {**own, **(extra or {})}


@contextmanager
def running_proxy(*args: object, **variables: str) -> Iterator[int]:
    """Run a proxy with these arguments, and yield its port."""
    process = subprocess.Popen(
        [*PROXY_COMMAND, "--port", "0", *map(str, args)],
        env=proxy_environment(variables),
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    with process.stdout:
        try:
            assert process.stdout.readline().startswith("Connected to ")
            yield int(process.stdout.readline().partition(",")[0].rpartition(":")[2])
        finally:
            process.terminate()
            assert process.wait(60) == 0


def start_cluster(kind: str, replicas: int, node_timeout_ms: int) -> LocalCluster:
    return without_relay(
        LocalCluster(
            3,
            replicas,
            server=None if kind == "clustrio" else kind,
            node_timeout_ms=node_timeout_ms,
        )
    )
