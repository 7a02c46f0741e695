"""Work in threads, whose results the loop gets."""

import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from clustrio.node.runtime.system.threads import Threads

from ...support.platforms import is_readable
from ...support.waiting import PATIENCE_S


class Plane:
    """A loop without clients."""

    def add_reader(self, descriptor: int, on_readable: Callable[[], None]) -> None:
        self.descriptor, self.on_readable = descriptor, on_readable

    def remove_reader(self, descriptor: int) -> None:
        assert descriptor == self.descriptor

    def run_pass(self) -> None:
        assert is_readable(self.descriptor, PATIENCE_S)
        self.on_readable()


@pytest.fixture
def pool() -> Iterator[tuple[Plane, Threads]]:
    plane = Plane()
    threads = Threads(plane, "test", 2)
    yield plane, threads
    threads.close(waits=True)


def test_the_loop_gets_results_and_failures(pool: tuple[Plane, Threads]) -> None:
    (plane, threads), seen = pool, list[Any]()
    for job in (partial(int, "1"), partial(int, "x"), threading.get_ident):
        threads.begin(job, lambda result, failure: seen.append((result, type(failure))))
        plane.run_pass()
    assert seen[:2] == [(1, type(None)), (None, ValueError)]
    assert seen[2][0] != threading.get_ident()


def test_a_long_script_may_have_picked_up_a_result_in_the_same_pass(
    pool: tuple[Plane, Threads],
) -> None:
    (plane, threads), seen = pool, list[Any]()
    threads.begin(int, lambda *outcome: seen.append(outcome))
    plane.run_pass()
    assert not is_readable(plane.descriptor)
    plane.on_readable()  # This must not wait for another wakeup.
    assert seen == [(0, None)]


def test_as_many_jobs_run_at_once_as_there_are_threads(pool: tuple[Plane, Threads]) -> None:
    (plane, threads), both, seen = pool, threading.Barrier(2, timeout=PATIENCE_S), set[Any]()

    def meet() -> int:
        both.wait()
        return threading.get_ident()

    for _ in range(6):
        threads.begin(meet, lambda result, failure: seen.add(failure or result))
    for _ in range(6):
        plane.run_pass()
    assert [*map(type, seen)] == [int, int]


def test_a_job_can_outlast_the_node() -> None:
    has_begun, is_closed, seen = threading.Event(), threading.Event(), list[Any]()

    def work() -> None:
        seen.append(threading.current_thread())
        has_begun.set()
        is_closed.wait(PATIENCE_S)

    threads = Threads(Plane(), "test", 1)
    threads.begin(work, lambda *outcome: seen.append(outcome))
    assert has_begun.wait(PATIENCE_S)
    threads.close(waits=False)
    is_closed.set()
    seen.pop().join(PATIENCE_S)
    assert not seen
