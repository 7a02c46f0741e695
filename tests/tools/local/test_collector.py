"""An application's finalizers run in its main thread, and may use an embedded server."""

import gc
import itertools
import operator
import threading
import weakref
from collections.abc import Callable, Iterator

import pytest

from clustrio import Server
from clustrio.node.platforms import forking, hosting
from clustrio.node.platforms.hosting import SUSPENDED_GC_THRESHOLD_OFFSET
from clustrio.node.runtime.system.garbage import collect_young_garbage
from clustrio.tools.local import background_gc
from clustrio.tools.local.background_gc import collecting_in_background

from ...support.waiting import GENEROUS_TIMEOUT_S, wait_for

GC_THRESHOLDS = (100, 2, 2)


@pytest.fixture(autouse=True)
def _frequent_collections(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    # Use a new collector, because a server that other tests share may be using the real one.
    shared = background_gc._COLLECTOR
    with shared._lock:
        monkeypatch.setattr(
            background_gc, "_COLLECTOR", background_gc._BackgroundGarbageCollector()
        )
        monkeypatch.setattr(background_gc, "_COLLECTION_INTERVAL_S", 0.001)
        before = gc.get_threshold()
        gc.set_threshold(*GC_THRESHOLDS)
        monkeypatch.setattr(shared._generations, "collect", lambda: None)
        yield
        gc.set_threshold(*before)


class ReferenceCycle:
    """An object that only the garbage collector can free."""

    def __init__(self, finalize: Callable[[], object]) -> None:
        self.cycle = self
        self.finalize = finalize

    def __del__(self) -> None:
        self.finalize()


def allocate(kept: list[object]) -> None:
    kept += [[] for _ in range(10 * GC_THRESHOLDS[0])]


@pytest.mark.parametrize("collects_explicitly", [False, True])
def test_finalizer_can_send_a_command_although_the_server_thread_allocates(
    collects_explicitly: bool,
) -> None:
    replies: list[object] = []
    kept: list[object] = []
    with Server() as server:
        client = server.client()
        node = server._node_thread
        assert node is not None

        def finalize() -> None:
            if not replies:
                is_deadlock = threading.current_thread() is node.thread
                replies.append("deadlock" if is_deadlock else client.ping())

        def create_garbage(_: object) -> None:
            ReferenceCycle(finalize)
            if collects_explicitly:
                collect_young_garbage()
            allocate(kept)

        def has_replied() -> bool:
            # A cycle survives in an older generation if a collection runs while it is being built.
            node.run_in_thread(create_garbage)
            return bool(replies)

        wait_for(has_replied)
    assert replies == [True]
    assert gc.get_threshold() == GC_THRESHOLDS


def test_old_garbage_is_collected_when_the_heap_grows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_gc, "_FULL_COLLECTION_GROWTH_FACTOR", 1.001)
    finalized = threading.Event()
    kept: list[object] = []
    with collecting_in_background():
        cycle = ReferenceCycle(finalized.set)
        gc.collect(1)
        del cycle

        def is_collected() -> bool:
            allocate(kept)
            return finalized.is_set()

        wait_for(is_collected)


def while_main_thread_is_blocked(function: Callable[[], object]) -> None:
    """Call a function in another thread, during which the main thread runs no Python code."""
    may_start, has_ended = threading.Lock(), threading.Lock()

    def run() -> None:
        may_start.acquire()
        try:
            function()
        finally:
            has_ended.release()

    may_start.acquire()
    has_ended.acquire()
    thread = threading.Thread(target=run)
    thread.start()
    # Unlike two statements, this leaves no moment between the calls for a pending call to run.
    list(map(operator.methodcaller("__call__"), [may_start.release, has_ended.acquire]))
    thread.join()


def test_garbage_of_the_main_thread_waits_for_it_however_much_there_is(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(background_gc, "_OVERDUE_OBJECT_COUNT", 2000)
    # The main thread may be filling a large buffer, or a server may be storing large values.
    sizes = itertools.count(step=10**9)
    monkeypatch.setattr(background_gc, "resident_bytes", sizes.__next__)
    gc.set_threshold(2000)
    threads: list[threading.Thread] = []
    kept: list[object] = []

    def block() -> None:
        rounds = threading.Semaphore(0)
        is_due = background_gc._is_collection_due

        def count_round() -> bool:
            rounds.release()
            return is_due()

        with monkeypatch.context() as patch:
            patch.setattr(background_gc, "_is_collection_due", count_round)
            gc.enable()
            for _ in range(5):
                assert rounds.acquire(timeout=GENEROUS_TIMEOUT_S)

    with collecting_in_background():
        gc.disable()
        ReferenceCycle(lambda: threads.append(threading.current_thread()))
        for _ in range(10):
            allocate(kept)
        while_main_thread_is_blocked(block)
        wait_for(lambda: threads)
    assert threads == [threading.main_thread()]


@pytest.mark.parametrize(("object_count", "object_bytes"), [(2000, 0), (10**9, 1000)])
def test_garbage_of_workers_is_collected_while_the_main_thread_is_blocked(
    monkeypatch: pytest.MonkeyPatch, object_count: int, object_bytes: int
) -> None:
    monkeypatch.setattr(background_gc, "_OVERDUE_OBJECT_COUNT", object_count)
    monkeypatch.setattr(background_gc, "_OVERDUE_BYTES", 1_000_000)
    monkeypatch.setattr(background_gc, "resident_bytes", lambda: object_bytes * gc.get_count()[0])
    finalized = threading.Event()
    threads: list[str] = []

    def finalize() -> None:
        threads.append(threading.current_thread().name)
        finalized.set()

    def create_garbage() -> bool:
        for _ in range(200):
            ReferenceCycle(finalize)
        return finalized.is_set()

    with collecting_in_background():
        while_main_thread_is_blocked(lambda: wait_for(create_garbage, poll_s=0.001))
    assert threads[0] == background_gc.THREAD_NAME


def test_main_thread_does_not_collect_while_it_controls_a_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It may hold a lock that the server needs before it can reply to a finalizer."""
    finalized = threading.Event()
    kept: list[object] = []

    def create_garbage(_: object) -> None:
        ReferenceCycle(finalized.set)
        allocate(kept)
        call_count = len(calls)
        wait_for(lambda: finalized.is_set() or len(calls) > call_count + 1)
        assert not finalized.is_set()

    calls: list[object] = []
    call = background_gc._COLLECTOR._main_thread_call
    function = call._function
    monkeypatch.setattr(call, "_function", lambda frame: calls.append(function(frame)))
    with Server() as server:
        assert server._node_thread is not None
        server._node_thread.run_in_thread(create_garbage)
        wait_for(finalized.is_set)


@pytest.mark.parametrize("turn_off", [gc.disable, lambda: gc.set_threshold(0)])
def test_requested_collection_is_skipped_if_the_application_has_turned_it_off(
    turn_off: Callable[[], None],
) -> None:
    with collecting_in_background():
        turn_off()
        try:
            cycle = weakref.ref(ReferenceCycle(lambda: None))
            kept: list[object] = []
            allocate(kept)
            background_gc._COLLECTOR._run_in_main_thread(None)
            assert cycle() is not None
        finally:
            gc.enable()


def test_exception_in_main_thread_call_is_raised_there_and_later_calls_still_work() -> None:
    def interrupt(_: object) -> None:
        raise KeyboardInterrupt

    call = hosting.MainThreadCall(interrupt)
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012
            call.request()
            wait_for(lambda: False)


def test_gc_threshold_is_restored_when_last_server_stops() -> None:
    with collecting_in_background():
        with collecting_in_background():
            gc.set_threshold(123)
            wait_for(lambda: gc.get_threshold()[0] > SUSPENDED_GC_THRESHOLD_OFFSET)
        assert gc.get_threshold()[0] > SUSPENDED_GC_THRESHOLD_OFFSET
    assert gc.get_threshold() == (123, *GC_THRESHOLDS[1:])


def test_application_can_save_and_restore_the_gc_threshold() -> None:
    with collecting_in_background():
        saved = gc.get_threshold()
        gc.set_threshold(123)
        wait_for(lambda: gc.get_threshold()[0] != 123)
        gc.set_threshold(*saved)
    assert gc.get_threshold() == GC_THRESHOLDS


@pytest.mark.posix
@pytest.mark.slow
def test_forked_child_reenables_automatic_garbage_collection() -> None:
    forking.register_at_fork(after_in_child=background_gc._COLLECTOR.after_fork)
    with collecting_in_background():
        reply, _ = forking.call_in_child(lambda: b"%d" % gc.get_threshold()[0])
    assert int(reply) == GC_THRESHOLDS[0]
