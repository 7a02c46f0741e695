"""The cluster client of redis-py, for workloads that must behave like a typical application."""

from functools import partial
from typing import Any, Final

from redis.cluster import PRIMARY, RedisCluster
from redis.cluster import ClusterNode as Address
from redis.exceptions import RedisClusterException, RedisError

from clustrio.tools.common.wire import Argument, Reply

from .checked import CheckedWorkload, PerThreadStringsModel
from .clients import RequestFailedError

#: Without a pause, the clients would use a whole CPU and slow down the servers.
_PAUSE_BETWEEN_REQUESTS_S: Final = 0.001

#: redis-py's type annotations are too vague about replies to be useful.
Client = Any


class AskFollowingRedisCluster(RedisCluster):
    """A redis-py cluster client that follows ASK redirects to nodes it doesn't know yet.

    WORKAROUND: redis-py builds its slot map from CLUSTER SLOTS, which omits primaries without
    slots. When the first slot migrating to such a node answers ASK, redis-py 8.2 fails with
    `AttributeError: 'NoneType' object has no attribute 'redis_connection'` (with redis-server as
    well). The specification requires clients to follow ASK to the given address.
    """

    def get_node(self, host: Any = None, port: Any = None, node_name: Any = None) -> Any:
        """Return the node, adding it to the node cache if it is unknown."""
        look_up: Any = super().get_node
        found = look_up(host, port, node_name)
        if found is None and node_name:
            host, _, port = node_name.rpartition(":")
        if found is None and host:
            make_address: Any = Address
            found = make_address(host, int(port), PRIMARY)
            self.nodes_manager.nodes_cache[found.name] = found
        return found


def connect(port: int) -> Client:
    """Return a redis-py client for the cluster of the node at this port."""
    make_address: Any = Address
    make_client: Any = AskFollowingRedisCluster
    return make_client(startup_nodes=[make_address("127.0.0.1", port)])


class RedisPyClient:
    """A client for `CheckedWorkload` that leaves redirects and retries to redis-py."""

    def __init__(self, port: int) -> None:
        self._client = connect(port)

    def close(self) -> None:
        self._client.close()

    def execute(self, name: str, key: str, *args: Argument) -> Reply:
        try:
            reply: Reply = self._client.execute_command(name, key, *args)
        except (RedisError, RedisClusterException) as failure:
            raise RequestFailedError(f"{name} {key} failed: {failure!r}") from failure
        # redis-py converts OK to True.
        return b"OK" if reply is True else reply


def redis_py_workload(port: int) -> CheckedWorkload:
    """Return a workload in which two redis-py clients must get only correct replies."""
    return CheckedWorkload(
        PerThreadStringsModel(),
        partial(RedisPyClient, port),
        threads=2,
        pause_s=_PAUSE_BETWEEN_REQUESTS_S,
    )
