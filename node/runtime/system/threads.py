"""Run jobs in threads, and deliver their results via the data plane between requests.

A trio task would take several times as long. It would also have to wait to be scheduled at each
step, which takes milliseconds while clients keep the loop busy.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

from ...extensions.work import Done
from ...platforms import sockets, threads


class ReaderRegistry(Protocol):
    """The interface of the data plane for watching descriptors."""

    def add_reader(self, descriptor: int, on_readable: Callable[[], None]) -> None:
        """Call a function whenever a descriptor is readable."""

    def remove_reader(self, descriptor: int) -> None:
        """Stop watching a descriptor that is about to be closed."""


class Wakeup:
    """Wakes the event loop from any thread. The loop calls one queued function per pass."""

    def __init__(self, plane: ReaderRegistry) -> None:
        #: The channel holds one byte for each of these functions.
        self.due: deque[Callable[[], object]] = deque()
        self._ours, self._theirs = sockets.open_wakeup()
        self._plane = plane
        self._is_open = True
        #: Prevents a thread from writing to a descriptor that has been closed and possibly reused.
        self._closing = threads.Lock()
        plane.add_reader(self._ours, self._on_readable)

    def schedule(self, function: Callable[[], object]) -> bool:
        """Queue a function from any thread. Return False after `close`."""
        with self._closing:
            if self._is_open:
                self.due.append(function)
                sockets.write(self._theirs, b"!")
            return self._is_open

    def _on_readable(self) -> None:
        # This event may be stale, because events are also handled during long scripts.
        if self.due:
            sockets.read(self._ours, 1)
            self.due.popleft()()

    def close(self) -> None:
        """Close the channel. Queued functions are no longer called."""
        with self._closing:
            self._is_open = False
        self._plane.remove_reader(self._ours)
        sockets.close(self._ours)
        sockets.close(self._theirs)


class Threads:
    """A pool of threads that are started on demand."""

    def __init__(self, plane: ReaderRegistry, name: str, count: int) -> None:
        self._plane: Final = plane
        self._pool: Final = threads.Pool(name)
        self._count = count
        self._unfinished = 0
        self._wakeup: Wakeup | None = None

    def begin(self, job: Callable[[], Any], done: Done) -> None:
        """Run a job in a thread; the loop calls `done` with its result or its failure."""
        self._wakeup = wakeup = self._wakeup or Wakeup(self._plane)
        self._pool.grow_to(min(self._unfinished + 1, self._count))
        self._unfinished += 1
        self._pool.submit(job, partial(self._report, wakeup, done))

    def _report(
        self, wakeup: Wakeup, done: Done, result: Any, failure: BaseException | None
    ) -> bool:
        return wakeup.schedule(partial(self._finish, done, result, failure))

    def _finish(self, done: Done, result: Any, failure: BaseException | None) -> None:
        self._unfinished -= 1
        done(result, failure)

    def close(self, *, waits: bool) -> None:
        """Stop the threads, optionally waiting for their jobs. Results are discarded."""
        self._pool.close(waits=waits)
        if self._wakeup is not None:
            self._wakeup.close()
            self._wakeup = None
