"""Shared helpers for the tests of local clusters."""

from typing import Final

from clustrio.tools.local.cluster import LocalCluster

#: The timeout can be short, because all nodes run on this machine.
NODE_TIMEOUT_MS: Final = 800


def new_cluster(mode: str = "threads", primaries: int = 3, replicas: int = 1) -> LocalCluster:
    """Return an unstarted cluster with the settings that most tests use."""
    if mode == "redis":
        return LocalCluster(
            primaries, replicas, server="redis-server", node_timeout_ms=NODE_TIMEOUT_MS, seed=1
        )
    return LocalCluster(primaries, replicas, mode=mode, node_timeout_ms=NODE_TIMEOUT_MS, seed=1)
