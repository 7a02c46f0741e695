"""Measure `clustrio.Cache` with changing values, hot keys and node failures. See `cache.py`.

Each function performs one measurement. The first argument identifies the cache, and the last one
sets the size of the measurement.
"""

import re
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack
from typing import Final

import anyio
import anyio.lowlevel
import anyio.to_thread

from ...cache.cache import Cache
from ...cache.errors import CacheError
from ...cache.function import Cached
from ...local.cluster import LocalCluster
from ...local.node import Node

_HOT_KEY_CLIENT_COUNT: Final = 100
#: The interval at which each client reads a hot key ten times, and at which its node is polled.
_POLL_INTERVAL_S: Final = 0.01


async def _wait_for_local_copy(function: Cached[[int], int]) -> None:
    while (await function.explain(1))[1] != "local copy":
        await anyio.lowlevel.checkpoint()


async def local_copy_staleness_ms(url: str, changes: int) -> float:
    """Return the p99 time for which local copies remain in use after an acknowledged change."""
    row = 0
    times = []
    async with Cache(url, timeout="1m") as near, Cache(url, timeout="1m") as far:

        async def load(key: int) -> int:
            return row

        copied = near.of("near:{key}", ttl="1h", local_ttl="1h")(load)
        changed = far.of("near:{key}", ttl="1h")(load)
        for row in range(1, changes + 1):  # noqa: B007 - the loader reads it
            await _wait_for_local_copy(copied)
            await changed.invalidate(1)
            started_at = time.perf_counter()
            while copied.local_copy((1,), {}) is not None:
                await anyio.lowlevel.checkpoint()
            times.append(1000 * (time.perf_counter() - started_at))
    return sorted(times)[len(times) * 99 // 100]


async def hot_key_overload_duration_ms(url: str) -> float:
    """Return how long the node that owns a new hot key receives at least 1,000 reads/s.

    100 clients read the key 100,000 times per second, or as fast as the machine allows. A result
    of 0 means that the machine can't reach 1,000.
    """
    async with AsyncExitStack() as stack:
        functions = []
        for _ in range(_HOT_KEY_CLIENT_COUNT):
            cache = await stack.enter_async_context(Cache(url, timeout="1m"))

            @cache.of("hot:{key}", ttl="1h", hot_key_ttl="10s")
            async def value(key: int) -> int:
                return key

            functions.append(value)
            # Connect with another key, so that the hot key is still new when the timing starts.
            await value(0)

        async def read(function: Cached[[int], int]) -> None:
            while True:
                next_at = anyio.current_time() + _POLL_INTERVAL_S
                for _ in range(10):
                    await function(1)
                await anyio.sleep_until(next_at)

        async with anyio.create_task_group() as tasks:
            started_at = seen_at = busy_until = time.perf_counter()
            seen = await _hot_key_server_read_count(cache)
            for function in functions:
                tasks.start_soon(read, function)
            while seen_at < busy_until + 1:
                await anyio.sleep(_POLL_INTERVAL_S)
                count, now = await _hot_key_server_read_count(cache), time.perf_counter()
                if count - seen >= 1000 * (now - seen_at):
                    busy_until = now
                seen, seen_at = count, now
            tasks.cancel_scope.cancel()
    return 1000 * (busy_until - started_at)


async def _hot_key_server_read_count(cache: Cache) -> int:
    info = await cache._cache_state.store.call(b"hot:1", ["INFO", "commandstats"])
    assert isinstance(info, bytes)
    found = re.search(rb"cmdstat_lease\|get:calls=(\d+)", info)
    return int(found[1]) if found else 0


async def measure_fencing(failovers: int) -> Mapping[str, float]:
    """Check which writes are accepted when a failover leaves a lock with two holders.

    The database rejects fencing tokens that are lower than the highest it has seen.
    """
    seen = 0

    def write(fence: int) -> bool:
        nonlocal seen
        is_accepted = fence >= seen
        seen = max(seen, fence)
        return is_accepted

    pairs = wrong_writes = 0
    with LocalCluster(1, 1) as cluster:
        primary, replica = cluster.nodes
        for _ in range(failovers):
            # Keep the first lock acquisition from being replicated.
            cluster.partition(primary, replica)
            async with Cache(primary.url, timeout="1m") as cache, cache.lock("job") as first:
                write(first)
                replica.call("CLUSTER", "FAILOVER", "TAKEOVER")
                async with Cache(replica.url, timeout="1m") as other, other.lock("job") as second:
                    pairs += 1
                    wrong_writes += not write(second)
                    wrong_writes += write(first)
            cluster.heal()
            while primary.info("replication")["role"] != "slave":  # noqa: ASYNC110
                await anyio.sleep(0.05)
            primary, replica = replica, primary
    return {"failovers": pairs, "wrong_writes": wrong_writes}


def _replica_count(primary: Node) -> int:
    match primary.call("CLUSTER", "SLOTS"):
        case [[_, _, _, *replicas]]:
            return len(replicas)
        case _:
            return 0


async def measure_lost_writes(writes: int) -> Mapping[str, float]:
    """Kill a primary during write-behind, and count acknowledged writes that are lost."""
    confirmed: dict[int, int] = {}
    database: dict[int, int] = {}
    confirmed_count = confirmed_after_kill = 0
    options = {"cluster-replicas-vote": "yes"}
    with LocalCluster(1, 2, mode="processes", options=options) as cluster:
        primary = cluster.nodes[0]
        # Replicas are only listed once they have received data.
        primary.call("SET", "first", "")
        cluster.wait_for(lambda: _replica_count(primary) == 2, "the replicas are listed", 60)
        async with Cache(cluster.url, write_quorum=2, timeout="20s") as cache:

            @cache.of("kept:{key}", ttl="1h")
            async def value(key: int) -> int:
                return database[key]

            @value.writer(behind="1s")
            async def save(changes: Mapping[int, int]) -> None:
                database.update(changes)

            async def write(first: int) -> None:
                nonlocal confirmed_count, confirmed_after_kill
                for number in range(first, writes, 100):
                    if number == writes // 2:
                        await anyio.to_thread.run_sync(primary.kill)
                    is_after_kill = not primary.is_up
                    try:
                        # Each key has one writer, so that the highest number is the last.
                        await value.set(number % 1_000, number)
                    except CacheError:
                        continue
                    confirmed[number % 1_000] = number
                    confirmed_count += 1
                    confirmed_after_kill += is_after_kill

            async with anyio.create_task_group() as tasks:
                for first in range(100):
                    tasks.start_soon(write, first)
            await value.flush()
    lost = sum(database.get(key, -1) < number for key, number in confirmed.items())
    return {
        "writes": writes,
        "confirmed_writes": confirmed_count,
        "confirmed_after_kill": confirmed_after_kill,
        "lost_writes": lost,
    }
