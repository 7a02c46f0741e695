"""Schedule callbacks, chores and trio tasks between client requests.

    | pass | pass | callbacks | tasks | pass | gap | a step of a chore | tasks | pass |
    '--------- a slice -------'

The data plane serves clients in passes for a time slice of 2 ms, and then yields to trio's tasks.
Work that can't wait for the end of the slice has three options:

* `call_soon` runs a callback after the current pass, and ends the slice.
* A chore (`data/chores.py`) runs one step whenever there is a gap in client traffic, or when it is
  due its share of the time.
* `prioritize_trio_tasks` shortens each slice to one pass, so that a task with many steps finishes
  quickly.

A pass can't be interrupted, so it may overrun its slice by far. The tasks then get several turns in
a row. Opening a bus link takes dozens of turns, and would always time out if each of them had to
wait for a long pass.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from ...callbacks import do_nothing
from ...core import CLIENT_TIME_SLICE_NS
from ...data.chores import Chores
from ...platforms import clocks

#: The minimum length of a gap. A client that sends requests back to back pauses for less.
_TRAFFIC_GAP_MIN_S: Final = 0.0001
#: With fewer reads than this since the last gap, no client is that busy, so chores needn't wait.
_BUSY_TRAFFIC_MIN_READS: Final = 4
#: Trio's tasks get one turn for each such period by which the clients overrun their slice.
_OVERRUN_PER_TASK_TURN_NS: Final = 5 * CLIENT_TIME_SLICE_NS
_TASK_TURNS_MAX: Final = 16


class Scheduler:
    """The callbacks, chores and urgent tasks of one data plane."""

    def __init__(
        self, chores: Chores, interrupt: Callable[[], None], count_reads: Callable[[], int]
    ) -> None:
        #: Makes the data plane run the scheduler after the current pass, starting one if needed.
        self._interrupt_data_plane = interrupt
        chores.on_wake = interrupt
        self._chores = chores
        self._get_read_count = count_reads
        self._reads_at_last_traffic_gap = 0
        #: The callbacks for the end of this pass.
        self.ready_callbacks: deque[Callable[[], object]] = deque()
        #: The chores that are waiting for a gap in client traffic.
        self.waiting_chores = chores.awake_chores
        self.urgent_task_count = 0
        self.slice_deadline_ns = 0
        self._slice_started_ns = 0

    # --- scheduling work --------------------------------------------------------------------------

    def call_soon(self, callback: Callable[[], object] = do_nothing) -> None:
        """Run `callback`, if given, after the current pass, and then yield to trio's tasks."""
        self.ready_callbacks.append(callback)
        self._interrupt_data_plane()

    @contextmanager
    def prioritize_trio_tasks(self) -> Iterator[None]:
        """Yield to trio's tasks after every pass. This is free while they are all waiting."""
        self.urgent_task_count += 1
        try:
            yield
        finally:
            self.urgent_task_count -= 1

    # --- for the data plane ----------------------------------------------------------------------

    def start_time_slice(self) -> None:
        """Start a new time slice after trio's tasks have run."""
        self._slice_started_ns = clocks.monotonic_ns()
        self.slice_deadline_ns = self._slice_started_ns + (
            0 if self.urgent_task_count else CLIENT_TIME_SLICE_NS
        )

    def missed_task_turns(self, now_ns: int) -> int:
        """Return how many turns trio's tasks have missed, which is 0 after a normal slice."""
        overrun_ns = max(0, now_ns - self._slice_started_ns - CLIENT_TIME_SLICE_NS)
        return min(overrun_ns // _OVERRUN_PER_TASK_TURN_NS, _TASK_TURNS_MAX)

    async def make_up_task_turns(self, count: int, slice_end_ns: int) -> None:
        """Yield to trio up to `count` times, but for no longer than the slice has lasted."""
        deadline_ns = slice_end_ns + (slice_end_ns - self._slice_started_ns)
        for _ in range(count):
            if clocks.monotonic_ns() >= deadline_ns:
                return
            await trio.lowlevel.checkpoint()

    def min_traffic_gap_s(self) -> float:
        """Return how long the clients must be silent before that counts as a gap."""
        # Use abs(), because CONFIG RESETSTAT resets the counter.
        return (
            _TRAFFIC_GAP_MIN_S
            if abs(self._get_read_count() - self._reads_at_last_traffic_gap)
            >= _BUSY_TRAFFIC_MIN_READS
            else 0
        )

    def chore_due_ns(self) -> int:
        """Return the time at which a waiting chore must run even without a gap."""
        return clocks.monotonic_ns() + self._chores.ns_until_next_due()

    def run_chores(self, *, is_gap: bool) -> None:
        """Run the chores that are due, or the next step if there is a gap in the traffic."""
        if not is_gap or self._chores.ns_until_next_due() <= 0:
            self._chores.run_due()
            return
        if self.min_traffic_gap_s():
            self._reads_at_last_traffic_gap = self._get_read_count()
        self._chores.run_next()

    def run_ready_callbacks(self) -> None:
        """Run the callbacks that are ready. They may wake tasks, so this ends the slice."""
        while self.ready_callbacks:
            self.slice_deadline_ns = 0
            self.ready_callbacks.popleft()()
