"""Run background work ("chores") in small steps between requests.

    expiry = chores.add("expiry", step, backlog, high_backlog=100_000)
    expiry.wake()

Chores can use all of a node's idle time. Under load, each chore gets a share of the time that grows
with its backlog. A step never runs inside a command, a script or a transaction. In a server,
`runtime/clients/scheduler.py` runs the steps.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from ..callbacks import do_nothing

#: Time limit for a single step. Clients are blocked while a step runs.
CHORE_STEP_MAX_NS: Final = 500_000
#: Default for the minimum share of a busy node's time that a chore receives.
MIN_TIME_SHARE: Final = 0.05
#: Combined share of all chores when they are far behind.
_MAX_TIME_SHARE: Final = 0.6
#: Time limit for a turn (a run of consecutive steps), after which clients are served again.
_TURN_BASE_NS: Final = 1_000_000
#: A turn may last as long as the preceding pass over the clients, up to this limit. Otherwise, long
#: pipelines would write keys faster than they can be expired.
_TURN_MAX_NS: Final = 25_000_000

#: A step works until its argument returns True, but always makes some progress. It returns True if
#: it can continue immediately, or False if it's finished or waiting for something.
ChoreStep = Callable[[Callable[[], bool]], bool]

_BY_DUE_TIME: Final = attrgetter("due_ns")


@dataclass(slots=True, eq=False)
class Chore:
    """A background task. It sleeps until it's woken, and whenever a step returns False."""

    name: str
    step: ChoreStep
    #: Returns the amount of remaining work in any unit, such as keys. Must be cheap to call.
    measure_backlog: Callable[[], int]
    #: The backlog at which the chore receives the maximum share of time. May change at any time.
    backlog_for_max_share: int
    #: The share of time that the chore is guaranteed under any load.
    min_time_share: float
    #: The LATENCY event under which slow steps are recorded, if any.
    latency_event: str
    #: Whether clients must be served between any two of its steps.
    is_once_per_turn: bool
    _on_wake: Callable[[Chore], None]
    is_awake: bool = False
    #: When the next step is due, even if clients are waiting.
    due_ns: int = 0
    step_count: int = 0
    spent_ns: int = 0
    longest_step_ns: int = 0

    def wake(self) -> None:
        """Schedule the chore. This is cheap if the chore is already awake.

        Other threads must pass this method to the event loop instead of calling it.
        """
        if not self.is_awake:
            self.is_awake = True
            self._on_wake(self)


class Chores:
    """A node's chores, and the logic that decides which one runs next."""

    def __init__(self, timer: Callable[[], int]) -> None:
        self.timer = timer
        #: When the clients last got their turn while a chore was awake.
        self._last_chore_turn_ended_ns = 0
        self._by_name: dict[str, Chore] = {}
        #: The chores that are waiting to run.
        self.awake_chores: list[Chore] = []
        #: Called when a chore wakes up.
        self.on_wake: Callable[[], object] = do_nothing
        #: Called when a chore falls asleep with a backlog, so that `wake_those_with_backlog` is
        #: called soon.
        self.on_stall: Callable[[], object] = do_nothing
        #: Called after each step, to deliver its effects.
        self.after_step: Callable[[], object] = do_nothing
        #: Called with a step's `latency_event` and its duration in milliseconds.
        self.record_latency: Callable[[str, int], None] = lambda event, milliseconds: None

    def add(
        self,
        name: str,
        step: ChoreStep,
        backlog: Callable[[], int],
        *,
        high_backlog: int,
        share: float = MIN_TIME_SHARE,
        latency_event: str = "",
        is_once_per_turn: bool = False,
    ) -> Chore:
        """Register a chore, initially asleep. See `Chore` for the arguments."""
        assert name not in self._by_name, name
        chore = Chore(
            name, step, backlog, high_backlog, share, latency_event, is_once_per_turn, self._on_wake
        )
        self._by_name[name] = chore
        return chore

    def __getitem__(self, name: str) -> Chore:
        return self._by_name[name]

    def __iter__(self) -> Iterator[Chore]:
        return iter(self._by_name.values())

    @property
    def has_scheduler(self) -> bool:
        """Whether chores run by themselves. An in-memory node has to call `run_until` instead."""
        return self.on_wake is not do_nothing

    def _on_wake(self, chore: Chore) -> None:
        # A chore doesn't accumulate credit while it sleeps.
        now_ns = self.timer()
        chore.due_ns = max(chore.due_ns, now_ns)
        if not self.awake_chores:
            self._last_chore_turn_ended_ns = now_ns
        self.awake_chores.append(chore)
        self.on_wake()

    def wake_those_with_backlog(self) -> None:
        """Wake the chores that have a backlog."""
        for chore in self._by_name.values():
            if not chore.is_awake and chore.measure_backlog():
                chore.wake()

    def reset_counts(self) -> None:
        """Reset the statistics, for CONFIG RESETSTAT."""
        for chore in self:
            chore.step_count = 0
            chore.spent_ns = 0
            chore.longest_step_ns = 0

    # --- turns -----------------------------------------------------------------------------------

    def ns_until_next_due(self) -> int:
        """Return the time until the next step is due. At least one chore must be awake."""
        return min(chore.due_ns for chore in self.awake_chores) - self.timer()

    def run_next(self) -> None:
        """Run one step, even if it isn't due. Call this when no client is waiting."""
        if self.awake_chores:
            self._last_chore_turn_ended_ns = self._run(
                min(self.awake_chores, key=_BY_DUE_TIME), _TURN_BASE_NS
            )

    def run_due(self) -> None:
        """Run only the steps that are due. Call this when clients are waiting."""
        started_ns = self.timer()
        now_ns = started_ns
        turn_ns = min(max(_TURN_BASE_NS, started_ns - self._last_chore_turn_ended_ns), _TURN_MAX_NS)
        done: list[Chore] = []
        while now_ns - started_ns < turn_ns:
            chore = min(
                (each for each in self.awake_chores if each not in done),
                key=_BY_DUE_TIME,
                default=None,
            )
            if chore is None or chore.due_ns > now_ns:
                break
            now_ns = self._run(chore, turn_ns)
            if chore.is_once_per_turn:
                done.append(chore)
        self._last_chore_turn_ended_ns = now_ns

    def run_until(self, is_time_up: Callable[[], bool]) -> None:
        """Run steps until all chores sleep or time is up, on nodes without a scheduler."""
        while self.awake_chores and not is_time_up():
            self.run_next()

    def _run(self, chore: Chore, turn_ns: int) -> int:
        """Run one step and return the time at which it finished."""
        timer = self.timer
        started_ns = timer()
        deadline_ns = started_ns + CHORE_STEP_MAX_NS
        urgency = min(1.0, chore.measure_backlog() / max(1, chore.backlog_for_max_share))
        share = chore.min_time_share + urgency * max(
            0, _MAX_TIME_SHARE / len(self.awake_chores) - chore.min_time_share
        )
        # Mark the chore as asleep during its step, so that a wake() during the step isn't lost.
        self.awake_chores.remove(chore)
        chore.is_awake = False
        if chore.step(lambda: timer() >= deadline_ns) and not chore.is_awake:
            chore.is_awake = True
            self.awake_chores.append(chore)
        elif not chore.is_awake and chore.measure_backlog():
            self.on_stall()
        self.after_step()
        now_ns = timer()
        duration_ns = now_ns - started_ns
        chore.step_count += 1
        chore.spent_ns += duration_ns
        chore.longest_step_ns = max(chore.longest_step_ns, duration_ns)
        if chore.latency_event:
            self.record_latency(chore.latency_event, duration_ns // 1_000_000)
        # A chore only catches up on the last few turns that it missed. Steps that run in idle time
        # don't count against its share.
        since_ns = min(max(chore.due_ns, started_ns - 4 * turn_ns), started_ns)
        # Cap the duration, so that being preempted by the OS doesn't cost the chore many turns.
        chore.due_ns = since_ns + int(min(duration_ns, 4 * CHORE_STEP_MAX_NS) / share)
        return now_ns
