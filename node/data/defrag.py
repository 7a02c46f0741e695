"""Defragmentation: evacuate sparsely used pages and return empty pages to the OS.

Each round marks pages, and then every database moves its keys and blocks out of the marked pages;
see `core/store/pages.pxi`. Nodes in the same process share pages but only move their own data, so a
node also takes part in rounds that other nodes started.
"""

from collections.abc import Callable, Iterator
from typing import Final

from ..core import PageUse, mark_pages, page_use, release_page
from .chores import STEP_NS, Chores
from .database import Database
from .keyspace import Keyspace

#: A round visits every key, so only start one if it would free at least 1/N of the pages and at
#: least this many bytes.
_WORTHWHILE_PART: Final = 64
_WORTHWHILE_BYTES: Final = 512 * 1024
#: If 1/N of `maxmemory` is in reclaimable pages, defragment before evicting anything.
_URGENT_PART: Final = 32
#: In that case, eviction waits for one step per this many newly unused bytes, up to a maximum
#: number of steps.
_BYTES_PER_STEP: Final = 128 * 1024
_MOST_STEPS: Final = 4
#: Return empty pages to the OS after this delay, but keep a few for future writes.
_SPARE_MS: Final = 1000
_SPARE_BYTES: Final = 512 * 1024
#: Data that was in use during a round stays in its marked page. Retry it after this delay.
_RETRY_MS: Final = 3000
#: Amount of work between timer checks: about 50 microseconds for either kind of work.
_MARKED_AT_ONCE: Final = 1024
_MOVING_WORK: Final = 8192


class Defrag:
    """A node's "defrag" chore."""

    def __init__(self, keyspace: Keyspace, chores: Chores, timer: Callable[[], int]) -> None:
        self._keyspace = keyspace
        self._aside: Keyspace | None = None
        self._clock, self._timer = keyspace.clock, timer
        self._round: Iterator[None] | None = None
        #: `PageUse.marks` at the start of the last pass over the keys, and the time that pass
        #: ended.
        self._marks = page_use().marks
        self._ended_ms = self._clock.monotonic_ms
        #: The last time that there were only a few empty pages.
        self._few_spares_ms = self._clock.monotonic_ms
        #: `PageUse.unused` after the last `catch_up`.
        self._unused_bytes = 0
        self._is_alone = False
        #: The number of chunks that this node has moved.
        self.moves = 0
        self._chore = chores.add("defrag", self._step, self._backlog, high_backlog=1)

    @property
    def is_running(self) -> bool:
        """Whether a round is in progress."""
        return self._round is not None

    def claim_pages(self) -> None:
        """Count all pages toward this node's limit, as it's the only node in the process."""
        self._is_alone = True

    def follow(self, keyspace: Keyspace | None) -> None:
        """Also move the data of a keyspace that is being loaded aside, or stop doing so."""
        self._aside = keyspace

    def reset_counts(self) -> None:
        """Reset the statistics, for CONFIG RESETSTAT."""
        self.moves = 0

    def apply_limit(self, limit_bytes: int, *, counts_pages: bool) -> int:
        """Adapt to `maxmemory`, and return the wasted page space that counts toward it.

        A small limit counts bytes rather than pages, because it has too few pages to share among
        all size classes. Its writers still wait for defragmentation if the pages are all its own.
        """
        use, budget = page_use(), self._keyspace.budget
        allowed = max(3 * _WORTHWHILE_BYTES, (limit_bytes or use.held) // _URGENT_PART)
        self._chore.high_backlog = allowed
        is_urgent = counts_pages or (self._is_alone and limit_bytes > 0)
        budget.unused_max_bytes = use.wasted + allowed if is_urgent else 1 << 62
        return use.wasted if counts_pages and self._is_alone else 0

    def catch_up(self) -> None:
        """Run a few steps if the chore is too far behind. Call this before evicting."""
        if not self._keyspace.budget.is_fragmented:
            return
        # Large values fragment memory quickly, so scale the work to keep up with them.
        grown_bytes = page_use().unused - self._unused_bytes
        steps = max(1, min(grown_bytes // _BYTES_PER_STEP, _MOST_STEPS))
        self._hurry(self._timer() + steps * STEP_NS)
        self._unused_bytes = page_use().unused

    def _hurry(self, ends_ns: int) -> None:
        budget, timer = self._keyspace.budget, self._timer
        while page_use().spare > _SPARE_BYTES:
            release_page()
            if not budget.is_fragmented or timer() >= ends_ns:
                return
        if self._step(lambda: timer() >= ends_ns):
            self._chore.wake()
        elif (use := page_use()).spare <= _SPARE_BYTES:
            # This node can't reclaim the rest. Raise the threshold so that commands don't keep
            # triggering more attempts.
            budget.unused_max_bytes = max(budget.unused_max_bytes, use.unused + _WORTHWHILE_BYTES)

    def _backlog(self) -> int:
        """Return the number of bytes that can be freed now."""
        use = page_use()
        is_due = self._round is not None or self._is_due(use)
        return self._old_spares(use) + (use.reclaimable + use.marked if is_due else 0)

    def _is_due(self, use: PageUse) -> bool:
        enough = max(_WORTHWHILE_BYTES, use.held // _WORTHWHILE_PART)
        may_retry = self._clock.monotonic_ms >= self._ended_ms + _RETRY_MS
        return use.reclaimable >= enough or (
            use.marked >= enough and (use.marks != self._marks or may_retry)
        )

    def _old_spares(self, use: PageUse) -> int:
        if use.spare <= _SPARE_BYTES:
            self._few_spares_ms = self._clock.monotonic_ms
        is_old = self._clock.monotonic_ms >= self._few_spares_ms + _SPARE_MS
        return use.spare - _SPARE_BYTES if is_old else 0

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        while self._old_spares(page_use()) and release_page():
            if is_time_up():
                return True
        if self._round is None:
            if not self._is_due(page_use()):
                return False
            self._round = self._run_round()
        for _ in self._round:
            if is_time_up():
                return True
        self._round = None
        return self._is_due(page_use())

    def _run_round(self) -> Iterator[None]:
        start = 0
        while start := mark_pages(start, _MARKED_AT_ONCE):
            yield
        self._marks = page_use().marks
        aside = () if self._aside is None else self._aside.existing()
        for database in (*self._keyspace.existing(), *self._keyspace.staged, *aside):
            while self._move(database):
                yield
        self._ended_ms = self._clock.monotonic_ms

    def _move(self, database: Database) -> bool:
        before = page_use().moves
        has_more = database.move_out(_MOVING_WORK)
        self.moves += page_use().moves - before
        return has_more
