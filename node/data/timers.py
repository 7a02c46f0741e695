"""Deadlines for the parts of a node, so that a node with nothing to do runs no code.

    timer = timers.add("pauses", self._resume_clients, self._pause_end_ms)
    timer.update()  # whenever the deadline may have become earlier

There are three ways to run periodic work:

* `add` is for work with a deadline.
* `add_ticker` runs on every *tick* (`hz` times per second) while something is in progress.
* `add_check` is for measurements that no single event triggers, such as memory usage. All checks
  run together once per second, and on the next tick after `request_checks` or a burst of requests.
  Those that only measure the effects of requests are mostly skipped while the node is idle.

A timer's function must do nothing if it is called early, which tests and simulations verify. In a
server, the data plane runs the timers between two passes.
"""

from collections.abc import Callable
from operator import attrgetter
from typing import Final

from ..callbacks import do_nothing
from .clock import Clock

CHECK_INTERVAL_MS: Final = 1000
#: A node is idle after this many checks without activity, and then measures once in as many checks.
_CHECKS_UNTIL_IDLE: Final = 5
#: All deadlines are recomputed this often, so that a missing `update` can't hang a client forever.
_UPDATE_ALL_INTERVAL_MS: Final = 10_000
#: Smaller differences can result from reading the two clocks one after the other.
_WALL_CLOCK_STEP_MIN_MS: Final = 20
NEVER_MS: Final = 1 << 62
_DUE_MS: Final = attrgetter("due_ms")


class Timer:
    """A function, and the monotonic time at which it has to run."""

    __slots__ = ("_timers", "compute_due_ms", "due_ms", "is_essential", "name", "run")

    def __init__(
        self,
        timers: Timers,
        name: str,
        run: Callable[[], object],
        compute_due_ms: Callable[[], int],
        is_essential: bool,
    ) -> None:
        self._timers = timers
        self.name = name
        self.run = run
        #: Returns when the part has work to do, or `NEVER_MS`. It has no other effect.
        self.compute_due_ms = compute_due_ms
        #: Whether the timer also runs while the data is loading, and after DEBUG PAUSE-CRON.
        self.is_essential = is_essential
        self.due_ms = NEVER_MS

    def update(self) -> None:
        """Recompute the deadline. A timer that is already due stays due."""
        timers = self._timers
        clock = timers.clock
        if abs(clock.now_ms - clock.monotonic_ms - timers.wall_offset_ms) > _WALL_CLOCK_STEP_MIN_MS:
            # No single offset describes all deadlines now, even if the clock jumps back.
            timers.wall_offset_ms = NEVER_MS
        if self.due_ms > clock.monotonic_ms:
            was_next = self.due_ms == timers.next_due_ms
            self.due_ms = self.compute_due_ms()
            if self.due_ms < timers.next_due_ms:
                timers.next_due_ms = self.due_ms
                timers.on_earlier_deadline()
            elif was_next and self.due_ms > timers.next_due_ms:
                timers.next_due_ms = min(map(_DUE_MS, timers.all))


class Timers:
    """All timers and checks of a node."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        #: The time between two ticks.
        self.tick_ms = 100
        #: No timer is due before this monotonic time.
        self.next_due_ms = NEVER_MS
        #: Called when `next_due_ms` is lowered.
        self.on_earlier_deadline: Callable[[], object] = do_nothing
        #: Returns whether only the essential timers may run.
        self.is_suspended: Callable[[], bool] = bool
        #: Called after each burst of requests.
        self.burst_listeners: list[Callable[[], object]] = [self.request_checks]
        self.all: list[Timer] = []
        #: Returns a value that changes with the data, and with a noticeable amount of requests.
        self.get_activity: Callable[[], object] = do_nothing
        #: Whether the latest checks have skipped the measurements.
        self.is_idle = False
        self._last_activity: object = None
        self._checks_without_activity = 0
        #: The functions, and whether each is a measurement.
        self._checks: list[tuple[Callable[[], object], bool]] = []
        self._are_checks_requested = True
        #: Ticks are counted from here, so that the nodes on a host don't all wake up together.
        self._origin_ms = clock.monotonic_ms
        self._all_updated_at_ms = clock.monotonic_ms
        #: The Unix time minus the monotonic time, with which all deadlines were computed. It is
        #: `NEVER_MS` if they were computed with different offsets, so the next run recomputes them.
        self.wall_offset_ms = clock.now_ms - clock.monotonic_ms
        self._check_timer = self.add("checks", self._run_checks, self._checks_due_ms)
        self._check_timer.update()

    # --- adding work ------------------------------------------------------------------------------

    def add(
        self,
        name: str,
        run: Callable[[], object],
        compute_due_ms: Callable[[], int],
        *,
        is_essential: bool = False,
    ) -> Timer:
        """Register a timer, which has no deadline until its first `update`. See `Timer`."""
        timer = Timer(self, name, run, compute_due_ms, is_essential)
        self.all.append(timer)
        return timer

    def add_ticker(
        self,
        name: str,
        run: Callable[[], object],
        is_needed: Callable[[], object],
        *,
        interval_ms: int = 0,
        is_essential: bool = False,
    ) -> Timer:
        """Register a timer that runs on every tick, or every `interval_ms`, while it is needed."""
        return self.add(
            name,
            run,
            lambda: self.next_tick_ms(interval_ms) if is_needed() else NEVER_MS,
            is_essential=is_essential,
        )

    def add_check(self, run: Callable[[], object], *, is_measurement: bool = False) -> None:
        """Register a function that runs once per second. An idle node skips most measurements."""
        self._checks.append((run, is_measurement))

    def request_checks(self) -> None:
        """Run the checks on the next tick."""
        if not self._are_checks_requested:
            self._are_checks_requested = True
            self._check_timer.update()

    # --- computing deadlines ----------------------------------------------------------------------

    def next_tick_ms(self, interval_ms: int = 0, not_before_ms: int = 0) -> int:
        """Return the time of the next tick, or of the next multiple of `interval_ms`.

        Timers that use this fire together, and a wakeup costs more than most timers do.
        """
        interval_ms = interval_ms or self.tick_ms
        after_ms = max(self.clock.monotonic_ms, not_before_ms - 1)
        return after_ms + interval_ms - (after_ms - self._origin_ms) % interval_ms

    def from_unix_ms(self, time_ms: int) -> int:
        """Convert a time in terms of `Clock.now_ms` to a monotonic time."""
        return time_ms - self.clock.now_ms + self.clock.monotonic_ms

    def from_unfrozen_ms(self, time_ms: int) -> int:
        """Convert a time in terms of `Clock.unfrozen_now_ms` to a monotonic time."""
        clock = self.clock
        return time_ms + clock.test_time_shift_ms - clock.now_ms + clock.monotonic_ms

    def _checks_due_ms(self) -> int:
        return self.next_tick_ms(0 if self._are_checks_requested else CHECK_INTERVAL_MS)

    # --- running ----------------------------------------------------------------------------------

    def update_all(self) -> None:
        """Recompute all deadlines, for example after a change of the configuration."""
        self._all_updated_at_ms = self.clock.monotonic_ms
        self.wall_offset_ms = self.clock.now_ms - self.clock.monotonic_ms
        for timer in self.all:
            timer.update()

    def update_if_clock_has_jumped(self) -> None:
        """Recompute all deadlines if the Unix time has been changed."""
        offset_ms = self.clock.now_ms - self.clock.monotonic_ms
        if abs(offset_ms - self.wall_offset_ms) > _WALL_CLOCK_STEP_MIN_MS:
            self.update_all()

    def run_due(self, *, includes_early: bool = False) -> None:
        """Run the timers that are due, or with `includes_early`, all timers."""
        now_ms = self.clock.monotonic_ms
        if now_ms >= self._all_updated_at_ms + _UPDATE_ALL_INTERVAL_MS:
            self.update_all()
        self.update_if_clock_has_jumped()
        self._are_checks_requested |= includes_early
        for timer in self.all:
            if timer.due_ms > now_ms and not includes_early:
                continue
            if timer.is_essential or not self.is_suspended():
                timer.run()
                timer.due_ms = max(timer.compute_due_ms(), now_ms + 1)
            else:
                timer.due_ms = self.next_tick_ms()
        self.next_due_ms = min(map(_DUE_MS, self.all))

    def _run_checks(self) -> None:
        activity = self.get_activity()
        if self._are_checks_requested or activity != self._last_activity:
            self._last_activity = activity
            self._checks_without_activity = 0
        self._are_checks_requested = False
        self._checks_without_activity += 1
        periods, remainder = divmod(self._checks_without_activity, _CHECKS_UNTIL_IDLE)
        self.is_idle = bool(periods and remainder)
        for check, is_measurement in self._checks:
            if not (is_measurement and self.is_idle):
                check()
