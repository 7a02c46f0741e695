"""The default directives and the log of a simulated node."""

from collections.abc import Mapping
from typing import Any, Final

from clustrio.node.runtime.system.log import RedisLog

from .system.world import CurrentProcess, Host

DNS_NAME: Final = "cache.internal"
#: The directives of every node, unless a test overrides them. None removes a directive.
DEFAULT_DIRECTIVES: Final[Mapping[str, object]] = {
    "cluster_join": DNS_NAME,
    "cluster_secret": "7c1e9f4ab2d8406395fe0c7b1a3d58e6",
    "protected_mode": "no",
    "appendonly": "yes",
    "save": '""',
}
#: The changes to `DEFAULT_DIRECTIVES` for a classic cluster, which an operator creates and manages.
CLASSIC_CLUSTER_DIRECTIVES: Final[dict[str, Any]] = {
    "cluster_enabled": "yes",
    **dict.fromkeys(("cluster_join", "cluster_secret", "cluster_shards", "cluster_replicas")),
}
#: The directives that `LocalCluster` adds with `like_redis`, whose nodes also have no safeguards.
LIKE_REDIS_DIRECTIVES: Final[dict[str, Any]] = {
    "cluster_fast_failover": "no",
    "cluster_refuse_stale_primary": "no",
}


class MergedLog(RedisLog):
    """Writes to the merged log of the cluster."""

    def __init__(self, node: Host, level: str) -> None:
        super().__init__("", level)
        self._node = node

    def write_raw(self, text: str) -> None:
        process = CurrentProcess.process
        if process.is_alive and "is using the pure-Python core" not in text:
            # Drop the process ID, role and timestamp.
            line = text.split(" ", 5)[-1].rstrip() if text[:1].isdigit() else text
            line = line.encode("utf-8", "replace").decode()
            self._node.world.log_line(self._node.name, line, process.local_time_s)
