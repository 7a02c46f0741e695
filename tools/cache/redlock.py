"""Redlock: a lock held on a majority of several independent servers.

On a single cluster, prefer `cache.lock(..., replicas=1)`, which is simpler and provides fencing
tokens. As with any expiring lock, a process that is frozen for longer than the lease won't detect
that another process has acquired the lock.
"""

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import anyio
from attrs import define, field

from ..common.durations import Duration, duration_to_ms
from .cache import Cache
from .errors import CacheError, LockLostError, LockTimeoutError

#: The timeout per server and the maximum retry delay, as a fraction of the lease.
_TIMEOUT_LEASE_FRACTION: Final = 0.1


@define(eq=False)
class _Attempt:
    """One attempt to acquire the lock on all servers, with a task per server."""

    majority: int
    #: The number of servers that have granted the lock, and the number that haven't failed yet.
    granted_count: int = 0
    non_failed_server_count: int = 0
    released_event: anyio.Event = field(factory=anyio.Event)
    outcome_known_event: anyio.Event = field(factory=anyio.Event)
    critical_section_scope: anyio.CancelScope = field(factory=anyio.CancelScope)

    async def hold_on_one_server(self, cache: Cache, name: str, lease: Duration) -> None:
        """Acquire the lock on one server, and hold it until the attempt is released."""
        is_held = False
        try:
            timeout_s = duration_to_ms(lease) / 1000 * _TIMEOUT_LEASE_FRACTION
            async with cache.lock(name, lease=lease, wait=timeout_s):
                is_held = True
                self.granted_count += 1
                self._check_majority()
                await self.released_event.wait()
        except CacheError:
            # The lock is busy or lost, or the server is down. The others may still form a majority.
            if is_held:
                self.granted_count -= 1
            self.non_failed_server_count -= 1
            self._check_majority()

    def _check_majority(self) -> None:
        if self.granted_count >= self.majority or self.non_failed_server_count < self.majority:
            self.outcome_known_event.set()
        if self.non_failed_server_count < self.majority:
            self.critical_section_scope.cancel()


@asynccontextmanager
async def redlock(
    caches: Sequence[Cache], name: str, *, lease: Duration = "10s", wait: Duration | None = None
) -> AsyncIterator[None]:
    """Hold a lock on a majority of caches: `async with redlock([first, second, third], "job"):`.

    If the majority is lost, the block is cancelled and LockLostError is raised. If the lock
    can't be acquired within `wait`, LockTimeoutError is raised.
    """
    deadline = None if wait is None else anyio.current_time() + duration_to_ms(wait) / 1000
    while True:
        attempt = _Attempt(len(caches) // 2 + 1, non_failed_server_count=len(caches))
        try:
            for cache in caches:
                # Use background tasks, so that a server that is down delays neither the acquisition
                # nor the release.
                cache._cache_state.start_background_task(
                    partial(attempt.hold_on_one_server, cache, name, lease)
                )
            await attempt.outcome_known_event.wait()
            if attempt.granted_count >= attempt.majority:
                with attempt.critical_section_scope:
                    yield
                if attempt.critical_section_scope.cancelled_caught:
                    raise LockLostError(
                        f"the lock {name!r} is no longer held on a majority of servers"
                    )
                return
        finally:
            attempt.released_event.set()
        if deadline is not None and anyio.current_time() >= deadline:
            raise LockTimeoutError(f"timed out waiting for lock {name!r}")
        # Wait a random time, so that processes that split the servers don't collide again.
        await anyio.sleep(random.random() * duration_to_ms(lease) / 1000 * _TIMEOUT_LEASE_FRACTION)
