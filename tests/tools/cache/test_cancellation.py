"""Tests that a cancelled or failed loader, caller, connection or cache doesn't affect other
callers.
"""

import asyncio  # noqa: TID251
import math
import socket
import struct
from collections.abc import Mapping
from typing import Any

import anyio
import anyio.lowlevel
import pytest
import trio

from clustrio import Cache
from clustrio.tools.cache.errors import CacheError

from .polling import identity, wait_until

pytestmark = pytest.mark.slow
SERVERS = ["clustrio"]


@pytest.mark.parametrize("stale", [0, "1h"])
def test_loader_that_awaits_a_cancelled_task_only_fails_its_own_caller(
    url: str, stale: Any
) -> None:
    async def main() -> None:
        async with Cache(url, timeout="1m") as cache:

            @cache.of("cancelled:{id}", ttl="1m", stale=stale)
            async def value(id: int) -> int:
                if id == 0:
                    raise asyncio.CancelledError
                return id

            error = CacheError if stale else asyncio.CancelledError
            with pytest.raises(error):
                await value(0)
            with pytest.raises(error):
                await value.get_many([0])
            assert await value(1) == 1

    asyncio.run(main())


async def test_cache_close_can_be_cancelled_during_write_behind_flush(url: str) -> None:
    with trio.CancelScope() as scope:
        async with Cache(url, timeout="1m") as cache:
            value = cache.of("unsaved:{id}", ttl="1m")(identity)

            @value.writer(behind="1h")
            async def save(changes: Mapping[int, int]) -> None:
                scope.cancel()
                await trio.sleep_forever()

            await value.set(1, 2)
    assert scope.cancelled_caught


async def test_closing_cache_fails_callers_waiting_for_another_process_to_load(url: str) -> None:
    async with Cache(url, timeout="1m") as other, trio.open_nursery() as nursery:
        started = trio.Event()

        async def load(id: int) -> int:
            started.set()
            await trio.Event().wait()
            return id

        nursery.start_soon(other.of("theirs:{id}", ttl="1m")(load), 1)
        await started.wait()

        async def call() -> None:
            with pytest.raises(CacheError, match="closed"):
                await ours(1)

        async with trio.open_nursery() as callers, Cache(url, timeout="1m") as cache:
            ours = cache.of("theirs:{id}", ttl="1m")(load)
            callers.start_soon(call)
            await wait_until(lambda: ours.stats.waits)
        nursery.cancel_scope.cancel()


async def test_cache_is_bypassed_if_server_resets_connection_in_tls_handshake() -> None:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")

    async def hang_up() -> None:
        while True:
            stream = await listener.accept()
            await stream.receive_some()
            # Reset the connection.
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            stream.socket.close()

    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(hang_up)
        port = listener.socket.getsockname()[1]
        async with Cache(f"rediss://127.0.0.1:{port}", timeout="100ms") as cache:
            value = cache.of("tls:{id}", ttl="1m")(identity)
            assert (await value.explain(1))[1].startswith("loaded without the cache")
        nursery.cancel_scope.cancel()


async def test_task_spawned_by_cache_loader_can_request_same_key_later(url: str) -> None:
    is_loaded = trio.Event()
    answered = trio.Event()
    async with Cache(url, timeout="1m") as cache, trio.open_nursery() as nursery:

        @cache.of("later:{id}", ttl="1m")
        async def value(id: int) -> int:
            nursery.start_soon(listen)
            return id

        async def listen() -> None:
            await is_loaded.wait()
            assert await value(1) == 1
            answered.set()

        assert await value(1) == 1
        is_loaded.set()
        await answered.wait()


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_loader_stops_using_an_ignored_argument_before_its_cancelled_caller_continues(
    url: str, backend: str
) -> None:
    cache = Cache(url, timeout="1m")
    in_use = set[str]()

    @cache.of(backend + " borrowed")
    async def value(_session: str) -> str:
        in_use.add(_session)
        try:
            await anyio.sleep(math.inf if _session == "first" else 0)
        finally:
            in_use.remove(_session)
        return _session

    async def call_first(scope: anyio.CancelScope) -> None:
        with scope:
            await value("first")
        assert "first" not in in_use

    async def cancel_once_second_waits(scope: anyio.CancelScope) -> None:
        while not value.stats.waits:
            await anyio.lowlevel.checkpoint()
        scope.cancel()

    async def main() -> None:
        async with cache, anyio.create_task_group() as tasks:
            scope = anyio.CancelScope()
            tasks.start_soon(call_first, scope)
            while not in_use:
                await anyio.lowlevel.checkpoint()
            tasks.start_soon(cancel_once_second_waits, scope)
            assert await value("second") == "second"

    anyio.run(main, backend=backend)


def test_loader_can_clean_up_after_asyncio_has_cancelled_its_caller(url: str) -> None:
    cache = Cache(url, timeout="1m")
    events = list[str]()

    async def main() -> None:
        @cache.of("cleanup")
        async def value(_timeout: asyncio.Timeout | None) -> str:
            if _timeout is not None:
                _timeout.reschedule(0)
                try:
                    await asyncio.Event().wait()
                finally:
                    # Database drivers ask the server to stop the query.
                    await asyncio.sleep(0.001)
                    events.append("cleaned up")
            return "loaded"

        async with cache:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(None) as timeout:
                    await value(timeout)
            assert (events, await value(None)) == (["cleaned up"], "loaded")

    asyncio.run(main())


async def test_queued_load_does_not_start_after_its_caller_is_cancelled(cache: Cache) -> None:
    started = list[int]()
    may_finish = trio.Event()

    @cache.of("queued:{id}", max_concurrent_loads=1)
    async def value(id: int) -> int:
        started.append(id)
        await may_finish.wait()
        return id

    async with trio.open_nursery() as nursery:
        nursery.start_soon(value, 1)
        await wait_until(lambda: started)
        nursery.start_soon(value, 2)
        await wait_until(lambda: value.stats.loads == 2)
        nursery.cancel_scope.cancel()
    may_finish.set()
    assert (await value(3), await value(1), started) == (3, 1, [1, 3, 1])


async def test_load_with_stale_fills_the_cache_after_its_caller_is_cancelled(cache: Cache) -> None:
    may_finish = trio.Event()

    @cache.of("impatient", stale="1h")
    async def value() -> int:
        scope.cancel()
        await may_finish.wait()
        return 5

    with trio.CancelScope() as scope:
        await value()
    may_finish.set()
    assert (scope.cancelled_caught, await value(), value.stats.loads) == (True, 5, 1)
