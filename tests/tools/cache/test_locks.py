"""Tests for locks: mutual exclusion, waking waiters, and cancelling a holder that has lost its
lock.
"""

import random
import re
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

from clustrio import Cache
from clustrio.node.cluster_client.channel import Command, Reply
from clustrio.tools.cache.coordination import locks
from clustrio.tools.cache.coordination.locks import ACQUIRE_SCRIPT, lock_keys
from clustrio.tools.cache.errors import (
    CacheError,
    LockLostError,
    LockTimeoutError,
    NotReplicatedError,
    UnavailableError,
)
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import Node

from ...support.memory_node import MemoryNode
from .fake_wire import FakeWire
from .polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci_cases("cluster*", "redis*")]


async def acquire_and_release(cache: Cache, name: str, **options: Any) -> None:
    """Acquire a lock and release it immediately."""
    async with cache.lock(name, **options):
        pass


def is_replica(node: Node) -> bool:
    return node.info("replication")["role"] == "slave"


async def wait_for_lock_waiters(cache: Cache, name: str, count: int) -> None:
    """Wait until `count` callers are waiting for a lock."""
    queue = lock_keys(name)[2]
    while await cache._cache_state.store.call(queue, ["LLEN", queue]) != count:
        await trio.lowlevel.checkpoint()


async def test_lock_is_exclusive_and_fencing_tokens_increase(url: str) -> None:
    fences: list[int] = []
    holders = 0
    async with Cache(url, timeout="1m") as first, Cache(url, timeout="1m") as second:

        async def work(cache: Cache) -> None:
            nonlocal holders
            async with cache.lock("job", lease="1m") as fence:
                holders += 1
                assert holders == 1
                fences.append(fence)
                await trio.lowlevel.checkpoint()
                holders -= 1

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for number in range(20):
                    nursery.start_soon(work, (first, second)[number % 2])
    assert len(fences) == 20
    assert fences == sorted(set(fences))


async def test_lock_waiters_do_not_poll_server(cache: Cache, other: Cache) -> None:
    store = cache._cache_state.store
    calls = 0
    call = store.call

    async def counted(key: bytes, *commands: Command, **options: Any) -> Reply:
        nonlocal calls
        calls += ACQUIRE_SCRIPT in commands[0]
        return await call(key, *commands, **options)

    store.call = counted  # type: ignore[method-assign]

    async with trio.open_nursery() as nursery, other.lock("quiet", lease="1m"):
        for _ in range(5):
            nursery.start_soon(acquire_and_release, cache, "quiet")
        with pytest.raises(LockTimeoutError):
            await cache.lock("quiet", wait="300ms").__aenter__()
        assert calls == 6


async def test_lock_waiters_acquire_in_fifo_order(url: str) -> None:
    order: list[int] = []
    async with Cache(url, timeout="1m") as first, Cache(url, timeout="1m") as second:
        notify_changed = second._cache_state.store.key_watches.notify_changed

        async def wait(number: int) -> None:
            async with (first, second)[number % 2].lock("turns", lease="1h"):
                order.append(number)

        async with trio.open_nursery() as nursery:
            async with first.lock("turns", lease="1h"):
                for number in range(10):
                    nursery.start_soon(wait, number)
                    await wait_for_lock_waiters(first, "turns", number + 1)
                # One caller times out, and others get a spurious wakeup.
                with pytest.raises(LockTimeoutError):
                    await first.lock("turns", wait=0).__aenter__()
                notify_changed(None)
            with trio.fail_after(60):
                await acquire_and_release(second, "turns")
    assert order == list(range(10))


async def test_cancelled_waiter_passes_lock_to_next_waiter(url: str, seed: int) -> None:
    rng = random.Random(seed)
    async with Cache(url, timeout="1m") as first, Cache(url, timeout="1m") as second:

        async def wait(cache: Cache, scope: trio.CancelScope) -> None:
            with scope:
                async with cache.lock("given up", lease="1h"):
                    await trio.lowlevel.checkpoint()

        with trio.fail_after(60):
            for _ in range(50):
                async with trio.open_nursery() as nursery:
                    scopes = [trio.CancelScope() for _ in range(4)]
                    async with first.lock("given up", lease="1h"):
                        for scope in scopes:
                            nursery.start_soon(wait, second, scope)
                        await wait_for_lock_waiters(first, "given up", len(scopes))
                    for scope in scopes:
                        for _ in range(rng.randrange(10)):
                            await trio.lowlevel.checkpoint()
                        scope.cancel()


async def test_lock_is_not_granted_to_disconnected_waiter(url: str) -> None:
    async def wait(cache: Cache) -> None:
        # A request that is in progress when the cache is closed fails instead of being cancelled.
        with suppress(CacheError):
            await cache.lock("inherited", lease="1h").__aenter__()

    async with Cache(url, timeout="1m") as holder, Cache(url, timeout="1m") as other:
        call = holder._cache_state.store.call
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery, holder.lock("inherited", lease="1h"):
                with trio.CancelScope(shield=True):
                    async with Cache(url, timeout="1m") as dying:
                        nursery.start_soon(wait, dying)
                        await wait_for_lock_waiters(holder, "inherited", 1)
                        # As if its process had been killed.
                        dying._cache_state.store.close()
                        nursery.cancel_scope.cancel()
                        channel = dying._cache_state.store.key_watches.pubsub_channel
                    lock = lock_keys("inherited")[0]
                    while await call(lock, ["PUBSUB", "NUMSUB", channel]) != [channel, 0]:
                        await trio.lowlevel.checkpoint()
            await acquire_and_release(other, "inherited")


async def test_closing_cache_releases_locks_held_by_background_tasks(url: str) -> None:
    async with Cache(url, timeout="1m") as other:
        async with Cache(url, timeout="1m") as cache:
            is_held = trio.Event()

            async def hold() -> None:
                async with cache.lock("background", lease="1h"):
                    is_held.set()
                    await trio.sleep_forever()

            cache._cache_state.start_background_task(hold)
            await is_held.wait()
        await acquire_and_release(other, "background", wait="1m")


async def test_lock_is_released_when_holder_and_cache_are_cancelled(url: str) -> None:
    async with Cache(url, timeout="1m") as other:
        with trio.CancelScope() as scope:
            async with Cache(url, timeout="1m") as cache, cache.lock("cancelled", lease="1h"):
                scope.cancel()
                await trio.sleep_forever()
        await acquire_and_release(other, "cancelled", wait="1m")


async def test_losing_lock_cancels_block_with_lock_lost_error(cache: Cache) -> None:
    async def hold() -> None:
        async with cache.lock("lost", lease="300ms"):
            key = lock_keys("lost")[0]
            await cache._cache_state.store.write_and_invalidate_local(key, ["DEL", key])
            await trio.sleep_forever()

    with pytest.raises(LockLostError, match="'lost'"):
        await hold()


async def test_lock_wait_times_out_and_exception_in_block_releases_lock(cache: Cache) -> None:
    async with cache.lock("busy", lease="1m"):
        with pytest.raises(LockTimeoutError, match="could not acquire"):
            async with cache.lock("busy", wait="50ms"):
                raise AssertionError("two holders")
    # An exception in the block releases the lock and propagates unchanged.
    with pytest.raises(ZeroDivisionError):
        async with cache.lock("busy", wait="1m"):
            _ = 1 // 0
    await acquire_and_release(cache, "busy", wait="1m")


class SilentAfterGrantWire(FakeWire):
    """A connection to a server that grants a lock and then stops responding."""

    def send(self, data: bytes) -> None:
        if b"HELLO" in data:
            self.queue_reply(b"+OK\r\n+OK\r\n>3\r\n+subscribe\r\n+channel\r\n:1\r\n")
        elif b"fence:" in data:
            self.queue_reply(b"$1\r\n7\r\n")


class DelayedGrantWire(SilentAfterGrantWire):
    """A connection on which the message that grants a lock arrives one second late."""

    is_lock_held = True

    def send(self, data: bytes) -> None:
        found = re.search(rb"lock:\w+:\w+:\d+", data)
        if found is not None and self.is_lock_held:
            self.is_lock_held = False
            # The numbers are microseconds.
            self.queue_reply(b"*2\r\n:60000\r\n$7\r\n1000000\r\n")
            text = found[0] + b" 1500000"
            push = b">3\r\n+message\r\n+channel\r\n$%d\r\n%b\r\n" % (len(text), text)
            self.queue_reply(push, after_s=1.5)
        elif b"HELLO" in data or found is not None:
            super().send(data)
        else:
            self.queue_reply(b"+OK\r\n")


@pytest.mark.parametrize(("lease_s", "fence"), [(0.5, 7), (10, 1_500_000)])
async def test_lock_lease_counts_from_grant_time_not_from_notification(
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: trio.testing.MockClock,
    lease_s: float,
    fence: int,
) -> None:
    DelayedGrantWire.install(monkeypatch)
    async with Cache("redis://slow") as cache:
        requested_at = trio.current_time()
        lock = cache.lock("job", lease=lease_s)
        assert await lock.__aenter__() == fence
        if fence > 7:
            assert trio.current_effective_deadline() < requested_at + 0.5 + lease_s
        await lock.__aexit__(None, None, None)


@pytest.mark.parametrize("timeout_s", [1, 4, 60])
async def test_lock_holder_is_cancelled_before_unrenewed_lease_expires(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock, timeout_s: float
) -> None:
    SilentAfterGrantWire.install(monkeypatch)
    async with Cache("redis://dying", timeout=timeout_s) as cache:

        async def hold() -> None:
            requested_at = trio.current_time()
            async with cache.lock("job", lease="10s") as fence:
                assert fence == 7
                try:
                    await trio.sleep_forever()
                finally:
                    assert trio.current_time() - requested_at < 10

        with trio.fail_after(1000), pytest.raises(LockLostError):
            await hold()


@pytest.mark.parametrize("is_connection_lost", [False, True])
async def test_lock_granted_after_request_timeout_is_released(is_connection_lost: bool) -> None:
    # After four seconds, the cache closes the connection while the request is still pending.
    timeout = "4s" if is_connection_lost else "1s"
    with LocalCluster(1, 0, seed=1) as cluster:
        async with (
            Cache(cluster.url, timeout=timeout) as impatient_cache,
            Cache(cluster.url) as other,
        ):
            await acquire_and_release(impatient_cache, "late", wait="1m")
            cluster.nodes[0].pause()
            with pytest.raises(UnavailableError):
                await impatient_cache.lock("late", lease="1h").__aenter__()
            cluster.nodes[0].resume()
            await acquire_and_release(other, "late", wait="1m")


async def test_lock_waiter_is_notified_of_release_after_failover(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(locks, "_MAX_RETRY_INTERVAL_MS", 3_600_000)
    with LocalCluster(1, 1, seed=1) as cluster:
        _, replica = cluster.nodes
        async with Cache(cluster.url) as holder, Cache(cluster.url) as other:
            with trio.fail_after(60):
                async with trio.open_nursery() as nursery, holder.lock("moved", lease="1h"):
                    nursery.start_soon(partial(acquire_and_release, other, "moved", lease="1h"))
                    await wait_for_lock_waiters(holder, "moved", 1)
                    await trio.to_thread.run_sync(replica.call, "CLUSTER", "FAILOVER")
                    await wait_until(lambda: replica.info("replication")["role"] == "master")


async def test_lock_release_during_outage_is_retried_when_server_returns() -> None:
    with LocalCluster(1, 0, seed=1) as cluster:
        async with Cache(cluster.url) as holder, Cache(cluster.url) as other:
            async with holder.lock("back", lease="1h", wait="1m"):
                connection = holder._cache_state.store.key_watches.watch_key(b"any")
                cluster.nodes[0].pause()
                await wait_until(lambda: not connection.is_unchanged)
            cluster.nodes[0].resume()
            await acquire_and_release(other, "back", wait="1m")


def test_fencing_tokens_increase_across_simulated_failovers(seed: int) -> None:
    rng = random.Random(seed)
    node = MemoryNode()
    keys = lock_keys("job")
    last = 0
    for holder in range(1_000):
        found = int(node.call("EVAL", ACQUIRE_SCRIPT, 3, *keys, f"lock:{holder}:60000"))
        # The previous holder may still be running, but the protected resource can now reject its
        # lower token.
        assert found > last
        last = found
        # The next primary may not have received the lock, and its clock may be behind.
        is_lost = rng.random() < 0.5
        node.advance(rng.randrange(1_000, 3_000) - rng.randrange(500))
        node.call("DEL", *keys[: 2 if is_lost else 1])


@pytest.mark.nightly
async def test_later_holder_has_higher_fencing_token_if_failover_loses_lock() -> None:
    with LocalCluster(1, 1) as cluster:
        primary, replica = cluster.nodes
        tokens = []
        for _ in range(3):
            # Keep the first acquisition from being replicated, so that the lock gets two holders.
            cluster.partition(primary, replica)
            async with Cache(primary.url, timeout="1m") as cache, cache.lock("job") as first:
                replica.call("CLUSTER", "FAILOVER", "TAKEOVER")
                async with Cache(replica.url, timeout="1m") as other, other.lock("job") as second:
                    tokens += [first, second]
            cluster.heal()
            await wait_until(partial(is_replica, primary))
            primary, replica = replica, primary
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("name", ["", "a{b}"])
def test_lock_name_must_be_nonempty_and_without_braces(name: str) -> None:
    with pytest.raises(ValueError, match="without braces"):
        lock_keys(name)


async def test_lock_with_replicas_option_fails_unless_replica_acknowledges() -> None:
    with LocalCluster(1, 1, seed=1) as cluster:
        async with Cache(cluster.url, timeout="2s") as cache:
            async with cache.lock("safe", replicas=1, wait="1m") as fence:
                assert fence
            cluster.nodes[1].kill()
            with pytest.raises(NotReplicatedError, match="fewer than 1"):
                async with cache.lock("safe", replicas=1, wait="1m"):
                    raise AssertionError("nobody else knows")
            await acquire_and_release(cache, "safe", wait="1m")
