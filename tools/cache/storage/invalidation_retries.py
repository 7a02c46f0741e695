"""Delivers a cache's pending invalidations through the connections of one event loop."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import anyio

from ....slots.address import Address
from ..connections.event_loops import TaskSpawner
from ..connections.servers import ServerConnections
from ..errors import LOG, CacheError, ConnectionRejectedError, UnavailableError
from .pending_invalidations import PendingInvalidations

_RETRY_INTERVAL_S: Final = 0.5
#: After these errors, an invalidation hasn't reached the server, and is retried.
UNDELIVERED_ERRORS: Final = (UnavailableError, ConnectionRejectedError)
#: The primary of a cluster's shard, or a server that has no slot map.
_Shard = Address | ServerConnections


class InvalidationRetries:
    """A background task for each shard with pending invalidations, so that none delays another."""

    def __init__(
        self,
        tasks: TaskSpawner,
        pending: PendingInvalidations,
        servers_for_key: Callable[[bytes], ServerConnections],
    ) -> None:
        self._tasks = tasks
        self._pending = pending
        self._servers_for_key = servers_for_key
        self._keys_by_shard: dict[_Shard, set[bytes]] = {}
        self._is_closed = False

    def close(self) -> None:
        """Start no more tasks. The invalidations stay pending, for another event loop."""
        self._is_closed = True

    def retry_later(self, key: bytes) -> None:
        """Retry a key's pending invalidation in the background, until it's delivered."""
        servers = self._servers_for_key(key)
        shard = servers.failed_shards.shard_of(key) or servers
        if shard not in self._keys_by_shard and not self._is_closed:
            self._tasks.start_soon(self._retry_keys_of, shard)
        self._keys_by_shard.setdefault(shard, set()).add(key)

    async def flush(self, timeout_s: float) -> None:
        """Try once more to deliver the pending invalidations."""
        with anyio.move_on_after(timeout_s):
            for key in list(self._pending.commands):
                if not self._servers_for_key(key).failed_shards.has_failed(key):
                    # The caller warns of those that remain.
                    with suppress(CacheError):
                        await self.deliver(key)

    async def deliver(self, key: bytes) -> None:
        """Deliver any pending invalidation for a key. This must happen before the key is read."""
        if (command := self._pending.commands.get(key)) is not None:
            await self._servers_for_key(key).call(key, command)
            self._pending.remove(key, command)

    async def _retry_keys_of(self, shard: _Shard) -> None:
        await anyio.sleep(_RETRY_INTERVAL_S)
        while keys := self._keys_by_shard[shard]:
            key = keys.pop()
            await self._servers_for_key(key).failed_shards.wait_for_recovery(key)
            if (command := self._pending.commands.get(key)) is None:
                continue
            try:
                await self.deliver(key)
            except UNDELIVERED_ERRORS:
                keys.add(key)
                await anyio.sleep(_RETRY_INTERVAL_S)
            except CacheError as failure:
                if self._is_closed:
                    # The error only reports that, and the invalidation is still due.
                    return
                LOG.warning(
                    "failed to invalidate %s, so it may be stale: %s", key.decode(), failure
                )
                self._pending.remove(key, command)
        del self._keys_by_shard[shard]
