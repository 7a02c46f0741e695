"""Work in other threads, whose results the data plane picks up between two requests.

A task of trio would take several times as long. And it has to wait for its turn at each of its
steps, which takes milliseconds while clients keep the loop busy.
"""

import os
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, Protocol

from ..extensions.work import Done


class Attendant(Protocol):
    """Watches descriptors: the data plane."""

    def attend(self, descriptor: int, on_readable: Callable[[], None]) -> None:
        """Call a function whenever a descriptor is readable."""


class Threads:
    """Some threads, which start when they are needed."""

    def __init__(self, plane: Attendant, name: str, count: int) -> None:
        self._plane: Final = plane
        self._name, self._count = name, count
        self._threads: list[threading.Thread] = []
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Done] | None] = SimpleQueue()
        self._unfinished = 0
        #: What the loop has to call. A pipe has a byte for each.
        self._due: deque[Callable[[], None]] = deque()
        self._pipe: tuple[int, ...] = ()
        #: No thread may write to a descriptor that has been closed, and belongs to another file.
        self._closing = threading.Lock()

    def begin(self, job: Callable[[], Any], done: Done) -> None:
        """Run a job in a thread; the loop calls `done` with its result or its failure."""
        self._open()
        if len(self._threads) < min(self._unfinished + 1, self._count):
            thread = threading.Thread(target=self._work, name=self._name, daemon=True)
            thread.start()
            self._threads.append(thread)
        self._unfinished += 1
        self._jobs.put((job, done))

    def soon(self, function: Callable[[], None]) -> None:
        """Have the loop call a function. It calls one in each pass, so clients are served, too."""
        self._open()
        self._ring(function)

    def _open(self) -> None:
        if not self._pipe:
            self._pipe = os.pipe()
            self._plane.attend(self._pipe[0], self._on_readable)

    def _ring(self, function: Callable[[], None]) -> None:
        self._due.append(function)
        os.write(self._pipe[1], b"!")

    def _on_readable(self) -> None:
        os.read(self._pipe[0], 1)
        self._due.popleft()()

    def _work(self) -> None:
        while self._do(self._jobs.get()):
            pass

    def _do(self, order: tuple[Callable[[], Any], Done] | None) -> bool:
        """Run a job, and keep none of its data; returns whether to wait for another one."""
        if order is None:
            return False
        job, done = order
        try:
            finish = partial(self._finish, done, job(), None)
        except BaseException as failure:
            finish = partial(self._finish, done, None, failure)
        with self._closing:
            if self._pipe:
                self._ring(finish)
            return bool(self._pipe)

    def _finish(self, done: Done, result: Any, failure: BaseException | None) -> None:
        self._unfinished -= 1
        done(result, failure)

    def close(self, *, waits: bool) -> None:
        """End the threads, and perhaps wait for their jobs. Nobody hears of the results."""
        for _ in self._threads:
            self._jobs.put(None)
        for thread in self._threads if waits else ():
            thread.join()
        with self._closing:
            pipe, self._pipe = self._pipe, ()
        for descriptor in pipe:
            os.close(descriptor)
