"""The libraries that `cache.py` compares, each used as its documentation recommends.

`clustrio.Cache` runs on Clustrio and on redis-server; the others run on redis-server.
"""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from importlib import import_module
from typing import Any, Final

import anyio
import anyio.from_thread
import anyio.to_thread
from attrs import frozen

from ...cache.cache import Cache
from ...local.server_process import CLUSTRIO_SERVER_COMMAND, REDIS_SERVER_COMMAND

#: dogpile.cache works in threads, and web servers have hundreds at most.
_MAX_THREADS: Final = 250
AsyncGetter = Callable[[str], Coroutine[Any, Any, str]]
BenchmarkCallback = Callable[[AsyncGetter], Awaitable[None]]
#: A factory whose results all refer to the same lock.
LockFactory = Callable[[], AbstractAsyncContextManager[object]]


@frozen
class Library:
    """A caching library and the server that it runs against."""

    name: str
    server_command: tuple[str, ...]
    #: The distribution whose version is reported, or None for Clustrio's own library.
    package: str | None
    anyio_backend: str
    #: Builds a cached function from a loader and a TTL, and passes it to a callback.
    run_with_cached_function: Callable[[str, AsyncGetter, int, BenchmarkCallback], Awaitable[None]]
    #: Opens a lock factory. None if the library has no public lock API.
    open_lock_factory: Callable[[str], AbstractAsyncContextManager[LockFactory]] | None


async def _run_with_clustrio(
    url: str, load: AsyncGetter, ttl_s: int, run: BenchmarkCallback
) -> None:
    async with Cache(url, timeout="1m") as cache:

        @cache.of("bench:{key}", ttl=ttl_s, stale="1h")
        async def value(key: str) -> str:
            return await load(key)

        await run(value)


async def _run_with_cashews(
    url: str, load: AsyncGetter, ttl_s: int, run: BenchmarkCallback
) -> None:
    cache: Any = import_module("cashews").Cache()
    cache.setup(url)
    bridged = cache.failover(ttl="1h", key="bridge:{key}")
    await run(bridged(cache(ttl=ttl_s, key="bench:{key}", lock=True)(load)))
    await cache.close()


async def _run_with_dogpile(
    url: str, load: AsyncGetter, ttl_s: int, run: BenchmarkCallback
) -> None:
    from redis import BlockingConnectionPool
    from redis.exceptions import LockError

    def refresh(region: Any, key: str, create: Callable[[], str], mutex: Any) -> None:
        """Load in the background, while others get the stale value."""

        def run() -> None:
            # If that fails, the stale value stays.
            with contextlib.suppress(OSError):
                region.set(key, create())
            mutex.release()

        anyio.from_thread.run_sync(refreshes.start_soon, anyio.to_thread.run_sync, run)

    region = import_module("dogpile.cache").make_region(async_creation_runner=refresh)
    pool = BlockingConnectionPool.from_url(url, max_connections=_MAX_THREADS, timeout=None)
    options = {
        "connection_pool": pool,
        "distributed_lock": True,
        "thread_local_lock": False,
        # Without a timeout, all clients would wait forever for a dead process.
        "lock_timeout": 10,
    }
    region.configure("dogpile.cache.redis", expiration_time=ttl_s, arguments=options)
    threads = anyio.CapacityLimiter(_MAX_THREADS)

    def wait(key: str) -> str:
        try:
            found: str = region.get_or_create(key, partial(anyio.from_thread.run, load, key))
        except LockError:
            # On an overloaded machine, the lock can expire before its holder releases it.
            return wait(key)
        return found

    async def value(key: str) -> str:
        return await anyio.to_thread.run_sync(wait, key, limiter=threads)

    async with anyio.create_task_group() as refreshes:
        await run(value)


async def _run_with_redis_py(
    url: str, load: AsyncGetter, ttl_s: int, run: BenchmarkCallback
) -> None:
    from redis.asyncio import BlockingConnectionPool, Redis

    # The default pool opens a connection per client, and many of those time out.
    pool = BlockingConnectionPool.from_url(url, max_connections=50, timeout=None)
    client = Redis(connection_pool=pool)

    async def value(key: str) -> str:
        found = await client.get(f"bench:{key}")
        if isinstance(found, bytes):
            return found.decode()
        loaded = await load(key)
        await client.set(f"bench:{key}", loaded, ex=ttl_s)
        return loaded

    await run(value)
    await client.aclose()
    await pool.disconnect()


@asynccontextmanager
async def _clustrio_locks(url: str) -> AsyncIterator[LockFactory]:
    async with Cache(url) as cache:
        yield partial(cache.lock, "job")


@asynccontextmanager
async def _cashews_locks(url: str) -> AsyncIterator[LockFactory]:
    cache: Any = import_module("cashews").Cache()
    cache.setup(url)
    yield partial(cache.lock, "job", expire=10)
    await cache.close()


@asynccontextmanager
async def _redis_py_locks(url: str) -> AsyncIterator[LockFactory]:
    from redis.asyncio import Redis

    async with Redis.from_url(url) as client:
        yield partial(client.lock, "job", timeout=10)


LIBRARIES: Final = (
    Library(
        "clustrio.Cache", CLUSTRIO_SERVER_COMMAND, None, "trio", _run_with_clustrio, _clustrio_locks
    ),
    Library(
        "clustrio.Cache on redis-server",
        REDIS_SERVER_COMMAND,
        None,
        "trio",
        _run_with_clustrio,
        _clustrio_locks,
    ),
    Library(
        "cashews",
        REDIS_SERVER_COMMAND,
        "cashews",
        "asyncio",
        _run_with_cashews,
        _cashews_locks,
    ),
    Library(
        "dogpile.cache",
        REDIS_SERVER_COMMAND,
        "dogpile.cache",
        "asyncio",
        _run_with_dogpile,
        None,
    ),
    Library(
        "redis-py",
        REDIS_SERVER_COMMAND,
        "redis",
        "asyncio",
        _run_with_redis_py,
        _redis_py_locks,
    ),
)


def find_library(name: str) -> Library:
    return next(each for each in LIBRARIES if each.name == name)
