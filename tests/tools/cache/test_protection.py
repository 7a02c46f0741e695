"""Tests for protecting the database: concurrency limits, the circuit breaker and the ID filter."""

import time

import pytest
import trio

from clustrio import ABSENT, Absent, Cache
from clustrio.tools.cache.errors import LoaderPausedError
from clustrio.tools.cache.functions.id_filter import bloom_may_contain, build_bloom_filter
from clustrio.tools.cache.storage.overload_protection import CircuitBreaker

from .polling import identity, wait_for_source

SERVERS = ["clustrio"]


def test_open_circuit_breaker_allows_one_attempt_per_retry_delay() -> None:
    breaker = CircuitBreaker(3, 10.0)
    for now in (0.0, 1.0, 2.0):
        assert breaker.try_attempt(now)
        breaker.record_attempt(now, has_failed=True)
    assert [breaker.try_attempt(now) for now in (2.0, 11.9, 12.0, 12.1)] == [
        False,
        False,
        True,
        False,
    ]
    breaker.record_attempt(13.0, has_failed=True)
    assert [breaker.try_attempt(now) for now in (21.9, 22.0)] == [False, True]
    breaker.record_attempt(22.0, has_failed=False)
    assert breaker.try_attempt(22.0)


def test_id_filter_has_no_false_negatives_and_few_false_positives() -> None:
    bits = build_bloom_filter(range(10_000))
    assert len(bits) == 12_000
    assert all(bloom_may_contain(bits, encoded) for encoded in _encode_ids(range(0, 10_000, 7)))
    assert (
        sum(bloom_may_contain(bits, encoded) for encoded in _encode_ids(range(10_000, 20_000)))
        < 200
    )
    assert not any(
        bloom_may_contain(build_bloom_filter([]), encoded) for encoded in _encode_ids(range(100))
    )


def _encode_ids(ids: range) -> list[bytes]:
    import msgspec

    return [msgspec.msgpack.encode(id) for id in ids]


@pytest.mark.slow
async def test_max_concurrent_loads_limits_running_loaders(cache: Cache) -> None:
    running = 0
    peak = 0

    @cache.of("limited:{id}", ttl="1h", max_concurrent_loads=3)
    async def value(id: int) -> int:
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        for _ in range(20):
            await trio.lowlevel.checkpoint()
        running -= 1
        return id

    await value.warm(range(50), batch_size=20)
    assert (peak, value.stats.loads) == (3, 50)


@pytest.mark.slow
async def test_loader_is_paused_after_reaching_failure_threshold(cache: Cache) -> None:
    calls = 0

    @cache.of("paused:{id}", ttl="1h", failure_threshold=2, retry_delay="1h")
    async def value(id: int) -> int:
        nonlocal calls
        calls += 1
        raise OSError("the database is down")

    for id in range(2):
        with pytest.raises(OSError, match="down"):
            await value(id)
    for id in range(2, 9):
        with pytest.raises(LoaderPausedError):
            await value(id)
    assert calls == 2


async def total_commands_processed(cache: Cache) -> int:
    reply = await cache._cache_state.store.call(b"k", ["INFO", "stats"])
    assert isinstance(reply, bytes)
    return int(reply.split(b"total_commands_processed:")[1].split()[0])


@pytest.mark.slow
async def test_valid_ids_filter_avoids_most_loads_of_nonexistent_ids(cache: Cache) -> None:
    rows = set(range(1_000))

    @cache.of("real:{id}", ttl="1h")
    async def value(id: int) -> int | Absent:
        return id if id in rows else ABSENT

    @value.valid_ids(every="1h")
    async def ids() -> set[int]:
        return rows

    await wait_for_source(value, -1, "no such id")
    before = value.stats.loads
    requests = await total_commands_processed(cache)
    for id in range(5_000, 7_000):
        assert await value(id) is ABSENT
    assert value.stats.loads - before < 60
    # Each false positive of the filter requests a value, a lease and a lease renewal.
    assert await total_commands_processed(cache) - requests < 400
    assert await value(7) == 7
    rows.add(5_000)
    await value.invalidate(5_000)
    assert await value(5_000) == 5_000


@pytest.mark.slow
async def test_valid_ids_filter_keeps_new_ids_despite_client_clock_skew(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = cache.of("young:{id}", ttl="1h")(identity)

    @value.valid_ids(every="1h")
    async def ids() -> range:
        return range(1_000)

    await wait_for_source(value, -1, "no such id")
    await value.invalidate(5_000)
    with monkeypatch.context() as patch:
        tomorrow = time.time() + 86_400
        patch.setattr(time, "time", lambda: tomorrow)
        await value.invalidate(6_000)
    assert await value(5_000) == 5_000


@pytest.mark.slow
async def test_recursive_loads_do_not_deadlock_on_max_concurrent_loads(cache: Cache) -> None:
    running = 0
    peak = 0

    @cache.of("path:{id}", ttl="1h", max_concurrent_loads=3, hard_timeout="50s")
    async def path(id: int) -> str:
        nonlocal running, peak
        parent = f"{await path(id // 2)}/" if id else ""
        running += 1
        peak = max(peak, running)
        await trio.lowlevel.checkpoint()
        running -= 1
        return f"{parent}{id}"

    # Some IDs are dependencies of others, and there are more loads than `max_concurrent_loads`
    # allows.
    found = await path.get_many([*range(20, 40), *range(20)])
    assert found[39] == "0/1/2/4/9/19/39"
    assert peak <= 3
    # Every finished load has released its share of the concurrency limit.
    assert await path(999) == "0/1/3/7/15/31/62/124/249/499/999"


@pytest.mark.slow
def test_recursive_blocking_loads_do_not_deadlock_on_max_concurrent_loads(url: str) -> None:
    with Cache(url, timeout="1m").blocking as cache:

        @cache.of("depth:{id}", ttl="1h", max_concurrent_loads=3, hard_timeout="50s")
        def depth(id: int) -> int:
            return depth(id - 1) + 1 if id else 0

        assert depth(60) == 60
