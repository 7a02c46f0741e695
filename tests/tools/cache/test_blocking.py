"""Tests for the blocking cache API, which is used from threads."""

import logging
import os
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event

import pytest
import trio

from clustrio import ABSENT, Absent, Cache
from clustrio.tools.cache.cache import BlockingCache
from clustrio.tools.cache.errors import LOG, CacheError, LockTimeoutError, UnavailableError
from clustrio.tools.cache.storage.cache_state import CacheState

from ...support.servers import start_clustrio
from ...support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.ci_cases("cluster*", "redis*")]


def open_blocking_cache(url: str) -> BlockingCache:
    """Return a blocking cache with a long timeout, so that a busy machine doesn't look like an
    outage.
    """
    return Cache(url, timeout="1m").blocking


def test_blocking_cache_loads_once_for_concurrent_threads(url: str) -> None:
    may_finish = Event()
    with open_blocking_cache(url) as cache, ThreadPoolExecutor(20) as pool:

        @cache.of("thread:{id}", ttl="1h", local_ttl="1h", tags=["threads"])
        def value(id: int) -> str:
            assert may_finish.wait(60)
            return f"value {id}"

        calls = [pool.submit(value, 7) for _ in range(20)]
        may_finish.set()
        assert {call.result() for call in calls} == {"value 7"}
        assert value.stats.loads == 1
        wait_for(lambda: value.explain(7) == ("value 7", "local copy"))
        assert value.get_many([7, 8]) == {7: "value 7", 8: "value 8"}
        cache.invalidate_tag("threads")
        value.invalidate(8)
        assert value.explain(7) == ("value 7", "just loaded")


async def test_cache_close_can_be_called_from_async_function(url: str) -> None:
    cache = Cache(url, timeout="1m")
    await trio.to_thread.run_sync(cache.blocking.set, "closed by a task", 1)
    cache.close()
    assert await trio.to_thread.run_sync(cache.blocking.get, "closed by a task") == 1
    cache.close()


def test_blocking_cache_supports_locks_and_rate_limits(url: str) -> None:
    with open_blocking_cache(url) as cache:
        with cache.lock("threads", lease="1m") as fence:
            assert fence > 0
            with pytest.raises(LockTimeoutError):
                cache.lock("threads", wait="10ms").__enter__()
        limit = cache.rate_limit("threads", "2/h")
        assert [bool(limit("ann")) for _ in range(3)] == [True, True, False]


def test_blocking_cache_supports_counters_and_leaderboards(url: str) -> None:
    with open_blocking_cache(url) as cache:
        views = cache.counter("thread views", parts=4)
        views.add("page 7", count=3)
        assert views.get("page 7") == 3
        chess = cache.leaderboard("thread chess")
        chess.add("ann", 5)
        assert [place.member for place in chess.top()] == ["ann"]
        with pytest.raises(AttributeError):
            chess.bottom()


def test_blocking_cache_supports_load_many_and_write_behind(url: str) -> None:
    rows = {1: "one", 2: "two"}
    with open_blocking_cache(url) as cache:

        @cache.of("thread row:{id}", ttl="1h")
        def row(id: int) -> str:
            raise AssertionError("load_many serves single calls, too")

        @row.load_many
        def load(ids: list[object]) -> dict[object, str]:
            return {id: text for id, text in rows.items() if id in ids}

        @row.writer(behind="1h")
        def save(changes: dict[int, str]) -> None:
            rows.update(changes)

        assert row.get_many([1, 2]) == {1: "one", 2: "two"}
        row.set(1, "new")
        assert (row(1), rows[1]) == ("new", "one")
        row.flush()
        assert rows[1] == "new"


def test_blocking_cache_applies_outbox_added_after_first_use(url: str) -> None:
    rows = {1: "one", 2: "two"}
    table = dict[int, str]()
    with open_blocking_cache(url) as cache:

        @cache.of("late row:{id}", ttl="1h")
        def row(id: int) -> str | Absent:
            return rows.get(id, ABSENT)

        row.warm([1, 2])
        assert row.stats.loads == 2

        @cache.outbox(every="10ms")
        def changed(done: Sequence[int]) -> dict[int, str]:
            for number in done:
                del table[number]
            return dict(table)

        rows[1] = "new"
        table[7] = row.key(1)
        wait_for(lambda: row(1) == "new")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.posix
def test_blocking_cache_reconnects_and_drops_local_copies_after_fork() -> None:
    with (
        start_clustrio() as server,
        open_blocking_cache(f"redis://127.0.0.1:{server.port}") as cache,
    ):

        @cache.of("fork:{id}", ttl="1h")
        def value(id: int) -> int:
            return os.getpid()

        @cache.of("fork copy:{id}", ttl="1h", local_ttl="1h")
        def copied(id: int) -> int:
            return os.getpid()

        assert value(1) == os.getpid()
        wait_for(lambda: copied.explain(1)[1] == "local copy")
        child = os.fork()
        if not child:
            # Several threads need the new connections at once.
            with ThreadPoolExecutor(4) as pool:
                found = list(pool.map(value, range(1, 5)))
            # The child receives no invalidations for its parent's local copies, so it must not use
            # them.
            is_right = found == [os.getppid(), *[os.getpid()] * 3] and copied.explain(1)[1] != (
                "local copy"
            )
            os._exit(0 if is_right else 1)
        assert os.waitpid(child, 0)[1] == 0
        assert value(2) == child


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.posix
def test_fork_waits_until_another_thread_has_started_the_event_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    is_starting = Event()
    is_forking = Event()
    enter = CacheState.__aenter__

    async def enter_slowly(self: CacheState) -> None:
        is_starting.set()
        assert is_forking.wait(60)
        await enter(self)
        has_started.append(True)

    has_started = list[bool]()
    monkeypatch.setattr(CacheState, "__aenter__", enter_slowly)
    # The hook that was registered last runs first.
    os.register_at_fork(before=is_forking.set)
    with Cache("redis://127.0.0.1:1") as cache, ThreadPoolExecutor() as pool:
        pool.submit(cache._loop.ensure_running)
        assert is_starting.wait(60)
        if not (child := os.fork()):
            os._exit(0 if has_started else 1)
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.posix
def test_cache_created_after_a_fork_without_hooks_does_not_use_the_parents_threads() -> None:
    program = """
import ctypes, os, signal, sys
from clustrio import Cache

parent = Cache(sys.argv[1], timeout="1m")
parent.blocking.set("parent", 1)
parent.close()  # Without hooks, the child could deadlock if another thread were running.
if not ctypes.PyDLL(None).fork():
    signal.alarm(60)
    cache = Cache(sys.argv[1], timeout="1m")
    cache._loop.call(sys.modules["trio"].to_thread.run_sync, int)
    os._exit(0)
sys.exit(os.wait()[1] != 0)
"""
    with start_clustrio() as server:
        # Looking up the hostname leaves an idle worker thread behind.
        url = f"redis://localhost:{server.port}"
        subprocess.run([sys.executable, "-c", program, url], check=True)


def test_log_handler_that_calls_the_cache_does_not_deadlock_closing_it() -> None:
    cache = Cache("redis://127.0.0.1:1", timeout="10ms")
    errors = list[str]()

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            try:
                cache.blocking.counter("errors").add(1)
            except CacheError as error:
                errors.append(str(error))

    with pytest.raises(UnavailableError):
        cache.blocking.invalidate("reported when the cache is closed")
    LOG.addHandler(handler := Handler())
    try:
        cache.close()
    finally:
        LOG.removeHandler(handler)
    assert "would deadlock" in errors[-1]


def test_blocking_cache_restarts_crashed_event_loop() -> None:
    with (
        start_clustrio() as server,
        open_blocking_cache(f"redis://127.0.0.1:{server.port}") as cache,
    ):
        value = cache.of("replaced:{id}", ttl="1m")(lambda id: id)
        assert value(1) == 1

        async def crash() -> None:
            raise RuntimeError("a defect in the cache")

        async def start() -> None:
            cache._loop._cache_state.start_background_task(crash)

        def answers() -> bool:
            with suppress(CacheError):
                return bool(value(2) == 2)
            return False

        thread = cache._loop._watchdog.thread
        cache._loop.call(start)
        wait_for(lambda: cache._loop._watchdog.thread is not thread or not answers())
        wait_for(answers)


def test_blocking_cache_raises_error_if_event_loop_fails_to_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with Cache("redis://127.0.0.1:1").blocking as cache:

        async def fail(self: CacheState) -> None:
            raise OSError("too many open files")

        monkeypatch.setattr(CacheState, "__aenter__", fail)
        with pytest.raises(OSError, match="too many"):
            cache.invalidate_tag("t")
