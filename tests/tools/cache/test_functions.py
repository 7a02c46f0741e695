"""Tests for cached functions, on every type of server."""

import re
from collections.abc import Mapping
from typing import Any

import anyio
import msgspec
import pytest
import trio
import trio.testing

from clustrio import ABSENT, Absent, Cache, Server
from clustrio.node.cluster_client.channel import Command
from clustrio.node.features import leases
from clustrio.node.platforms.clocks import monotonic
from clustrio.tools.cache.errors import CacheError, ForeignValueError, LoadTimeoutError
from clustrio.tools.cache.functions.background_loop import BackgroundLoop
from clustrio.tools.cache.storage import leases as lease_commands
from clustrio.tools.cache.storage import single_flight
from clustrio.tools.cache.storage.entries import WRITE_TOKEN_BYTES, EntryBody, EntryKind, pack_entry

from ...support.waiting import wait_for
from .polling import identity, wait_for_value, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci_cases("cluster*", "redis*")]


def source_without_age(explained: tuple[object, str]) -> str:
    """Return the source that `explain()` reported, without the age, which depends on the machine's
    load.
    """
    return re.sub(r", \d+ s old", "", explained[1])


def open_cache(url: str) -> Cache:
    """Return a cache with a long timeout, so that a busy machine doesn't look like an outage."""
    return Cache(url, timeout="1m")


class User(msgspec.Struct):
    id: int
    team: int = 0


async def test_cached_value_is_loaded_once_and_shared_between_caches(url: str) -> None:
    loads = []

    def users(cache: Cache):  # type: ignore[no-untyped-def]
        @cache.of("shared:{id}", ttl="1m")
        async def user(id: int) -> User | Absent:
            loads.append(id)
            return User(id) if id < 10 else ABSENT

        return user

    async with open_cache(url) as ours, open_cache(url) as others:
        for cache in (ours, others):
            user = users(cache)
            assert await user(7) == await user(id=7) == User(7)
            assert await user(11) is ABSENT
        assert loads == [7, 11]
        assert source_without_age(await user.explain(7)) == "fresh"
        assert source_without_age(await user.explain(11)) == "absent, fresh"
        await user.invalidate(7)
        assert source_without_age(await user.explain(7)) == "just loaded"


async def test_cached_function_works_on_asyncio(url: str) -> None:
    async def main() -> list[str]:
        async with open_cache(url) as cache:

            @cache.of("asyncio:{id}", ttl="1m", local_ttl="1m")
            async def double(id: int) -> int:
                return 2 * id

            assert await double.get_many([1, 2, 3, 2]) == {1: 2, 2: 4, 3: 6}
            found = []
            while "local copy" not in found:
                found.append(source_without_age(await double.explain(1)))
            return found

    assert set(await trio.to_thread.run_sync(anyio.run, main)) == {"fresh", "local copy"}


async def test_value_invalidated_during_its_load_is_not_stored(url: str) -> None:
    rows = {1: "old"}
    started = trio.Event()
    may_finish = trio.Event()
    async with open_cache(url) as cache, open_cache(url) as other, trio.open_nursery() as nursery:

        @cache.of("overtaken:{id}", ttl="1m")
        async def row(id: int) -> str:
            found = rows[id]
            started.set()
            await may_finish.wait()
            return found

        nursery.start_soon(row, 1)
        await started.wait()
        rows[1] = "new"
        # Any client can invalidate the value, because that only deletes the key.
        await other.of("overtaken:{id}", ttl="1m")(_failing_loader).invalidate(1)
        nursery.start_soon(row, 1)
        may_finish.set()
        assert await row(1) == "new"


async def test_waiter_does_not_receive_a_value_invalidated_before_its_call(cache: Cache) -> None:
    gates = [trio.Event(), trio.Event()]
    answers = list[int]()

    @cache.of("outdated")
    async def number() -> int:
        load = number.stats.loads - 1
        await gates[min(load, 1)].wait()
        return load

    async def load_outdated() -> None:
        assert await number() == 0
        # This wakes the waiter before the second load has a value.
        await number.invalidate()
        await wait_until(lambda: number.stats.loads == 3 or len(answers))
        gates[1].set()

    async def wait() -> None:
        answers.append(await number())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(load_outdated)
        await wait_until(lambda: number.stats.loads == 1)
        await number.invalidate()
        nursery.start_soon(wait)
        await wait_until(lambda: number.stats.loads == 2)
        nursery.start_soon(wait)
        await wait_until(lambda: number.stats.waits)
        gates[0].set()
    assert sorted(answers) == [1, 2]


async def test_cache_caller_is_not_starved_by_repeated_invalidations(url: str) -> None:
    may_finish = trio.Event()
    async with open_cache(url) as cache, open_cache(url) as other, trio.open_nursery() as nursery:

        @cache.of("restless:{id}", ttl="1m", tags=["restless"])
        async def number(id: int) -> int:
            load = number.stats.loads - 1
            await may_finish.wait()
            # No value is ever stored.
            await other.invalidate_tag("restless")
            return load

        answers: list[int] = []

        async def ask() -> None:
            answers.append(await number(1))

        nursery.start_soon(number, 1)
        await wait_until(lambda: number.stats.loads)
        for _ in range(3):
            nursery.start_soon(ask)
        await wait_until(lambda: number.stats.waits == 3)
        may_finish.set()
        # The second load started after these calls were made, so its value is recent enough.
        await wait_until(lambda: len(answers) == 3)
        assert answers == [1, 1, 1]


async def _failing_loader(id: int) -> str:
    raise AssertionError("not loaded here")


async def test_stale_value_is_served_while_loader_is_slow_or_failing(cache: Cache) -> None:
    state = "works"
    may_finish = trio.Event()

    @cache.of("stale:{id}", ttl=0, stale="1h", soft_timeout="1ms", retry_delay="1ms")
    async def value(id: int) -> str:
        if state == "slow":
            await may_finish.wait()
        if state == "broken":
            raise OSError("the database is down")
        return state

    assert await value(1) == "works"
    state = "slow"
    explained = await value.explain(1)
    assert (explained[0], source_without_age(explained)) == ("works", "stale, refresh in progress")
    assert await value(1) == "works"
    assert value.stats.loads == 2
    may_finish.set()
    await wait_for_value(value, 1, "slow")
    state = "broken"
    while value.stats.failed_loads < 2:
        assert await value(1) == "slow"
    assert value.stats.stale_hits > 0


async def test_stale_value_is_served_from_local_copy_during_refresh(cache: Cache) -> None:
    may_finish = trio.Event()

    @cache.of("near:{id}", ttl=0, stale="1h", soft_timeout=0, local_ttl="1h", retry_delay="1h")
    async def value(id: int) -> str:
        if value.stats.loads == 1:
            return "old"
        await may_finish.wait()
        return "new"

    assert await value(1) == "old"
    with trio.fail_after(60):
        while await value.explain(1) != ("old", "local copy"):
            await trio.lowlevel.checkpoint()
        may_finish.set()
        await wait_for_value(value, 1, "new")


async def test_early_refresh_reloads_value_before_it_expires(cache: Cache) -> None:
    rows = {1: "old"}

    # Early refreshes are random. With this factor, every draw except exactly 1 starts one.
    @cache.of("early:{id}", ttl="1h", early_refresh=1e30)
    async def value(id: int) -> str:
        await anyio.sleep(0.002)
        return rows[id]

    assert await value(1) == "old"
    rows[1] = "new"
    explained = await value.explain(1)
    assert (explained[0], source_without_age(explained)) == ("old", "fresh, refresh started")
    await wait_for_value(value, 1, "new")


async def test_closing_cache_does_not_interrupt_a_callers_own_call(url: str) -> None:
    started = trio.Event()
    is_closed = trio.Event()

    async def load(id: int) -> int:
        started.set()
        await is_closed.wait()
        return id

    async def call() -> None:
        assert await value(1) == 1

    async with trio.open_nursery() as nursery:
        async with open_cache(url) as cache:
            value = cache.of("closed:{id}")(load)
            nursery.start_soon(call)
            await started.wait()
        is_closed.set()


async def test_retry_delay_only_applies_to_refreshes(cache: Cache) -> None:
    @cache.of("again:{id}", ttl=0, stale="1h", soft_timeout="1m", retry_delay="1h")
    async def value(id: int) -> int:
        if value.stats.loads != 2:
            raise OSError("the database is down")
        return id

    with pytest.raises(OSError, match="down"):
        await value(1)
    assert [await value(1) for _ in range(5)] == [1] * 5
    assert (value.stats.loads, value.stats.waits) == (3, 0)


@pytest.mark.parametrize("stopped", ["event loop", "thread"])
async def test_lease_is_renewed_without_either_the_event_loop_or_the_caches_thread(
    cache: Cache, stopped: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    renewals = list[object]()
    # The first read selects the kind of lease.
    await cache.get("renewed")
    commands = type(cache._cache_state.store.lease_commands)
    renew = commands.renew_command

    def record_renewal(*args: Any) -> Command:
        renewals.append(args)
        return renew(*args)

    @cache.of(f"renewed without the {stopped}")
    async def value() -> int:
        if stopped == "thread":
            cache.close()
        # Each renewal is only sent after the previous one has succeeded.
        expected = len(renewals) + 2
        if stopped == "thread":
            await wait_until(lambda: len(renewals) >= expected)
        else:
            wait_for(lambda: len(renewals) >= expected)
        return 1

    monkeypatch.setattr(commands, "renew_command", record_renewal)
    monkeypatch.setattr(lease_commands, "LOAD_LEASE_MS", 100_000)
    monkeypatch.setattr(single_flight, "_RENEWALS_PER_LEASE", 10_000)
    assert [await value(), await value(), value.stats.loads] == [1, 1, 1]


@pytest.mark.parametrize("has_lapsed", [True, False])
async def test_rejected_value_is_only_reported_if_its_lease_has_lapsed(
    cache: Cache,
    has_lapsed: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    @cache.of("lapsed")
    async def value() -> int:
        if has_lapsed:
            lapses_at = monotonic() + lease_commands.LOAD_LEASE_MS / 1000
            await wait_until(lambda: monotonic() > lapses_at)
            while await cache._cache_state.store.read(b"lapsed") is not None:
                await trio.lowlevel.checkpoint()
        else:
            await value.invalidate()
        return 1

    monkeypatch.setattr(lease_commands, "LOAD_LEASE_MS", 10 if has_lapsed else 100_000)
    monkeypatch.setattr(single_flight, "_RENEWALS_PER_LEASE", 1e-6)
    assert await value() == 1
    assert ("its lease lapsed" in caplog.text) == has_lapsed


def test_stale_value_is_refreshed_if_each_call_has_its_own_event_loop(
    url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Other servers keep the lease of the canceled refresh until it expires.
    monkeypatch.setattr(lease_commands, "REFRESH_LEASE_MS", 200)
    with open_cache(url) as cache:

        @cache.of("short-lived loops", ttl=0, stale="1h", soft_timeout=0)
        async def value() -> int:
            await anyio.sleep(0.1)
            return value.stats.loads

        wait_for(lambda: anyio.run(value) > 1)
    assert caplog.text.count("was canceled because its event loop ended") == 1


def test_wait_for_a_hanging_refresh_ends_after_an_earlier_refresh_was_canceled() -> None:
    with Cache("memory:", timeout="1m") as cache:

        @cache.of("hanging", ttl=0, stale="1h", soft_timeout=0, hard_timeout="10ms")
        async def value() -> int:
            if value.stats.loads > 1:
                await anyio.sleep_forever()
            return 1

        async def call() -> int:
            with anyio.fail_after(60):
                return await value()

        wait_for(lambda: anyio.run(call) == 1 and value.stats.loads > 2)


async def test_hard_timeout_limits_waiting_for_others_but_not_the_own_call(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    # From its first renewal on, nobody would wait for the load.
    monkeypatch.setattr("clustrio.tools.cache.storage.leases.LOAD_LEASE_MS", 600_000)
    started = trio.Event()
    may_finish = trio.Event()

    @cache.of("hard:{id}", hard_timeout=0, max_concurrent_loads=1)
    async def value(id: int) -> int:
        started.set()
        await may_finish.wait()
        return id

    async with trio.open_nursery() as nursery:
        nursery.start_soon(value, 1)
        await started.wait()
        with pytest.raises(LoadTimeoutError, match="hard:1"):
            await value(1)
        with pytest.raises(LoadTimeoutError, match="max_concurrent_loads"):
            await value(2)
        may_finish.set()
    assert (await value(1), await value(2)) == (1, 2)


@pytest.mark.parametrize("is_invalidated", [False, True])
async def test_load_past_hard_timeout_is_cached_unless_the_key_was_invalidated(
    cache: Cache, other: Cache, monkeypatch: pytest.MonkeyPatch, *, is_invalidated: bool
) -> None:
    monkeypatch.setattr("clustrio.tools.cache.storage.leases.LOAD_LEASE_MS", 600_000)
    monkeypatch.setattr("clustrio.tools.cache.storage.single_flight._RENEWALS_PER_LEASE", 20_000)
    # A thread might still be exchanging the lease when the load ends.
    monkeypatch.setattr(BackgroundLoop, "try_start_with_store", lambda *_: None)
    key = f"overdue:{is_invalidated}"
    started = trio.Event()
    may_finish = trio.Event()

    @cache.of(key, hard_timeout=0)
    async def slow() -> str:
        started.set()
        await may_finish.wait()
        return "slow"

    @other.of(key, hard_timeout="1m")
    async def fast() -> str:
        return "fast"

    async with trio.open_nursery() as nursery:
        nursery.start_soon(slow)
        await started.wait()
        assert await fast() == "fast"
        if is_invalidated:
            await fast.invalidate()
        may_finish.set()
    assert await fast() == ("fast" if is_invalidated else "slow")


async def test_invalidate_tag_invalidates_exactly_values_with_that_tag(
    cache: Cache, other: Cache
) -> None:
    teams = {1: 5, 2: 5, 3: 6}

    @cache.of("tagged:{id}", ttl="1m", tags=["team:{result.team}", "all"], local_ttl="1m")
    async def user(id: int) -> User:
        return User(id, teams[id])

    async def sources() -> list[str]:
        return [source_without_age(await user.explain(id)) for id in teams]

    async def until_sources(expected: list[str]) -> None:
        with trio.fail_after(60):
            while await sources() != expected:
                await trio.lowlevel.checkpoint()

    assert await sources() == ["just loaded"] * 3
    # The servers may report our own writes a little later.
    await until_sources(["local copy"] * 3)
    await cache.invalidate_tag("team:5")
    assert await sources() == ["just loaded", "just loaded", "local copy"]
    await until_sources(["local copy"] * 3)
    loads = user.stats.loads
    await other.invalidate_tag("all")
    with trio.fail_after(60):
        while user.stats.loads < loads + 3:
            await sources()


async def test_tags_of_the_result_are_skipped_if_it_is_none(cache: Cache) -> None:
    @cache.of("nobody", tags=["team:{result.team}", "nobody"])
    async def user() -> User | None:
        return None

    assert [await user(), await user(), user.stats.loads] == [None, None, 1]
    await cache.invalidate_tag("nobody")
    assert [await user(), user.stats.loads] == [None, 2]


async def test_invalidate_tag_during_load_discards_loaded_value(url: str) -> None:
    started = trio.Event()
    may_finish = trio.Event()
    async with open_cache(url) as cache, trio.open_nursery() as nursery:

        @cache.of("late:{id}", ttl="1m", tags=["late"])
        async def value(id: int) -> int:
            started.set()
            await may_finish.wait()
            return value.stats.loads

        nursery.start_soon(value, 1)
        await started.wait()
        await cache.invalidate_tag("late")
        may_finish.set()
        assert await value(1) == 2


async def test_tagged_value_is_still_cached_after_server_clock_goes_backward(cache: Cache) -> None:
    value = cache.of("past:{id}", ttl="1m", tags=["past"])(identity)
    await cache.invalidate_tag("past")
    generation = await cache._cache_state.store.tag_generation("past", is_tracked=False)
    assert isinstance(generation, bytes)
    # By the clock of the server, the tag will be invalidated in the year 2286.
    later = b"i9999999999" + generation[11:]
    await cache._cache_state.store.write_and_invalidate_local(
        b"tag:past", ["SET", b"tag:past", later]
    )
    # On a busy machine, the cache may be unable to rule out a concurrent invalidation and discard
    # the load.
    with trio.fail_after(60):
        while source_without_age(await value.explain(1)) != "fresh":
            pass


async def test_load_many_loads_each_missing_id_exactly_once(cache: Cache) -> None:
    requested_batches: list[list[object]] = []

    @cache.of("many:{id}", ttl="1m")
    async def user(id: int) -> User:
        raise AssertionError("load_many serves single calls, too")

    @user.load_many
    async def users(ids: list[object]) -> Mapping[object, User]:
        requested_batches.append(sorted(ids, key=str))
        return {id: User(id) for id in ids if isinstance(id, int) and id < 4}

    assert await user(1) == User(1)
    found = await user.get_many([1, 2, 3, 4])
    assert found == {1: User(1), 2: User(2), 3: User(3), 4: ABSENT}
    assert sorted(each for ids in requested_batches for each in ids if isinstance(each, int)) == [
        1,
        2,
        3,
        4,
    ]


async def test_local_copy_is_dropped_when_another_client_invalidates_key(
    cache: Cache, other: Cache
) -> None:
    rows = {1: "old"}

    async def load(id: int) -> str:
        return rows[id]

    near = cache.of("local:{id}", ttl="1h", local_ttl="1h")(load)
    far = other.of("local:{id}", ttl="1h")(load)
    while await near.explain(1) != ("old", "local copy"):
        await trio.lowlevel.checkpoint()
    rows[1] = "new"
    await far.invalidate(1)
    await wait_for_value(near, 1, "new")


@pytest.mark.parametrize("method", ["__call__", "explain"])
async def test_loop_of_local_hits_lets_event_loop_receive_invalidations(
    cache: Cache, method: str
) -> None:
    @cache.of(f"busy-{method}:{{id}}", ttl="1h", local_ttl="1h")
    async def value(id: int) -> int:
        return id

    while await value.explain(1) != (1, "local copy"):
        await trio.lowlevel.checkpoint()
    with trio.testing.assert_checkpoints():
        for _ in range(1000):
            await getattr(value, method)(1)


async def test_cached_value_of_wrong_type_is_reloaded(cache: Cache, other: Cache) -> None:
    @cache.of("type:{id}", ttl="1m")
    async def before(id: int) -> str:
        return "text"

    @other.of("type:{id}", ttl="1m")
    async def after(id: int) -> int:
        return 5

    assert await before(1) == "text"
    assert await after(1) == 5
    assert source_without_age(await after.explain(1)) == "fresh"


async def test_undecodable_cache_entry_is_reloaded(cache: Cache) -> None:
    text = msgspec.Raw(b"\xa1\xff")  # not UTF-8
    entry = pack_entry(
        EntryKind.VALUE, bytes(WRITE_TOKEN_BYTES), EntryBody(ttl_ms=60_000, payload=text)
    )

    @cache.of("unreadable:{id}", ttl="1m")
    async def value(id: int) -> str:
        return "new"

    command: Command = ["SET", value.key(1), entry, "PX", 60_000]
    await cache._cache_state.store.write_and_invalidate_local(value.key(1).encode(), command)
    assert await value(1) == "new"


async def test_cache_tag_still_works_if_its_key_holds_unrelated_value(cache: Cache) -> None:
    tag = b"tag:foreign"
    await cache._cache_state.store.write_and_invalidate_local(
        tag, ["SET", tag, "ice cream is no generation"]
    )
    value = cache.of("tagged:{id}", ttl="1m", tags=["foreign"])(identity)
    assert await value(1) == 1
    assert source_without_age(await value.explain(1)) == "fresh"
    await cache.invalidate_tag("foreign")
    assert source_without_age(await value.explain(1)) == "just loaded"


async def test_cache_misuse_raises_descriptive_errors(url: str) -> None:
    cache = open_cache(url)

    @cache.of("mistake:{id}", ttl="1m")
    async def own(id: int) -> int:
        return await own(id)

    async with cache:
        with pytest.raises(CacheError, match="would deadlock"):
            await own(1)
        with pytest.raises(CacheError, match="already open"):
            await cache.__aenter__()
        await cache._cache_state.store.write_and_invalidate_local(
            b"mistake:2", ["SET", "mistake:2", "foreign"]
        )
        with pytest.raises(ForeignValueError, match="mistake:2"):
            await own(2)
    with pytest.raises(ValueError, match="does not include name"):

        @cache.of("user:{id}", ttl="1m")
        async def forgetful(id: int, name: str) -> int:
            return id


async def test_exception_in_cache_context_manager_body_is_not_wrapped(url: str) -> None:
    with pytest.raises(ZeroDivisionError):
        async with open_cache(url):
            _ = 1 // 0


async def test_hot_key_ttl_only_keeps_local_copies_of_hot_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Count the reads of a whole hour, so that the speed of the machine doesn't matter.
    monkeypatch.setattr(leases, "_HOT_KEY_WINDOW_MS", 3_600_000)
    with Server() as server:
        async with Cache(server.url, timeout="1m") as cache:
            value = cache.of("hot:{id}", ttl="1h", hot_key_ttl="1h")(identity)
            for _ in range(20):
                assert await value(1) == 1
            assert value.stats.local_hits == 0
            with trio.fail_after(60):
                while not value.stats.local_hits:
                    assert await value(1) == 1
