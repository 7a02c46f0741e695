"""Defragmentation: evacuate sparsely used pages and return empty pages to the OS.

Each round marks pages, and then every database moves its keys and blocks out of the marked pages;
see `core/store/pages.pxi`. Nodes in the same process share pages but only move their own data, so a
node also takes part in rounds that other nodes started.
"""

from collections.abc import Callable, Iterator
from typing import Final

from ..core import PageStats, mark_pages_for_defrag, page_stats, release_empty_page
from .chores import CHORE_STEP_MAX_NS, Chores
from .database import Database
from .keyspace import Keyspace

#: A round visits every key, so only start one if it would free at least 1/N of the pages and at
#: least this many bytes.
_MIN_RECLAIM_DIVISOR: Final = 64
_MIN_RECLAIM_BYTES: Final = 512 * 1024
#: If 1/N of `maxmemory` is in reclaimable pages, defragment before evicting anything.
_URGENT_DEFRAG_DIVISOR: Final = 32
#: In that case, eviction waits for one step per this many newly unused bytes, up to a maximum
#: number of steps.
_UNUSED_BYTES_PER_CATCH_UP_STEP: Final = 128 * 1024
_CATCH_UP_STEPS_MAX: Final = 4
#: Return empty pages to the OS after this delay, but keep a few for future writes.
_EMPTY_PAGE_RELEASE_DELAY_MS: Final = 1000
_EMPTY_PAGES_KEPT_BYTES: Final = 512 * 1024
#: Data that was in use during a round stays in its marked page. Retry it after this delay.
_MARKED_PAGE_RETRY_MS: Final = 3000
#: Amount of work between timer checks: about 50 microseconds for either kind of work.
_MARK_BATCH_PAGES: Final = 1024
_WORK_PER_MOVE_BATCH: Final = 8192


class Defrag:
    """A node's "defrag" chore."""

    def __init__(self, keyspace: Keyspace, chores: Chores, timer: Callable[[], int]) -> None:
        self._keyspace = keyspace
        self._clock = keyspace.clock
        self._timer = timer
        self._round_generator: Iterator[None] | None = None
        #: `PageStats.marked_page_count` at the start of the last pass over the keys, and the time
        #: that pass ended.
        self._marked_pages_at_last_pass = page_stats().marked_page_count
        self._last_pass_ended_ms = self._clock.monotonic_ms
        #: The last time that there were only a few empty pages.
        self._last_had_few_empty_pages_ms = self._clock.monotonic_ms
        #: `PageStats.unused_bytes` after the last `catch_up`.
        self._unused_bytes_after_catch_up = 0
        self._is_only_node_in_process = False
        #: The number of chunks that this node has moved.
        self.moved_chunk_count = 0
        self._chore = chores.add("defrag", self._step, self._backlog, high_backlog=1)

    @property
    def is_running(self) -> bool:
        """Whether a round is in progress."""
        return self._round_generator is not None

    def count_all_pages_as_own(self) -> None:
        """Count all pages toward this node's limit, as it's the only node in the process."""
        self._is_only_node_in_process = True

    def reset_counts(self) -> None:
        """Reset the statistics, for CONFIG RESETSTAT."""
        self.moved_chunk_count = 0

    def apply_maxmemory(self, limit_bytes: int, *, counts_pages: bool) -> int:
        """Adapt to `maxmemory`, and return the wasted page space that counts toward it.

        A small limit counts bytes rather than pages, because it has too few pages to share among
        all size classes. Its writers still wait for defragmentation if the pages are all its own.
        """
        use = page_stats()
        budget = self._keyspace.budget
        allowed = max(
            3 * _MIN_RECLAIM_BYTES, (limit_bytes or use.used_page_bytes) // _URGENT_DEFRAG_DIVISOR
        )
        self._chore.backlog_for_max_share = allowed
        is_urgent = counts_pages or (self._is_only_node_in_process and limit_bytes > 0)
        budget.fragmentation_limit_bytes = (
            use.unreclaimable_bytes + allowed if is_urgent else 1 << 62
        )
        return use.unreclaimable_bytes if counts_pages and self._is_only_node_in_process else 0

    def catch_up(self) -> None:
        """Run a few steps if the chore is too far behind. Call this before evicting."""
        if not self._keyspace.budget.is_fragmented:
            return
        # Large values fragment memory quickly, so scale the work to keep up with them.
        grown_bytes = page_stats().unused_bytes - self._unused_bytes_after_catch_up
        steps = max(1, min(grown_bytes // _UNUSED_BYTES_PER_CATCH_UP_STEP, _CATCH_UP_STEPS_MAX))
        self._reclaim_until(self._timer() + steps * CHORE_STEP_MAX_NS)
        self._unused_bytes_after_catch_up = page_stats().unused_bytes

    def _reclaim_until(self, deadline_ns: int) -> None:
        budget = self._keyspace.budget
        timer = self._timer
        while page_stats().empty_page_bytes > _EMPTY_PAGES_KEPT_BYTES:
            release_empty_page()
            if not budget.is_fragmented or timer() >= deadline_ns:
                return
        if self._step(lambda: timer() >= deadline_ns):
            self._chore.wake()
        elif (use := page_stats()).empty_page_bytes <= _EMPTY_PAGES_KEPT_BYTES:
            # This node can't reclaim the rest. Raise the threshold so that commands don't keep
            # triggering more attempts.
            budget.fragmentation_limit_bytes = max(
                budget.fragmentation_limit_bytes, use.unused_bytes + _MIN_RECLAIM_BYTES
            )

    def _backlog(self) -> int:
        """Return the number of bytes that can be freed now."""
        use = page_stats()
        is_due = self._round_generator is not None or self._is_round_due(use)
        return self._releasable_empty_bytes(use) + (
            use.reclaimable_bytes + use.marked_for_defrag_bytes if is_due else 0
        )

    def _is_round_due(self, use: PageStats) -> bool:
        threshold_bytes = max(_MIN_RECLAIM_BYTES, use.used_page_bytes // _MIN_RECLAIM_DIVISOR)
        may_retry = self._clock.monotonic_ms >= self._last_pass_ended_ms + _MARKED_PAGE_RETRY_MS
        if use.reclaimable_bytes >= threshold_bytes:
            return True
        have_marks_changed = use.marked_page_count != self._marked_pages_at_last_pass
        return use.marked_for_defrag_bytes >= threshold_bytes and (have_marks_changed or may_retry)

    def _releasable_empty_bytes(self, use: PageStats) -> int:
        if use.empty_page_bytes <= _EMPTY_PAGES_KEPT_BYTES:
            self._last_had_few_empty_pages_ms = self._clock.monotonic_ms
        is_old = (
            self._clock.monotonic_ms
            >= self._last_had_few_empty_pages_ms + _EMPTY_PAGE_RELEASE_DELAY_MS
        )
        return use.empty_page_bytes - _EMPTY_PAGES_KEPT_BYTES if is_old else 0

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        while self._releasable_empty_bytes(page_stats()) and release_empty_page():
            if is_time_up():
                return True
        if self._round_generator is None:
            if not self._is_round_due(page_stats()):
                return False
            self._round_generator = self._run_round()
        for _ in self._round_generator:
            if is_time_up():
                return True
        self._round_generator = None
        return self._is_round_due(page_stats())

    def _run_round(self) -> Iterator[None]:
        start = 0
        while start := mark_pages_for_defrag(start, _MARK_BATCH_PAGES):
            yield
        self._marked_pages_at_last_pass = page_stats().marked_page_count
        for database in self._keyspace.existing_databases():
            while self._move_batch(database):
                yield
        self._last_pass_ended_ms = self._clock.monotonic_ms

    def _move_batch(self, database: Database) -> bool:
        before = page_stats().moved_chunk_count
        has_more = database.defrag_some(_WORK_PER_MOVE_BATCH)
        self.moved_chunk_count += page_stats().moved_chunk_count - before
        return has_more
