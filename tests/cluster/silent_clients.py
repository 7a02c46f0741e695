"""The cache and the other clients in `test_silent_nodes.FEATURES`."""

import asyncio  # noqa: TID251
import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from threading import Event
from typing import Any, Final

import redis
import trio
from redis.backoff import NoBackoff
from redis.retry import Retry

from clustrio import Cache, LocalCluster
from clustrio.slots.address import Address
from clustrio.tools.admin.connection import ConnectionOptions
from clustrio.tools.browse.view import DataView
from clustrio.tools.cache.errors import CacheError, UnavailableError

from ..support.waiting import GENEROUS_TIMEOUT_S, wait_for

#: A key of the first primary, which is the one that falls silent.
KEY: Final = "b"
_IMPATIENT_S: Final = 0.3


@contextmanager
def succeeds_again(attempt: Callable[[], object], *errors: type[Exception]) -> Iterator[None]:
    """Repeat `attempt` during the block. It must return a true value before and after it."""

    def succeeds() -> object:
        with suppress(*errors):
            return attempt()
        return False

    def repeat() -> None:
        while not has_ended.wait(0.05):
            succeeds()

    has_ended = Event()
    wait_for(succeeds)
    with ThreadPoolExecutor(1) as pool:
        repeating = pool.submit(repeat)
        try:
            yield
        finally:
            has_ended.set()
        repeating.result()
    wait_for(succeeds)


def replicate_keys(cluster: LocalCluster) -> None:
    """Check that the primary that falls silent has keys, and wait until its replica has them."""
    assert cluster.primary_of(KEY).call_int("DBSIZE")
    cluster.primary_of(KEY).wait_for_replicas()


# --- the cache ------------------------------------------------------------------------------------


def new_cache(cluster: LocalCluster, timeout: str = "1s", **options: Any) -> Cache:
    """Return a cache whose only URL names the node that falls silent."""
    return Cache(cluster.primary_of(KEY).url, timeout=timeout, **options)


def hit_probe(cache: Cache) -> Callable[[], bool]:
    """Return a function that calls a cached function, and returns whether that was a hit."""
    value = cache.of(KEY)(lambda: "value")
    return lambda: value.explain()[1].startswith("fresh")


@contextmanager
def cache_hits(cluster: LocalCluster, **options: Any) -> Iterator[None]:
    with new_cache(cluster, **options) as cache, succeeds_again(hit_probe(cache)):
        replicate_keys(cluster)
        yield


@contextmanager
def impatient_asyncio_cache(cluster: LocalCluster) -> Iterator[None]:
    """Callers that are canceled before the cache's own timeout."""
    hits: list[object] = []
    has_ended = Event()

    async def read_repeatedly() -> None:
        async with new_cache(cluster, "2s") as cache:
            await cache.set(KEY, "value")
            while not has_ended.is_set():
                with suppress(TimeoutError):
                    if value := await asyncio.wait_for(cache.get(KEY), _IMPATIENT_S):
                        hits.append(value)
                await asyncio.sleep(0.05)

    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(asyncio.run, read_repeatedly())
        try:
            wait_for(lambda: hits)
            replicate_keys(cluster)
            yield
            hits.clear()
            wait_for(lambda: hits)
        finally:
            has_ended.set()
        reading.result()


@contextmanager
def idle_cache(cluster: LocalCluster) -> Iterator[None]:
    with new_cache(cluster) as cache:
        wait_for(is_hit := hit_probe(cache))
        replicate_keys(cluster)
        yield
        wait_for(is_hit)


@contextmanager
def cache_that_starts_later(cluster: LocalCluster) -> Iterator[None]:
    urls = cluster.primary_of(KEY).url, cluster.node(2).url
    yield
    with Cache(*urls, timeout="1s") as cache:
        wait_for(hit_probe(cache))


@contextmanager
def local_copies(cluster: LocalCluster) -> Iterator[None]:
    rows = ["old"]
    with new_cache(cluster) as cache:
        value = cache.of(KEY, ttl="1h", local_ttl="1h")(lambda: rows[-1])
        wait_for(lambda: value() and value.stats.local_hits)
        replicate_keys(cluster)
        yield
        rows.append("new")
        assert cluster.primary_of(KEY).call("DEL", KEY) == 1
        wait_for(lambda: value() == "new")


@contextmanager
def waiter_for_a_load(cluster: LocalCluster) -> Iterator[None]:
    may_finish = Event()
    with new_cache(cluster) as first, new_cache(cluster) as second, ThreadPoolExecutor() as pool:
        stuck = first.of(KEY)(lambda: may_finish.wait(GENEROUS_TIMEOUT_S) and "first")
        waiter = second.of(KEY)(lambda: "second")
        try:
            pool.submit(stuck)
            wait_for(lambda: stuck.stats.loads)
            result = pool.submit(waiter)
            wait_for(lambda: waiter.stats.waits)
            yield
            assert result.result(GENEROUS_TIMEOUT_S / 2) == "second"
        finally:
            may_finish.set()


@contextmanager
def cache_lock(cluster: LocalCluster) -> Iterator[None]:
    """The holder keeps its lock, and a waiter gets an error."""

    def acquire() -> bool:
        with other.blocking.lock(KEY, wait="100s"):
            return True

    with new_cache(cluster) as holder, new_cache(cluster) as other, ThreadPoolExecutor() as pool:
        with holder.blocking.lock(KEY, lease="1h"):
            key_count = cluster.primary_of(KEY).call_int("DBSIZE")
            waiter = pool.submit(acquire)
            wait_for(lambda: cluster.primary_of(KEY).call_int("DBSIZE") > key_count)
            replicate_keys(cluster)
            yield
            assert isinstance(waiter.exception(GENEROUS_TIMEOUT_S / 2), UnavailableError)
        with succeeds_again(acquire, UnavailableError):
            pass


@contextmanager
def write_behind(cluster: LocalCluster) -> Iterator[None]:
    rows: dict[int, int] = {}
    with new_cache(cluster) as cache:
        row = cache.of("row:{id}")(lambda id: rows.get(id))
        row.writer(behind="100ms")(lambda changes: rows.update(changes))

        def write_to_all_shards() -> bool:
            version = max(rows.values(), default=0) + 1
            for id in range(10):
                row.set(id, version)
            row.flush()
            return rows == dict.fromkeys(range(10), version)

        with succeeds_again(write_to_all_shards, CacheError):
            replicate_keys(cluster)
            yield


@contextmanager
def rate_limit(cluster: LocalCluster) -> Iterator[None]:
    with new_cache(cluster) as cache:
        limit = cache.blocking.rate_limit("api", "100000/d", algorithm="fixed")
        with succeeds_again(lambda: all(map(limit, range(10))), UnavailableError):
            replicate_keys(cluster)
            yield


# --- other clients --------------------------------------------------------------------------------


@contextmanager
def trio_client(cluster: LocalCluster) -> Iterator[None]:
    async def write() -> object:
        async with client:
            return await client.set(KEY, "value")

    client = cluster.trio_client(timeout_s=10)
    with succeeds_again(lambda: trio.run(write), trio.TooSlowError):
        yield


@contextmanager
def forwarded_http(cluster: LocalCluster) -> Iterator[None]:
    def is_stored() -> bool:
        with closing(HTTPConnection("127.0.0.1", port, _IMPATIENT_S)) as http:
            http.request("PUT", f"/cache/{KEY}", b"value")
            return http.getresponse().status in (200, 201)

    _, setting = cluster.node(2).call_list("CONFIG", "GET", "http-port")
    assert isinstance(setting, bytes)
    port = int(setting)
    with succeeds_again(is_stored, TimeoutError):
        yield


@contextmanager
def search_on_other_node(cluster: LocalCluster) -> Iterator[None]:
    def finds_document() -> bool:
        return KEY.encode() in client.execute_command("FT.SEARCH", "index", "*", "NOCONTENT")

    cluster.node(2).call("FT.CREATE", "index", "SCHEMA", "name", "TEXT")
    cluster.primary_of(KEY).call("HSET", KEY, "name", "text")
    replicate_keys(cluster)
    options: dict[str, Any] = {"socket_timeout": _IMPATIENT_S, "retry": Retry(NoBackoff(), 0)}
    with (
        redis.Redis(port=cluster.node(2).port, protocol=2, **options) as client,
        succeeds_again(finds_document, redis.RedisError),
    ):
        yield


@contextmanager
def data_browser(cluster: LocalCluster) -> Iterator[None]:
    def shows_value() -> bool:
        response = view.handle_request("key", {"key": KEY, "cursor": ""})
        return bool(json.loads(response.body).get("text") == "value")

    cluster.primary_of(KEY).call("SET", KEY, "value")
    replicate_keys(cluster)
    seed = Address("127.0.0.1", cluster.primary_of(KEY).port)
    with closing(DataView([seed], ConnectionOptions())) as view, succeeds_again(shows_value):
        yield
