"""Serve clients while trio is idle.

When all tasks are waiting, trio asks its clock how long to sleep. `ServeWhileIdleClock` uses this
hook to run the data plane for that time, and then returns 0 so that trio doesn't sleep. This halves
the CPU time of an unpipelined request, because trio's scheduler is involved neither in waking up
nor in going back to sleep.

This relies on trio's internals and on epoll. `DataPlane.run` serves the clients when those aren't
available, and whenever other tasks are busy.
"""

from typing import Any

import trio

from ...platforms import clocks, polling
from .dataplane import DataPlane


def _get_trio_runner() -> Any:
    """Return trio's internal runner, or None if it doesn't have the expected attributes."""
    # Trio has no public API for its poller, and collecting its public statistics takes as long as
    # serving a request.
    try:
        from trio._core._run import GLOBAL_RUN_CONTEXT
    except ImportError:
        return None
    runner = GLOBAL_RUN_CONTEXT.runner
    is_known = hasattr(runner, "runq") and hasattr(runner, "deadlines")
    return runner if is_known and hasattr(runner.io_manager, "_epoll") else None


class ServeWhileIdleClock(trio.abc.Clock):
    """A trio clock that serves the clients of a node instead of sleeping."""

    def __init__(self, plane: DataPlane) -> None:
        self._data_plane = plane
        self._trio_runner: Any = None

    def start_clock(self) -> None:
        """Look up trio's runner. Trio calls this when it starts."""
        self._trio_runner = _get_trio_runner() if self._data_plane.epoll_fd >= 0 else None

    def current_time(self) -> float:
        """Return the monotonic time in seconds."""
        return clocks.monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Serve clients until `deadline` if possible, and return how long trio should sleep."""
        remaining_s = deadline - self.current_time()
        if remaining_s <= 0 or self._trio_runner is None or not self._data_plane.is_running:
            return remaining_s
        # Normally trio's poller watches the clients' poller, on behalf of `DataPlane.run`. Reverse
        # that while trio is idle, so that I/O for any task ends `serve_while_trio_idle`. Epoll
        # doesn't allow cycles, so the original registration has to be removed first.
        clients = self._data_plane.epoll_fd
        poller = self._trio_runner.io_manager._epoll
        poller.unregister(clients)
        try:
            self._data_plane.serve_while_trio_idle(poller.fileno(), self._remaining_idle_s)
        finally:
            # Restore the registration as trio made it for `wait_readable`.
            poller.register(clients, polling.READABLE_ONESHOT)
        return 0

    def _remaining_idle_s(self) -> float:
        """Return the time until trio's next deadline, or 0 if a task has become runnable."""
        deadline: float = self._trio_runner.deadlines.next_deadline()
        return 0 if self._trio_runner.runq else deadline - clocks.monotonic()
