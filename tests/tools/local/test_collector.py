"""An application's finalizers may use an embedded server."""

import gc
import threading
from collections.abc import Callable, Iterator

import pytest

from clustrio import Server
from clustrio.node.platforms import forking
from clustrio.node.runtime.system.garbage import collect_young_garbage
from clustrio.tools.local import background_gc
from clustrio.tools.local.background_gc import collecting_in_background

from ...support.waiting import wait_for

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


def test_gc_threshold_is_restored_when_last_server_stops() -> None:
    with collecting_in_background():
        with collecting_in_background():
            gc.set_threshold(123)
            wait_for(lambda: gc.get_threshold()[0] == 0)
        assert gc.get_threshold()[0] == 0
    assert gc.get_threshold() == (123, *GC_THRESHOLDS[1:])


@pytest.mark.posix
@pytest.mark.slow
def test_forked_child_reenables_automatic_garbage_collection() -> None:
    forking.register_at_fork(after_in_child=background_gc._COLLECTOR.after_fork)
    with collecting_in_background():
        reply, _ = forking.call_in_child(lambda: b"%d" % gc.get_threshold()[0])
    assert int(reply) == GC_THRESHOLDS[0]
