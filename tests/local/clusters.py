"""What tests of local clusters share."""

from typing import Final

from clustrio.tools.local.cluster import LocalCluster

#: Short, since nothing but this machine is between the nodes.
NODE_TIMEOUT_MS: Final = 800


def new_cluster(mode: str = "threads", primaries: int = 3, replicas: int = 1) -> LocalCluster:
    """A cluster as most tests want it, not started."""
    if mode == "redis":
        return LocalCluster(
            primaries, replicas, server="redis-server", node_timeout_ms=NODE_TIMEOUT_MS, seed=1
        )
    return LocalCluster(primaries, replicas, mode=mode, node_timeout_ms=NODE_TIMEOUT_MS, seed=1)
