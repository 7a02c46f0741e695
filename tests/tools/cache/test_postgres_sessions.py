"""Cached functions that use an application's pooled PostgreSQL sessions."""

import asyncio  # noqa: TID251
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import psycopg
import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from clustrio import Cache, Server

from ...support.postgres import start_postgres
from ...support.waiting import GENEROUS_TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.posix]

POOL_SIZE: Final = 12
PRICE: Final = text("select price from product where id = :id")
OTHER_CONNECTIONS: Final = (
    "from pg_stat_activity where backend_type = 'client backend' and pid <> pg_backend_pid()"
)
Sessions = async_sessionmaker[AsyncSession]


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with start_postgres() as address:
        yield address


def query(address: str, statement: str) -> list[Any]:
    with psycopg.connect(address) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


def new_model() -> Any:
    """Return a model of its own for a test, since listeners stay with their model."""

    class Base(DeclarativeBase):
        pass

    class Product(Base):
        __tablename__ = "product"
        id: Mapped[int] = mapped_column(primary_key=True)
        price: Mapped[int]

    return Product


@asynccontextmanager
async def pool(address: str) -> AsyncIterator[Sessions]:
    """Yield a session factory, and check that no connection is left in use."""
    query(address, "drop table if exists product")
    query(address, "create table product as select generate_series(1, 99) as id, 10 as price")
    engine = create_async_engine(
        "postgresql+psycopg://",
        connect_args=psycopg.conninfo.conninfo_to_dict(address),
        pool_size=POOL_SIZE,
        max_overflow=0,
    )
    try:
        async with asyncio.timeout(GENEROUS_TIMEOUT_S):
            yield async_sessionmaker(engine)
        assert engine.pool.checkedout() == 0  # type: ignore[attr-defined]
        assert query(address, f"select {OTHER_CONNECTIONS} and state like 'idle in%'") == []
    finally:
        await engine.dispose()


def run(
    address: str, test: Callable[[Cache, Sessions], Coroutine[Any, Any, None]], url: str = "memory:"
) -> None:
    async def main() -> None:
        async with Cache(url, timeout="1m") as cache, pool(address) as sessions:
            await test(cache, sessions)

    asyncio.run(main())


async def wait_until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.005)


@pytest.mark.parametrize("moment", ["before the query", "during the query"])
def test_request_timeout_leaves_no_connection_in_use(address: str, moment: str) -> None:
    async def test(cache: Cache, sessions: Sessions) -> None:
        class Prices:
            def __init__(self, session: AsyncSession, timeout: asyncio.Timeout | None) -> None:
                self.session = session
                self.timeout = timeout

            @cache.of("price:{id}")
            async def price(self, id: int) -> int:
                if self.timeout is not None and moment == "during the query":
                    await self.session.connection()
                    self.timeout.reschedule(asyncio.get_running_loop().time() + 0.05)
                    await self.session.execute(text("select pg_sleep(600)"))
                elif self.timeout is not None:
                    self.timeout.reschedule(0)
                    await has_timed_out.wait()
                return int(await self.session.scalar(PRICE, {"id": id}))

        has_timed_out = asyncio.Event()
        for id in (1, 2, 3):
            with pytest.raises(TimeoutError):
                async with sessions() as session, asyncio.timeout(None) as timeout:
                    await Prices(session, timeout).price(id)
        has_timed_out.set()
        async with sessions() as session:
            assert [await Prices(session, None).price(id) for id in (1, 2, 3)] == [10] * 3

    run(address, test)


def test_session_that_is_scoped_to_the_task_is_the_callers_session(address: str) -> None:
    async def test(cache: Cache, sessions: Sessions) -> None:
        session = async_scoped_session(sessions, scopefunc=asyncio.current_task)

        @cache.of("price:{id}")
        async def price(id: int) -> int:
            return int(await session.scalar(PRICE, {"id": id}))

        for id in range(1, 4):
            assert await price(id) == 10
            await session.remove()

    run(address, test)


def test_failed_transaction_only_fails_its_own_request(address: str) -> None:
    async def test(cache: Cache, sessions: Sessions) -> None:
        @cache.of("price:{id}")
        async def price(id: int, _session: AsyncSession) -> int:
            return int(await _session.scalar(PRICE, {"id": id}))

        async with sessions() as broken, sessions() as healthy:
            with suppress(DBAPIError):
                await broken.execute(text("select 1 / 0"))
            with pytest.raises(DBAPIError, match="aborted"):
                await price(1, broken)
            assert await price(1, healthy) == 10

    run(address, test)


def test_calls_succeed_as_soon_as_dropped_connections_are_replaced(address: str) -> None:
    async def test(cache: Cache, sessions: Sessions) -> None:
        everyone = asyncio.Barrier(POOL_SIZE)

        @cache.of("price:{id}")
        async def price(id: int) -> int:
            async with sessions() as session:
                await session.connection()
                await everyone.wait()
                return int(await session.scalar(PRICE, {"id": id}))

        async def prices(first: int) -> list[object]:
            calls = map(price, range(first, first + POOL_SIZE))
            return await asyncio.gather(*calls, return_exceptions=True)

        assert await prices(1) == [10] * POOL_SIZE
        query(address, f"select pg_terminate_backend(pid, 60000) {OTHER_CONNECTIONS}")
        assert all(isinstance(each, DBAPIError) for each in await prices(21))
        assert await prices(21) == [10] * POOL_SIZE

    run(address, test)


def test_commit_invalidates_before_listeners_and_without_the_session_argument(address: str) -> None:
    async def test(cache: Cache, sessions: Sessions) -> None:
        @cache.of("price:{id}")
        async def price(_session: AsyncSession, id: int) -> int:
            return int(await _session.scalar(PRICE, {"id": id}))

        def fail(session: object) -> None:
            raise ConnectionError("the broker is down")

        model = new_model()
        price.invalidate_on_commit(model)
        async with sessions() as reader, sessions() as writer:
            assert await price(reader, 1) == 10
            event.listen(writer.sync_session, "after_commit", fail)
            (await writer.get_one(model, 1)).price = 20
            with pytest.raises(ConnectionError):
                await writer.commit()
            assert await price(reader, 1) == 20
            query(address, "update product set price = 30")
            await price.invalidate(id=1)
            assert await price(reader, 1) == 30

    run(address, test)


@pytest.mark.parametrize("style", ["def", "async def"])
def test_commit_that_is_canceled_while_the_cache_hangs_invalidates_every_row(
    address: str, style: str
) -> None:
    def load(id: int) -> int:
        return int(query(address, f"select price from product where id = {id}")[0][0])

    async def load_async(id: int) -> int:
        return load(id)

    async def test(cache: Cache, sessions: Sessions) -> None:
        price: Any = cache.of("price:{id}")(load if style == "def" else load_async)
        model = new_model()
        price.invalidate_on_commit(model)
        async with sessions() as session:
            for id in (1, 2, 3):
                await cache.set(price.key(id), 10)
                (await session.get_one(model, id)).price = 20
            with server.inject_error("LOADING", command="DEL", times=10**6):
                commit = asyncio.create_task(session.commit())
                # This only returns if the commit doesn't block the event loop.
                await wait_until(lambda: "errorstat_LOADING" in client.info("errorstats"))
                assert commit.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await commit
            await session.rollback()
            await wait_until(lambda: not client.exists("price:1", "price:2", "price:3"))

    with Server() as server, server.client() as client:
        run(address, test, server.url)
