"""Tests for calls that the cache's thread can't serve, because it is blocked or is the caller."""

import gc
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import pytest

from clustrio import ABSENT, Cache, LockTimeoutError, UnavailableError
from clustrio.tools.cache.functions import background_loop, watchdog
from clustrio.tools.cache.storage.cache_state import CacheState

from ...support.waiting import GENEROUS_TIMEOUT_S, wait_for

pytestmark = pytest.mark.slow


@pytest.fixture
def cache() -> Iterator[Cache]:
    with Cache("memory:", timeout="1m") as cache:
        cache.blocking.set("started", True)
        yield cache


def in_cache_thread(cache: Cache, function: Callable[[], object]) -> None:
    """Schedule a function in the cache's thread, where the collector might run a finalizer."""
    cache._loop.ensure_running().trio_token.run_sync_soon(function)


@contextmanager
def impatience() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watchdog, "_WAIT_S", 0.01)
        yield


@contextmanager
def blocked(cache: Cache, *, waits_for_recovery: bool = True) -> Iterator[None]:
    """Make the cache's thread wait for a lock that this thread holds."""
    lock = threading.Lock()
    is_waiting = threading.Event()

    def use_lock() -> None:
        is_waiting.set()
        with lock:
            pass

    with lock, impatience():
        in_cache_thread(cache, use_lock)
        assert is_waiting.wait(GENEROUS_TIMEOUT_S)
        yield
    if waits_for_recovery:
        wait_for(lambda: cache.blocking.get("started"))


def test_cached_functions_call_their_loaders_while_the_thread_is_blocked(cache: Cache) -> None:
    @cache.of("plain:{id}", absent_if=KeyError)
    def plain(id: int) -> Any:
        return {1: "one"}[id]

    @cache.of("batched:{id}")
    def batched(id: int) -> Any:
        raise AssertionError("load_many replaces this function")

    def load_many(ids: list[object]) -> Mapping[object, Any]:
        return {1: "one"}

    @cache.of("strict:{id}", absent_if=KeyError)
    def strict(id: int) -> Any:
        raise AssertionError("load_many replaces this function")

    batched.load_many(load_many)
    strict.load_many(lambda ids: {id: load_many(ids)[id] for id in ids})
    with blocked(cache):
        for function in (plain, batched, strict):
            assert function(1) == "one"
            assert function.get_many([1, 2]) == {1: "one", 2: ABSENT}
        assert cache.blocking.get("started", "default") == "default"
    assert plain.explain(1) == ("one", "just loaded")


def test_only_the_first_call_waits_long_for_a_blocked_thread(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    counter = cache.blocking.counter("visits")
    with blocked(cache):
        with pytest.raises(UnavailableError):
            counter.add(1)
        with monkeypatch.context() as patch:
            patch.setattr(watchdog.Watchdog, "wait", lambda *_: pytest.fail("the call has waited"))
            with pytest.raises(UnavailableError):
                counter.add(1)
    assert counter.get(1) == 0, "a call that had failed was executed later"


def test_call_succeeds_right_after_the_contested_lock_is_released(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    with blocked(cache, waits_for_recovery=False):
        assert cache.blocking.get("started") is None
    monkeypatch.setattr(watchdog, "_PAUSES_MAX", 10_000)
    cache.blocking.invalidate("started")


def test_lock_is_not_acquired_while_the_thread_is_blocked(cache: Cache) -> None:
    with blocked(cache), pytest.raises(UnavailableError), cache.blocking.lock("job"):
        pytest.fail("the lock was granted")
    with cache.blocking.lock("job", wait="1m"):
        pass


def test_function_with_write_behind_fails_while_the_thread_is_blocked(cache: Cache) -> None:
    @cache.of("row:{id}")
    def row(id: int) -> str:
        return "older than the queue"

    row.writer(behind="1h")(lambda changes: None)
    with blocked(cache):
        with pytest.raises(UnavailableError):
            row(1)
        row.load_many(lambda ids: dict.fromkeys(ids, "older than the queue"))
        with pytest.raises(UnavailableError):
            row.get_many([1, 2])


def test_loader_runs_once_if_the_thread_blocks_after_it(cache: Cache) -> None:
    lock = threading.Lock()
    loads = []

    def ttl(value: str) -> int:
        with lock:
            return 60

    @cache.of("value", ttl=ttl)
    def value() -> str:
        loads.append(True)
        return "loaded"

    with lock, impatience():
        assert value() == "loaded"
    assert len(loads) == 1


@pytest.mark.parametrize("ids", [[1], [1, 2, 3]], ids=["call", "get_many"])
@pytest.mark.parametrize("blocks", ["before", "after"])
def test_batch_is_loaded_once_if_the_thread_blocks(
    cache: Cache, blocks: str, ids: list[int]
) -> None:
    lock = threading.Lock()
    loaded: list[list[object]] = []

    def ttl(value: int) -> int:
        with lock:
            return 60

    @cache.of("row:{id}", ttl=ttl)
    def row(id: int) -> object:
        raise AssertionError("load_many replaces this function")

    @row.load_many
    def load_many(ids: list[object]) -> Mapping[object, object]:
        loaded.append(ids)
        return {id: id for id in ids}

    with blocked(cache) if blocks == "before" else impatience(), lock:
        found = row.get_many(ids) if len(ids) > 1 else {1: row(1)}
    assert found == {id: id for id in ids}
    assert sum(map(len, loaded)) == len(ids)
    # A busy event loop may split a batch.
    assert blocks == "after" or loaded == [ids]


@pytest.mark.parametrize(
    "invalidate",
    [
        lambda cache, price: price.invalidate(1),
        lambda cache, price: price.set(1, "new"),
        lambda cache, price: cache.blocking.invalidate("price:1"),
        lambda cache, price: cache.blocking.set("price:1", "new"),
        lambda cache, price: cache.blocking.invalidate_tag("prices"),
    ],
    ids=["invalidate", "set", "invalidate-key", "set-key", "invalidate-tag"],
)
def test_invalidation_is_retried_once_the_thread_runs_again(
    cache: Cache, invalidate: Callable[[Cache, Any], None]
) -> None:
    database = {1: "old"}

    @cache.of("price:{id}", tags=["prices"], local_ttl="1h")
    def price(id: int) -> str:
        return database[id]

    wait_for(lambda: price.explain(1) == ("old", "local copy"))
    database[1] = "new"
    with blocked(cache):
        with pytest.raises(UnavailableError):
            invalidate(cache, price)
        assert price(1) == "new"
    pending = cache._cache_state.options.cross_loop_state.pending_invalidations
    wait_for(lambda: not pending.commands)
    assert price(1) == "new"


def test_thread_that_is_busy_does_not_count_as_blocked(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_done = False
    observations = []
    progress = watchdog.Watchdog._progress

    def observe(self: watchdog.Watchdog) -> object:
        nonlocal is_done
        observations.append(progress(self))
        is_done = len(observations) > 2 * watchdog._WAITS_WITHOUT_PROGRESS_MAX
        return observations[-1]

    def work() -> None:
        # Each step is observed in a frame of its own, and the loop answers no probe.
        count = len(observations)
        while len(observations) == count:
            pass
        if not is_done:
            work()

    monkeypatch.setattr(watchdog.Watchdog, "_progress", observe)
    monkeypatch.setattr(watchdog, "_WAIT_S", 0.1)
    in_cache_thread(cache, work)
    assert cache.blocking.get("started")


def test_generator_that_is_closed_in_the_caches_thread_releases_its_lock(cache: Cache) -> None:
    def rows() -> Iterator[int]:
        with cache.blocking.lock("job", lease="1h"):
            yield 1

    abandoned: Any = rows()
    next(abandoned)
    in_cache_thread(cache, abandoned.close)
    with cache.blocking.lock("job", wait="1m"):
        pass


def test_cache_can_be_closed_in_its_own_thread(
    cache: Cache, caplog: pytest.LogCaptureFixture
) -> None:
    thread = cache._loop._watchdog.thread
    assert thread is not None
    in_cache_thread(cache, cache.close)
    thread.join()
    assert not caplog.records


def test_lock_stays_held_if_nothing_refers_to_it(cache: Cache) -> None:
    cache.blocking.lock("leader").__enter__()
    gc.collect()
    with pytest.raises(LockTimeoutError), cache.blocking.lock("leader", wait="50ms"):
        pytest.fail("the lock has two holders")


def test_misused_lock_fails_immediately(cache: Cache) -> None:
    lock: Any = cache.blocking.lock("job")
    with pytest.raises(TypeError, match="not callable"):
        lock(print)
    with lock:
        pass
    with pytest.raises(RuntimeError, match="call `lock\\(\\)` again"), lock:
        pytest.fail("the lock was granted")


def test_close_returns_while_the_thread_is_blocked_and_takes_effect_later(cache: Cache) -> None:
    with blocked(cache, waits_for_recovery=False):
        cache.close()
    wait_for(lambda: not cache._loop.is_running)


def test_close_does_not_wait_if_it_interrupts_a_call(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal handler can run while this thread holds the lock that trio needs to stop."""
    wakeup = cache._loop.ensure_running().trio_token._reentry_queue.wakeup
    wake = type(wakeup).wakeup_thread_and_signal_safe
    interruptions = [cache.close]

    def wake_and_interrupt(self: Any) -> None:
        wake(self)
        if interruptions and threading.current_thread() is threading.main_thread():
            interruptions.pop()()

    with monkeypatch.context() as patch:
        patch.setattr(type(wakeup), "wakeup_thread_and_signal_safe", wake_and_interrupt)
        patch.setattr(watchdog.Watchdog, "wait", lambda *_: pytest.fail("close() has waited"))
        in_cache_thread(cache, lambda: None)
    wait_for(lambda: not cache._loop.is_running)


def test_close_stops_a_thread_whose_start_was_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    cache = Cache("memory:")
    is_closing = threading.Event()
    enter = CacheState.__aenter__
    join = threading.Thread.join

    async def enter_late(self: CacheState) -> None:
        is_closing.wait(GENEROUS_TIMEOUT_S)
        await enter(self)

    def interrupt(*_: object) -> None:
        wait_for(lambda: cache._loop._watchdog.thread)
        raise KeyboardInterrupt

    def announce_and_join(self: threading.Thread, timeout: float | None = None) -> None:
        is_closing.set()
        join(self, timeout)

    monkeypatch.setattr(CacheState, "__aenter__", enter_late)
    monkeypatch.setattr(background_loop, "wait", interrupt)
    monkeypatch.setattr(threading.Thread, "join", announce_and_join)
    with pytest.raises(KeyboardInterrupt), cache:
        cache.blocking.get("key")
    thread = cache._loop._watchdog.thread
    assert thread is not None
    assert not thread.is_alive()


def test_log_handler_gets_the_result_of_a_cached_function_during_an_outage() -> None:
    results = []

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            results.append((record.name, recipient()))

    with Cache("redis://127.0.0.1:1", timeout="10ms") as cache:
        cache._loop.ensure_running()

        @cache.of("recipient")
        def recipient() -> str:
            return "Ann"

        logging.root.addHandler(handler := Handler())
        try:
            # The cache's thread needs the handler's lock to log the outage.
            logging.getLogger("shop").error("something failed")
            wait_for(lambda: len(results) > 1)
        finally:
            logging.root.removeHandler(handler)
    assert results[:2] == [("shop", "Ann"), ("clustrio.cache", "Ann")]


SUSPENDED_PROGRAM = """
import os, signal, clustrio
from clustrio.tools.cache.functions import watchdog

def ttl(value):
    os.kill(os.getpid(), signal.SIGSTOP)
    return 60

cache = clustrio.Cache("memory:", timeout="1m")
cache.blocking.set("started", True)
watchdog._WAIT_S = 0.2
print(cache.of("value", ttl=ttl, hard_timeout="1m")(lambda: 1).explain()[1])
"""


@pytest.mark.posix
def test_suspending_the_whole_process_does_not_count_as_a_blocked_thread() -> None:
    command = [sys.executable, "-c", SUSPENDED_PROGRAM]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
        os.waitpid(program.pid, os.WUNTRACED)
        with pytest.raises(subprocess.TimeoutExpired):
            program.wait(0.2 * (watchdog._WAITS_WITHOUT_PROGRESS_MAX + 2))
        program.send_signal(signal.SIGCONT)
        assert program.communicate()[0] == "just loaded\n"
