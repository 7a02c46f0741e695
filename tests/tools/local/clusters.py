"""Shared helpers for the tests of local clusters."""

from typing import Final

import pytest

from clustrio.tools.local.cluster import LocalCluster, with_internal_options
from clustrio.tools.local.internal_options import InternalOptions

#: The timeout can be short, because all nodes run on this machine.
NODE_TIMEOUT_MS: Final = 800
CLUSTER_KINDS: Final = [
    "threads",
    "processes",
    pytest.param("redis", marks=pytest.mark.redis_server),
]


def new_cluster(
    mode: str = "threads",
    primaries: int = 3,
    replicas: int = 1,
    *,
    node_timeout_ms: int = NODE_TIMEOUT_MS,
) -> LocalCluster:
    """Return an unstarted cluster with the settings that most tests use."""
    # Unlike an explicit timeout, a default is increased if the machine is too busy for it.
    internal = InternalOptions(default_node_timeout_ms=node_timeout_ms)
    if mode == "redis":
        return with_internal_options(
            LocalCluster(primaries, replicas, server="redis-server", seed=1), internal
        )
    return with_internal_options(LocalCluster(primaries, replicas, mode=mode, seed=1), internal)
