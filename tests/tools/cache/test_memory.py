"""Tests for the in-memory cache (`memory:`), which needs no server."""

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

import anyio
import anyio.lowlevel
import msgspec
import pytest
import trio

from clustrio import ABSENT, Absent, Cache
from clustrio.node.dispatch.session import Session
from clustrio.tools.cache.connections.memory import MemoryServer
from clustrio.tools.cache.errors import LockTimeoutError, UnavailableError

from .polling import identity, wait_until


@pytest.fixture
async def cache() -> AsyncIterator[Cache]:
    async with Cache("memory:") as cache:
        yield cache


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_in_memory_cache_supports_functions_tags_locks_and_rate_limits(backend: str) -> None:
    rows = {1: "one"}
    cache = Cache("memory:")

    @cache.of("row:{id}", ttl="1h", local_ttl="1h", tags=["rows"])
    async def row(id: int) -> str | Absent:
        return rows.get(id, ABSENT)

    async def main() -> None:
        async with cache:
            assert await row.get_many([1, 2]) == {1: "one", 2: ABSENT}
            while (await row.explain(1))[1] != "local copy":
                await anyio.lowlevel.checkpoint()
            rows[1] = "new"
            await cache.invalidate_tag("rows")
            assert await row(1) == "new"
            async with cache.lock("job"):
                with pytest.raises(LockTimeoutError):
                    await cache.lock("job", wait="1ms").__aenter__()
            limit = cache.rate_limit("calls", "1/h")
            assert [bool(await limit()) for _ in range(2)] == [True, False]
        # The cache starts out empty each time it is opened.
        async with cache:
            assert (await row.explain(1))[1] == "just loaded"

    anyio.run(main, backend=backend)


async def test_in_memory_cache_values_expire(cache: Cache) -> None:
    value = cache.of("short:{id}", ttl="1ms")(identity)
    with trio.fail_after(60):
        while value.stats.loads < 2:
            assert await value(1) == 1


def test_in_memory_cache_supports_blocking_api() -> None:
    with Cache("memory:").blocking as cache:

        @cache.of("square:{number}", ttl="1h")
        def square(number: int) -> int:
            return number * number

        assert (square(3), square(3), square.stats.loads) == (9, 9, 1)


async def test_cache_prefix_is_prepended_to_all_keys() -> None:
    rows = {1: "one"}
    table: dict[int, str] = {}
    async with Cache("memory:", prefix="shop:") as cache:

        @cache.of("row:{id}", ttl="1h", tags=["rows"])
        async def row(id: int) -> str | Absent:
            return rows.get(id, ABSENT)

        @cache.of("saved:{id}", ttl="1h")
        async def saved(id: int) -> str:
            return rows[id]

        @saved.writer(behind="1ms")
        async def save(changes: Mapping[int, str]) -> None:
            rows.update(changes)

        @cache.outbox(every="1ms")
        async def changed(done: Sequence[int]) -> dict[int, str]:
            for number in done:
                del table[number]
            return dict(table)

        await row(1)
        await row.invalidate(2)
        await saved.set(1, "new")
        assert await saved(1) == "new"
        async with cache.lock("job"), cache.lock("other"):
            await cache.rate_limit("calls", "1/h")()
        await cache.counter("views").add()
        await cache.leaderboard("chess").add("ann")
        await cache.leaderboard("go", reset_every="1w").add("ann")
        functions: dict[str, Any] = {"row:1": row, "saved:1": saved}
        for name, function in functions.items():
            for spelling in (name, f"shop:{name}", function.key(1)):
                await function(1)
                table[len(table)] = spelling
                await wait_until(lambda: not table)
                assert (await function.explain(1))[1] == "just loaded"
            await cache.invalidate(name)
            assert (await function.explain(1))[1] == "just loaded"
        keys = await cache._cache_state.store.call(b"", ["KEYS", "*"])
        assert isinstance(keys, list)
        assert len(keys) > 8
        assert {bytes(key)[:5] for key in keys if isinstance(key, bytes)} == {b"shop:"}


class BreakableNetwork:
    """Simulates the network between caches and in-process servers. Set `is_cut` to break it."""

    is_cut = False

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        receive = MemoryServer.handle_client_data

        def pass_on(server: MemoryServer, session: Session, data: bytes) -> None:
            if self.is_cut:
                raise ConnectionResetError
            receive(server, session, data)

        monkeypatch.setattr(MemoryServer, "handle_client_data", pass_on)


@pytest.mark.slow
@pytest.mark.parametrize("reads_at_once", [False, True])
async def test_invalidations_that_failed_during_outage_apply_after_reconnect(
    monkeypatch: pytest.MonkeyPatch, reads_at_once: bool
) -> None:
    rows = {1: "old", 2: "old", 3: "old"}
    network = BreakableNetwork(monkeypatch)
    async with Cache("memory:", timeout="50ms") as cache:

        @cache.of("row:{id}", ttl="1h", tags=["row {id}"])
        async def row(id: int) -> str:
            return rows[id]

        assert await row.get_many(rows) == rows
        network.is_cut = True
        rows.update(dict.fromkeys(rows, "new"))
        with pytest.raises(UnavailableError):
            await row.invalidate(1)
        with pytest.raises(UnavailableError):
            await row.set(3, "new")
        with pytest.raises(UnavailableError):
            await cache.invalidate_tag("row 2")
        network.is_cut = False
        store = cache._cache_state.store
        await wait_until(lambda: reads_at_once or not store._pending_invalidations.commands)
        # The old values would last for an hour.
        assert await row.get_many(rows) == rows


async def test_cached_function_set_stores_value_without_calling_loader(cache: Cache) -> None:
    @cache.of("known:{id}", ttl="1h")
    async def value(id: int) -> str | Absent:
        return "old"

    await value.set(1, "new")
    assert await value(1) == "new"
    assert value.stats.loads == 0
    await value(2)
    await value.set(2, ABSENT)
    assert await value(2) is ABSENT


async def test_cache_ttl_can_be_computed_from_value(cache: Cache) -> None:
    @cache.of("token:{seconds}", ttl=lambda token: token["expires_in"])
    async def token(seconds: int) -> dict[str, int]:
        return {"expires_in": seconds}

    for _ in range(9):
        await token(3600)
    assert token.stats.loads == 1
    with trio.fail_after(60):
        while token.stats.loads < 3:
            # A negative TTL, as for a token that expired in transit.
            await token(-5)


async def test_cache_compresses_values_above_compress_min_bytes(cache: Cache) -> None:
    async def text(length: int) -> str:
        return "a" * length

    small = cache.of("text:{length}", ttl="1h", compress_min_bytes=1_000)(text)
    # Simulate an older version of the application that doesn't enable compression.
    plain = cache.of("text:{length}", ttl="1h")(text)
    for length, bytes_max in ((900, 1_000), (100_000, 1_000)):
        assert await small(length) == await small(length) == await plain(length)
        key = small.key(length).encode()
        size = await cache._cache_state.store.call(key, ["STRLEN", key])
        assert isinstance(size, int)
        assert size < bytes_max
    assert (small.stats.loads, plain.stats.loads) == (2, 0)


async def test_failed_write_behind_is_logged_with_its_id(
    cache: Cache, caplog: pytest.LogCaptureFixture
) -> None:
    value = cache.of("refused:{id}", ttl="1h")(identity)

    @value.writer(behind="1h")
    async def save(changes: Mapping[int, int]) -> None:
        raise ValueError("not allowed")

    await value.set(4, 5)
    await value.flush()
    assert "failed to write 4 to the database: ValueError" in caplog.text


async def test_msgspec_validation_error_of_a_loader_reaches_its_caller(
    cache: Cache,
) -> None:
    @cache.of("parsed:{id}", ttl="1h")
    async def parsed(id: int) -> int:
        return msgspec.json.decode(b"{}", type=int)

    for _ in range(3):
        with pytest.raises(msgspec.ValidationError):
            await parsed(1)
    assert parsed.stats.loads == 3
