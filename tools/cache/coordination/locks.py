"""A distributed lock with a cancel scope and a fencing token.

The protected block is cancelled as soon as the lock is lost, and always before its lease can have
expired. A frozen process can't react in time, so each holder also receives an increasing fencing
token. The protected resource can reject tokens lower than the highest it has seen.
"""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final, NoReturn

import anyio
from attrs import define, field

from ....node.cluster_client.channel import Command, Reply
from ..connections.link_pool import SUBSCRIBE_LINK_NAME
from ..errors import LOG, CacheError, LockLostError, LockTimeoutError, ServerError, UnavailableError
from ..storage.cache_state import CacheState
from ..storage.leases import run_if_unchanged_command
from ..storage.store import new_token, wait_for_change

#: A fencing token is the time in microseconds, or the previous token plus one if the clock went
#: backward. A plain counter could repeat a value after a failover that lost the last increment.
_LOCK_SCRIPT_PRELUDE: Final = """
local function now()
  local time = redis.call('TIME')
  return time[1] * 1000000 + time[2]
end
local holder, last = unpack(redis.call('MGET', KEYS[1], KEYS[2]))
local function give(token)
  local fence = string.format('%.0f', math.max(now(), (tonumber(last) or 0) + 1))
  redis.call('SET', KEYS[2], fence, 'PX', 86400000)
  redis.call('SET', KEYS[1], token, 'PX', string.match(token, '%d+$'))
  return fence
end
"""
#: Returns a fencing token if the lock is acquired. Otherwise, adds the caller to the queue and
#: returns the remaining time of the current lease and the server's time. Safe to retry.
ACQUIRE_SCRIPT: Final = (
    _LOCK_SCRIPT_PRELUDE
    + """
if not holder then
  redis.call('LREM', KEYS[3], 1, ARGV[1])
  return give(ARGV[1])
end
if holder == ARGV[1] then
  redis.call('PEXPIRE', KEYS[1], string.match(holder, '%d+$'))
  return last
end
if not redis.call('LPOS', KEYS[3], ARGV[1]) then redis.call('RPUSH', KEYS[3], ARGV[1]) end
redis.call('PEXPIRE', KEYS[3], 86400000)
return {redis.call('PTTL', KEYS[1]), string.format('%.0f', now())}
"""
)
#: Hands the lock to the first waiter that is subscribed on this node, and notifies it. Skipped
#: waiters are either gone or still connected to the lock's previous node, in which case they retry.
RELEASE_SCRIPT: Final = (
    _LOCK_SCRIPT_PRELUDE
    + """
if holder ~= ARGV[1] then
  return redis.call('LREM', KEYS[3], 1, ARGV[1])
end
while true do
  local token = redis.call('LPOP', KEYS[3])
  if not token then return redis.call('DEL', KEYS[1]) end
  local channel = string.match(token, '^lock:%x+')
  if redis.call('PUBSUB', 'NUMSUB', channel)[2] > 0 then
    return redis.call('PUBLISH', channel, token .. ' ' .. give(token))
  end
  redis.call('PUBLISH', channel, token)
end
"""
)
#: The maximum time between attempts, in case the lock was deleted rather than released.
_MAX_RETRY_INTERVAL_MS: Final = 10_000
#: The initial delay before retrying a release while the server is unavailable.
_RELEASE_RETRY_MS: Final = 100
#: The number of renewals per lease period.
_RENEWALS_PER_LEASE: Final = 3
#: The block is cancelled this fraction of the lease early, so that it exits before another starts.
_LEASE_SAFETY_MARGIN_FRACTION: Final = 0.1


@define(eq=False)
class _LockLease:
    """One client's claim on a lock, either held or queued."""

    cache_state: CacheState
    #: The keys of the lock, its last fencing token, and its queue.
    keys: tuple[bytes, bytes, bytes]
    duration_ms: int
    token: bytes = field(init=False)
    #: The scope of the protected block. Its deadline precedes the lease's, and renewals extend it.
    critical_section_scope: anyio.CancelScope = field(factory=anyio.CancelScope)
    renewal_scope: anyio.CancelScope = field(factory=anyio.CancelScope)
    #: True from when the lock is acquired until the release starts.
    is_held: bool = False

    def __attrs_post_init__(self) -> None:
        channel = self.cache_state.store.key_watches.pubsub_channel
        self.token = b"%b:%b:%d" % (channel, new_token().hex().encode(), self.duration_ms)

    def set_critical_section_deadline(self, granted_at: float) -> float:
        """Set the deadline of the block, and return it."""
        deadline = granted_at + self.duration_ms / 1000 * (1 - _LEASE_SAFETY_MARGIN_FRACTION)
        self.critical_section_scope.deadline = deadline
        return deadline

    async def acquire(self, replicas: int, timeout_s: float) -> int:
        """Wait for the lock and return the fencing token. Raise LockTimeoutError on timeout."""
        deadline = anyio.current_time() + timeout_s
        while True:
            watch = self.cache_state.store.key_watches.watch_key(self.token)
            requested_at = anyio.current_time()
            reply = await self._run_script(ACQUIRE_SCRIPT, replicas)
            match reply:
                case bytes(fence) if fence.isdigit():
                    self.set_critical_section_deadline(requested_at)
                    return int(fence)
                case [int(lease_remaining_ms), bytes(time)] if time.isdigit():
                    pause_ms = (
                        _MAX_RETRY_INTERVAL_MS
                        if lease_remaining_ms < 0
                        else min(lease_remaining_ms, _MAX_RETRY_INTERVAL_MS)
                    )
                    timeout_remaining_ms = max(0, 1000 * (deadline - requested_at))
                    await wait_for_change(watch, min(pause_ms, timeout_remaining_ms))
                    if watch.is_unchanged and anyio.current_time() >= deadline:
                        raise LockTimeoutError
                case _:
                    raise ServerError(f"unexpected reply to a lock request: {reply!r}")
            if watch.change_message.isdigit() and not replicas:
                # The message may have been delayed, but its token shows when the lease started.
                waited_s = (int(watch.change_message) - int(time)) / 1e6
                now = anyio.current_time()
                if waited_s > 0 and now < self.set_critical_section_deadline(
                    min(requested_at + waited_s, now)
                ):
                    return int(watch.change_message)

    async def renew(self) -> None:
        """Renew the lease periodically while the lock is held."""
        key = self.keys[0]
        command = run_if_unchanged_command(key, self.token, "PEXPIRE", self.duration_ms)
        with self.renewal_scope:
            while not self.critical_section_scope.cancel_called:
                await anyio.sleep(self.duration_ms / 1000 / _RENEWALS_PER_LEASE)
                await self.cache_state.store.failed_shards(key).wait_for_recovery(key)
                if not self.is_held:
                    continue
                requested_at = anyio.current_time()
                try:
                    if (
                        await self.cache_state.store.call(key, command, use=SUBSCRIBE_LINK_NAME)
                        == 1
                    ):
                        self.set_critical_section_deadline(requested_at)
                    elif self.is_held:
                        self.critical_section_scope.cancel()
                except CacheError as failure:
                    LOG.warning("failed to renew %s: %s", key.decode(), failure)

    async def release(self) -> None:
        """Release the lock or leave the queue. Retry in the background if the server is down."""
        self.is_held = False
        try:
            if not await self._try_release():
                self.cache_state.start_background_task(self.retry_release)
        finally:
            # Do this last, to avoid delaying the release that other clients are waiting for.
            self.renewal_scope.cancel()

    async def retry_release(self) -> None:
        """Retry the release until the server responds. It may grant the lock in the meantime."""
        key = self.keys[0]
        pause_ms = _RELEASE_RETRY_MS
        watch = self.cache_state.store.key_watches.watch_key(self.token)
        while True:
            await wait_for_change(watch, pause_ms)
            await self.cache_state.store.failed_shards(key).wait_for_recovery(key)
            watch = self.cache_state.store.key_watches.watch_key(self.token)
            if await self._try_release():
                return
            pause_ms *= 2

    async def _try_release(self) -> bool:
        """Try to release the lock. Return False if the attempt should be retried."""
        name = self.keys[0].decode()
        try:
            await self._run_script(RELEASE_SCRIPT)
        except UnavailableError as failure:
            LOG.warning("failed to release %s, will retry: %s", name, failure)
            return False
        except CacheError as failure:
            LOG.warning("failed to release %s, so it will expire with its lease: %s", name, failure)
        return True

    async def _run_script(self, script: str, replicas: int = 0) -> Reply:
        """Run a script shielded from cancellation, which could otherwise orphan the lock."""
        key = self.keys[0]
        command: Command = ["EVAL", script, len(self.keys), *self.keys, self.token]
        return await self.cache_state.store.call(
            key, command, replicas=replicas, use=SUBSCRIBE_LINK_NAME, shield=True
        )


def lock_keys(name: str, prefix: str = "") -> tuple[bytes, bytes, bytes]:
    """Return the keys of the lock, its last fencing token and its queue, all in one slot."""
    if "{" in name or "}" in name or not name:
        raise ValueError(f"invalid lock name {name!r}: use a non-empty string without braces")
    lock, fence, queue = (
        f"{prefix}{kind}:{{{name}}}".encode() for kind in ("lock", "fence", "queue")
    )
    return lock, fence, queue


@define
class AsyncOnlyLock:
    """A lock that rejects a plain `with` statement with a helpful error."""

    _lock: AbstractAsyncContextManager[int]

    async def __aenter__(self) -> int:
        return await self._lock.__aenter__()

    async def __aexit__(self, *exc_info: Any) -> bool | None:
        return await self._lock.__aexit__(*exc_info)

    def __enter__(self, *exc_info: object) -> NoReturn:
        raise TypeError(
            "this lock needs `async with`: in synchronous code, use cache.blocking.lock()"
        )

    __exit__ = __enter__


@asynccontextmanager
async def hold_lock(
    open_cache: CacheState, name: str, lease_ms: int, timeout_ms: int | None, replicas: int = 0
) -> AsyncIterator[int]:
    """Hold a lock; see `Cache.lock`."""
    lease = _LockLease(open_cache, lock_keys(name, open_cache.options.prefix), lease_ms)
    timeout_s = math.inf if timeout_ms is None else timeout_ms / 1000
    # A request that is never sent must not leave a release to retry.
    await open_cache.store.failed_shards(lease.keys[0]).raise_if_failed(lease.keys[0])
    # Start the renewal task now, so that there is no setup delay once the lock is granted.
    open_cache.start_background_task(lease.renew)
    try:
        fence = await lease.acquire(replicas, timeout_s)
    except LockTimeoutError:
        await lease.release()
        raise LockTimeoutError(f"could not acquire lock {name!r} in {timeout_s:g} s") from None
    except UnavailableError:
        lease.renewal_scope.cancel()
        # Release in the background, to avoid waiting again for an unresponsive server.
        open_cache.start_background_task(lease.retry_release)
        raise
    except BaseException:
        await lease.release()
        raise
    try:
        with lease.critical_section_scope:
            lease.is_held = True
            yield fence
    finally:
        await lease.release()
    if lease.critical_section_scope.cancel_called:
        raise LockLostError(f"the lock {name!r} was lost: another client may now hold it")


async def run_once_per_interval(
    open_cache: CacheState, name: str, interval_ms: int, work: Callable[[], Awaitable[None]]
) -> None:
    """Run `work` once per interval, in whichever process claims the interval first."""
    key = open_cache.options.key(f"turn:{name}")
    turn: Command = ["SET", key, "", "NX", "PX", max(1, interval_ms * 9 // 10)]
    while True:
        await anyio.sleep(interval_ms / 1000)
        try:
            if await open_cache.store.call(key, turn) is not None:
                await work()
        except Exception as failure:
            LOG.warning("%s failed, will retry: %r", name, failure)
