"""Support for an externally managed cluster: flushed between tests, without fault injection."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redis.asyncio.cluster import RedisCluster as AsyncioRedisCluster
    from redis.cluster import RedisCluster

    from ..local.clients import TrioClient


class ExternalCluster:
    """Adapts an already running cluster for use by the client fixtures."""

    def __init__(self, host: str, port: int) -> None:
        self.host = host
        self.port = port

    @property
    def url(self) -> str:
        return f"redis://{self.host}:{self.port}"

    def reset(self) -> None:
        """Delete all keys."""
        client = self.client()
        try:
            client.flushall(target_nodes="primaries")
        finally:
            client.close()

    def client(self, **options: object) -> RedisCluster:
        from redis.cluster import RedisCluster

        make: Callable[..., RedisCluster] = RedisCluster
        return make(host=self.host, port=self.port, **options)

    def async_client(self, **options: object) -> AsyncioRedisCluster:
        from redis.asyncio.cluster import RedisCluster

        make: Callable[..., RedisCluster] = RedisCluster
        return make(host=self.host, port=self.port, **options)

    def trio_client(self, timeout_s: float = 30.0) -> TrioClient:
        from ..local.clients import TrioClient

        return TrioClient([self.port], timeout_s, host=self.host)
