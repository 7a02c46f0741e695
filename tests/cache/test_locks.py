"""Locks: one holder at a time, woken in time, cancelled when it has lost."""

import random
import re
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

from clustrio import Cache
from clustrio.node.client.channel import Command, Reply
from clustrio.tools.cache import locks
from clustrio.tools.cache.errors import (
    CacheError,
    LockLostError,
    LockTimeoutError,
    NotReplicatedError,
    UnavailableError,
)
from clustrio.tools.cache.locks import ACQUIRE, keys_of
from clustrio.tools.local.cluster import LocalCluster

from ..node.harness import MemoryNode
from .fake_wire import FakeWire
from .polling import until

pytestmark = pytest.mark.slow


async def take(cache: Cache, name: str, **options: Any) -> None:
    """Get a lock, and release it at once."""
    async with cache.lock(name, **options):
        pass


async def until_queued(cache: Cache, name: str, count: int) -> None:
    """Wait until `count` callers are waiting for a lock."""
    queue = keys_of(name)[2]
    while await cache._opened.store.call(queue, ["LLEN", queue]) != count:
        await trio.lowlevel.checkpoint()


async def test_one_holder_at_a_time_each_with_a_higher_number(url: str) -> None:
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


async def test_those_who_wait_do_not_poll(cache: Cache, other: Cache) -> None:
    store = cache._opened.store
    calls = 0
    call = store.call

    async def counted(key: bytes, *commands: Command, **options: Any) -> Reply:
        nonlocal calls
        calls += ACQUIRE in commands[0]
        return await call(key, *commands, **options)

    store.call = counted  # type: ignore[method-assign]

    async with trio.open_nursery() as nursery, other.lock("quiet", lease="1m"):
        for _ in range(5):
            nursery.start_soon(take, cache, "quiet")
        with pytest.raises(LockTimeoutError):
            await cache.lock("quiet", wait="300ms").__aenter__()
        assert calls == 6


async def test_those_who_wait_get_the_lock_in_turn(url: str) -> None:
    order: list[int] = []
    async with Cache(url, timeout="1m") as first, Cache(url, timeout="1m") as second:
        tell = second._opened.store.watches.changed

        async def wait(number: int) -> None:
            async with (first, second)[number % 2].lock("turns", lease="1h"):
                order.append(number)

        async with trio.open_nursery() as nursery:
            async with first.lock("turns", lease="1h"):
                for number in range(10):
                    nursery.start_soon(wait, number)
                    await until_queued(first, "turns", number + 1)
                # Some give up, and another one is woken for no reason.
                with pytest.raises(LockTimeoutError):
                    await first.lock("turns", wait=0).__aenter__()
                tell(None)
            with trio.fail_after(60):
                await take(second, "turns")
    assert order == list(range(10))


async def test_a_caller_that_gives_up_passes_the_lock_on(url: str, seed: int) -> None:
    chance = random.Random(seed)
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
                        await until_queued(first, "given up", len(scopes))
                    for scope in scopes:
                        for _ in range(chance.randrange(10)):
                            await trio.lowlevel.checkpoint()
                        scope.cancel()


async def test_those_who_are_gone_get_no_lock(url: str) -> None:
    async def wait(cache: Cache) -> None:
        # A request that is in progress when the cache is closed fails instead of being cancelled.
        with suppress(CacheError):
            await cache.lock("inherited", lease="1h").__aenter__()

    async with Cache(url, timeout="1m") as holder, Cache(url, timeout="1m") as other:
        call = holder._opened.store.call
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery, holder.lock("inherited", lease="1h"):
                with trio.CancelScope(shield=True):
                    async with Cache(url, timeout="1m") as dying:
                        nursery.start_soon(wait, dying)
                        await until_queued(holder, "inherited", 1)
                        # As if its process had been killed.
                        dying._opened.store.close()
                        nursery.cancel_scope.cancel()
                        channel = dying._opened.store.watches.channel
                    lock = keys_of("inherited")[0]
                    while await call(lock, ["PUBSUB", "NUMSUB", channel]) != [channel, 0]:
                        await trio.lowlevel.checkpoint()
            await take(other, "inherited")


async def test_locks_of_background_tasks_are_released_when_the_cache_is_closed(url: str) -> None:
    async with Cache(url, timeout="1m") as other:
        async with Cache(url, timeout="1m") as cache:
            is_held = trio.Event()

            async def hold() -> None:
                async with cache.lock("background", lease="1h"):
                    is_held.set()
                    await trio.sleep_forever()

            cache._opened.start(hold)
            await is_held.wait()
        await take(other, "background", wait="1m")


async def test_locks_are_released_when_everything_is_cancelled(url: str) -> None:
    async with Cache(url, timeout="1m") as other:
        with trio.CancelScope() as scope:
            async with Cache(url, timeout="1m") as cache, cache.lock("cancelled", lease="1h"):
                scope.cancel()
                await trio.sleep_forever()
        await take(other, "cancelled", wait="1m")


async def test_a_block_that_loses_the_lock_is_cancelled(cache: Cache) -> None:
    async def hold() -> None:
        async with cache.lock("lost", lease="300ms"):
            key = keys_of("lost")[0]
            await cache._opened.store.change(key, ["DEL", key])
            await trio.sleep_forever()

    with pytest.raises(LockLostError, match="'lost'"):
        await hold()


async def test_a_lock_can_be_given_up(cache: Cache) -> None:
    async with cache.lock("busy", lease="1m"):
        with pytest.raises(LockTimeoutError, match="could not acquire"):
            async with cache.lock("busy", wait="50ms"):
                raise AssertionError("two holders")
    # An error of the block releases the lock, and comes out as it is.
    with pytest.raises(ZeroDivisionError):
        async with cache.lock("busy", wait="1m"):
            _ = 1 // 0
    await take(cache, "busy", wait="1m")


class DyingWire(FakeWire):
    """A connection to a server that grants a lock, and is never heard of again."""

    def send(self, data: bytes) -> None:
        if b"HELLO" in data:
            self.answer(b"+OK\r\n+OK\r\n>3\r\n+subscribe\r\n+channel\r\n:1\r\n")
        elif b"fence:" in data:
            self.answer(b"$1\r\n7\r\n")


class SlowMessageWire(DyingWire):
    """A connection on which the news that one has the lock takes a second."""

    is_busy = True

    def send(self, data: bytes) -> None:
        found = re.search(rb"lock:\w+:\w+:\d+", data)
        if found is not None and self.is_busy:
            self.is_busy = False
            # The numbers are microseconds.
            self.answer(b"*2\r\n:60000\r\n$7\r\n1000000\r\n")
            text = found[0] + b" 1500000"
            push = b">3\r\n+message\r\n+channel\r\n$%d\r\n%b\r\n" % (len(text), text)
            self.answer(push, after_s=1.5)
        elif b"HELLO" in data or found is not None:
            super().send(data)
        else:
            self.answer(b"+OK\r\n")


@pytest.mark.parametrize(("lease_s", "fence"), [(0.5, 7), (10, 1_500_000)])
async def test_a_lease_lasts_from_its_beginning_not_from_the_news_of_it(
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: trio.testing.MockClock,
    lease_s: float,
    fence: int,
) -> None:
    SlowMessageWire.use(monkeypatch)
    async with Cache("redis://slow") as cache:
        asked_at = trio.current_time()
        lock = cache.lock("job", lease=lease_s)
        assert await lock.__aenter__() == fence
        if fence > 7:
            assert trio.current_effective_deadline() < asked_at + 0.5 + lease_s
        await lock.__aexit__(None, None, None)


@pytest.mark.parametrize("timeout_s", [1, 4, 60])
async def test_the_block_ends_before_the_lease(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock, timeout_s: float
) -> None:
    DyingWire.use(monkeypatch)
    async with Cache("redis://dying", timeout=timeout_s) as cache:

        async def hold() -> None:
            asked_at = trio.current_time()
            async with cache.lock("job", lease="10s") as fence:
                assert fence == 7
                try:
                    await trio.sleep_forever()
                finally:
                    assert trio.current_time() - asked_at < 10

        with trio.fail_after(1000), pytest.raises(LockLostError):
            await hold()


@pytest.mark.parametrize("is_connection_lost", [False, True])
async def test_a_lock_that_was_granted_too_late_is_given_back(
    caplog: pytest.LogCaptureFixture, is_connection_lost: bool
) -> None:
    # After four seconds, the connection is given up, with the request on it.
    timeout = "4s" if is_connection_lost else "1s"
    with LocalCluster(1, 0, seed=1) as cluster:
        async with Cache(cluster.url, timeout=timeout) as hasty, Cache(cluster.url) as other:
            await take(hasty, "late", wait="1m")
            cluster.nodes[0].pause()
            with pytest.raises(UnavailableError):
                await hasty.lock("late", lease="1h").__aenter__()
            if is_connection_lost:
                await until(lambda: "lock:{late}" in caplog.text)
            cluster.nodes[0].resume()
            await take(other, "late", wait="1m")


async def test_those_who_wait_at_another_node_hear_of_the_release(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(locks, "_PATIENCE_MS", 3_600_000)
    with LocalCluster(1, 1, seed=1) as cluster:
        _, replica = cluster.nodes
        async with Cache(cluster.url) as holder, Cache(cluster.url) as other:
            with trio.fail_after(60):
                async with trio.open_nursery() as nursery, holder.lock("moved", lease="1h"):
                    nursery.start_soon(partial(take, other, "moved", lease="1h"))
                    await until_queued(holder, "moved", 1)
                    await trio.to_thread.run_sync(replica.call, "CLUSTER", "FAILOVER")
                    await until(lambda: replica.info("replication")["role"] == "master")


async def test_a_lock_is_released_as_soon_as_the_server_is_back() -> None:
    with LocalCluster(1, 0, seed=1) as cluster:
        async with Cache(cluster.url) as holder, Cache(cluster.url) as other:
            async with holder.lock("back", lease="1h", wait="1m"):
                connection = holder._opened.store.watches.on(b"any")
                cluster.nodes[0].pause()
                await until(lambda: not connection.is_current)
            cluster.nodes[0].resume()
            await take(other, "back", wait="1m")


def test_fencing_numbers_rise_through_a_thousand_failovers(seed: int) -> None:
    chance = random.Random(seed)
    node = MemoryNode()
    keys = keys_of("job")
    last = 0
    for holder in range(1_000):
        found = int(node.call("EVAL", ACQUIRE, 3, *keys, f"lock:{holder}:60000"))
        # The previous holder may still be at work, but whatever the lock protects refuses it now.
        assert found > last
        last = found
        # The next primary may know nothing of the lock, and its clock may be behind.
        is_lost = chance.random() < 0.5
        node.advance(chance.randrange(1_000, 3_000) - chance.randrange(500))
        node.call("DEL", *keys[: 2 if is_lost else 1])


@pytest.mark.parametrize("name", ["", "a{b}"])
def test_names_of_locks(name: str) -> None:
    with pytest.raises(ValueError, match="without braces"):
        keys_of(name)


async def test_a_lock_counts_when_a_replica_knows_of_it() -> None:
    with LocalCluster(1, 1, seed=1) as cluster:
        async with Cache(cluster.url, timeout="2s") as cache:
            async with cache.lock("safe", replicas=1, wait="1m") as fence:
                assert fence
            cluster.nodes[1].kill()
            with pytest.raises(NotReplicatedError, match="fewer than 1"):
                async with cache.lock("safe", replicas=1, wait="1m"):
                    raise AssertionError("nobody else knows")
            await take(cache, "safe", wait="1m")
