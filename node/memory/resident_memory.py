"""Keep the resident memory close to `maxmemory`, and compute `maxmemory auto`.

Some memory isn't accounted for: fragmentation in the C and Python heaps, the replication backlog,
Lua, and values whose type underreports their size. The runtime therefore passes the resident set
size to `ResidentMemory` at least once per second, which escalates in three steps:

1. It asks for a *trim*, in which the allocator releases free memory to the OS (`_TrimSchedule`).
2. If the process is still too large, it lowers the limit for data by the unaccounted memory.
3. If the process stays far above `maxmemory` even so, that is an *overrun*, and writes are rejected
   until memory is freed (`_Overrun`).

The memory of unauthenticated peers is never taken from the data. That includes memory that they
have freed, but that the allocator hasn't returned to the OS.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from ..config import Config
from ..config.kinds import AutoComputedSize
from ..core import page_stats
from ..dispatch.context import NodeContext
from ..dispatch.process import Process
from ..errors import CommandError
from .eviction import Eviction
from .memory_limit import MemoryLimit
from .pending_logins import PendingLogins

_MB: Final = 1 << 20
#: The cgroup memory used by the interpreter, and by the kernel for sockets and page tables.
_BASELINE_PROCESS_BYTES: Final = 64 * _MB
_CGROUP_POLL_INTERVAL_MS: Final = 10_000
#: The process may exceed the limit by limit / _TOLERATED_EXCESS_DIVISOR or
#: _TOLERATED_EXCESS_MIN_BYTES, whichever is larger.
_TOLERATED_EXCESS_DIVISOR: Final = 32
_TOLERATED_EXCESS_MIN_BYTES: Final = 4 * _MB
#: Below the limit, trim when free memory may exceed the resident size divided by this.
_HEAP_TRIM_THRESHOLD_DIVISOR: Final = 4
_HEAP_TRIM_RETRY_MS: Final = 10_000
#: At most limit / _MAX_UNACCOUNTED_DIVISOR is taken from the data, so a leak can't empty the cache.
_MAX_UNACCOUNTED_DIVISOR: Final = 2
#: The most fragmentation that is attributed to unauthenticated peers after a trim. A trim can't
#: release partly used arenas of the Python heap, or the free end of a worker thread's C heap.
_LOGIN_FRAGMENTATION_MAX_BYTES: Final = 16 * _MB
#: Shorter-lived allocations, such as a large reply, don't cause evictions.
_UNACCOUNTED_MIN_DURATION_MS: Final = 300
#: Writes are rejected once the process has exceeded the limit by limit / _OVERRUN_THRESHOLD_DIVISOR
#: plus _OVERRUN_THRESHOLD_BASE_BYTES for this long.
_OVERRUN_THRESHOLD_DIVISOR: Final = 10
_OVERRUN_THRESHOLD_BASE_BYTES: Final = 16 * _MB
_OVERRUN_GRACE_MS: Final = 1000


def auto_maxmemory_bytes(cgroup_bytes: int, machine_bytes: int) -> int:
    """Return the value of `maxmemory auto`. `cgroup_bytes` is 0 without a cgroup limit."""
    if not 0 < cgroup_bytes < machine_bytes:
        return machine_bytes * 3 // 4
    # A node may peak at 1.15 times its limit plus 16 MB.
    return max((cgroup_bytes - _BASELINE_PROCESS_BYTES) * 85 // 100, cgroup_bytes // 8)


class AutoMaxmemory:
    """Resolves `maxmemory auto`. Its hook must run before the other `maxmemory` hooks."""

    def __init__(self, context: NodeContext, process: Process) -> None:
        self._config = context.config
        self._log = context.log
        self._process = process
        self._clock = context.clock
        self._next_cgroup_read_ms = 0
        self._config.on_change("maxmemory", self._resolve_auto)
        if reason := self._resolve_auto():
            self._log.warning(f"maxmemory auto: {reason}. There is no limit for now.")

    def _compute_limit_bytes(self) -> int:
        return auto_maxmemory_bytes(
            self._process.cgroup_limit_bytes(), self._process.total_memory_bytes
        )

    def _resolve_auto(self) -> str | None:
        if isinstance(self._config.maxmemory, AutoComputedSize):
            try:
                self._config.set_without_hooks(
                    Config.maxmemory, AutoComputedSize(self._compute_limit_bytes())
                )
            except OSError as failure:
                return f"cannot read the cgroup memory limit: {failure.strerror}"
        return None

    def check(self) -> None:
        """Reread the cgroup limit, which can change at runtime."""
        old_bytes = self._config.maxmemory
        if (
            not isinstance(old_bytes, AutoComputedSize)
            or self._clock.monotonic_ms < self._next_cgroup_read_ms
        ):
            return
        self._next_cgroup_read_ms = self._clock.monotonic_ms + _CGROUP_POLL_INTERVAL_MS
        try:
            if self._compute_limit_bytes() == old_bytes:
                return
            self._config.set([("maxmemory", "auto")])
        except (OSError, CommandError) as failure:
            self._log.recurring_warning(f"maxmemory auto stays at {old_bytes // _MB} MB: {failure}")
        else:
            self._log.notice(f"maxmemory auto is now {self._config.maxmemory // _MB} MB")


class _TrimSchedule:
    """Decides when to trim, based on how much the unaccounted memory has grown."""

    def __init__(self, limit: MemoryLimit) -> None:
        self._limit = limit
        #: The lowest amount of unaccounted memory since the last trim.
        self._lowest_unaccounted_bytes = 0
        #: Whether lazy freeing was in progress during the last trim.
        self._was_freeing = False
        #: When to trim again if the process stays above the limit.
        self._retry_at_ms = 0

    def start_if_due(
        self, resident_bytes: int, unaccounted_bytes: int, now_ms: int, *, is_freeing: bool
    ) -> bool:
        """Record a measurement, and return whether a trim starts now."""
        limit_bytes = self._limit.maxmemory_bytes
        slack_bytes = _tolerated_excess_bytes(limit_bytes)
        is_above_limit = (
            self._limit.applies_to_resident_memory and resident_bytes > limit_bytes + slack_bytes
        )
        has_finished_freeing = self._was_freeing and not is_freeing
        if has_finished_freeing or (is_above_limit and now_ms >= self._retry_at_ms):
            # Memory in use during the last trim may have been freed without changing any statistic.
            self._lowest_unaccounted_bytes = min(0, self._lowest_unaccounted_bytes)
            self._was_freeing = False
        self._lowest_unaccounted_bytes = min(self._lowest_unaccounted_bytes, unaccounted_bytes)
        grown_bytes = unaccounted_bytes - self._lowest_unaccounted_bytes
        if is_above_limit:
            is_due = grown_bytes > slack_bytes // 2
        else:
            # Trimming blocks every client that needs the C heap, for a few microseconds per free
            # block, so wait until a lot has been freed and the blocks have coalesced.
            much_bytes = resident_bytes // _HEAP_TRIM_THRESHOLD_DIVISOR
            is_due = not is_freeing and grown_bytes > max(_TOLERATED_EXCESS_MIN_BYTES, much_bytes)
        if is_due:
            self._was_freeing = is_freeing
            self._retry_at_ms = now_ms + _HEAP_TRIM_RETRY_MS
        return is_due

    def record_trim(self, unaccounted_bytes: int) -> None:
        """Record the unaccounted memory that a trim has left."""
        self._lowest_unaccounted_bytes = unaccounted_bytes


class _Sizes(NamedTuple):
    resident_bytes: int
    data_bytes: int


class _Overrun:
    """A period in which the process is far above the limit, and eviction can't help."""

    def __init__(self, started_ms: int) -> None:
        self._started_ms = started_ms
        #: The sizes when the node last started to reject writes, or None if it hasn't yet.
        self.sizes_at_rejection: _Sizes | None = None

    def must_reject_writes(self, sizes: _Sizes, now_ms: int, limit: MemoryLimit) -> bool:
        """Return True after a grace period, unless new keys can replace deleted ones.

        Deleting keys may not shrink the process, because the remaining objects pin the pages of the
        Python heap. Writes may use that space until the data or the process outgrows its old size.
        """
        if now_ms - self._started_ms < _OVERRUN_GRACE_MS:
            return False
        old = self.sizes_at_rejection
        if old is None:
            return True
        slack_bytes = _tolerated_excess_bytes(limit.maxmemory_bytes)
        # Resuming takes more room than continuing, so that the node doesn't alternate rapidly.
        needed_bytes = slack_bytes if limit.is_far_above_maxmemory else 0
        has_room = old.data_bytes - sizes.data_bytes > needed_bytes
        return not has_room or sizes.resident_bytes > old.resident_bytes + slack_bytes


class _ExcessSample(NamedTuple):
    """The unaccounted memory beyond the tolerated excess, at one time. It may be negative."""

    time_ms: int
    size_bytes: int


class ResidentMemory:
    """Decides when to release free memory, lower the limit for data, and reject writes."""

    def __init__(
        self, context: NodeContext, limit: MemoryLimit, eviction: Eviction, logins: PendingLogins
    ) -> None:
        self._context = context
        self._limit = limit
        self._eviction = eviction
        self._pending_logins = logins
        self._trim_schedule = _TrimSchedule(limit)
        #: The memory that unauthenticated peers use or have left behind. Only a trim lowers it.
        self._pending_login_exempt_bytes = 0
        #: The memory that they were using when the last trim started.
        self._login_bytes_at_last_trim = 0
        #: The samples that cover the last `_UNACCOUNTED_MIN_DURATION_MS`, oldest first.
        self._samples: deque[_ExcessSample] = deque()
        self._overrun: _Overrun | None = None
        #: Returns the memory usage by category, except for the data. Set by the machine.
        self.usage_by_category: Callable[[], Mapping[str, int]] = dict

    @property
    def is_settling(self) -> bool:
        """Whether the next samples may lower the limit for data, or change whether writes fail."""
        samples = self._samples
        return self._overrun is not None or (
            len(samples) > 1 and samples[-1].size_bytes > max(0, samples[0].size_bytes) + _MB
        )

    def _unaccounted_bytes(self, resident_bytes: int, login_bytes: int) -> int:
        used_bytes = self._context.keyspace.budget.used_bytes + login_bytes
        return resident_bytes - used_bytes - self._limit.overhead.total_bytes

    # --- trimming ---------------------------------------------------------------------------------

    def should_trim_heap(self, resident_bytes: int, now_ms: int) -> bool:
        """Return whether to release free memory now. If so, call `record_heap_trim` afterward.

        Here and below, `resident_bytes` excludes the size of the empty node.
        """
        login_bytes = self._pending_logins.used_bytes
        is_due = self._trim_schedule.start_if_due(
            resident_bytes,
            self._unaccounted_bytes(resident_bytes, login_bytes),
            now_ms,
            is_freeing=self._context.lazy_free.has_pending_objects,
        )
        if is_due:
            self._login_bytes_at_last_trim = login_bytes
        return is_due

    def record_heap_trim(self, resident_bytes: int) -> None:
        """Record the resident size after a trim."""
        # The trim runs in a thread, so it may have missed the peers that left in the meantime.
        login_bytes = max(self._login_bytes_at_last_trim, self._pending_logins.used_bytes)
        unaccounted_bytes = self._unaccounted_bytes(resident_bytes, login_bytes)
        self._trim_schedule.record_trim(unaccounted_bytes)
        freed_bytes = self._pending_login_exempt_bytes - login_bytes
        residue_bytes = max(0, min(freed_bytes, unaccounted_bytes, _LOGIN_FRAGMENTATION_MAX_BYTES))
        self._pending_login_exempt_bytes = login_bytes + residue_bytes

    # --- the limit for data -----------------------------------------------------------------------

    def adjust_data_limit(self, resident_bytes: int, now_ms: int) -> None:
        """Lower the limit for data by the memory that has stayed unaccounted for a while.

        If that isn't enough, start or continue an overrun. Otherwise, end it.
        """
        keyspace = self._context.keyspace
        limit = self._limit
        limit_bytes = limit.maxmemory_bytes
        slack_bytes = _tolerated_excess_bytes(limit_bytes)
        exempt_bytes = max(self._pending_login_exempt_bytes, self._pending_logins.used_bytes)
        self._pending_login_exempt_bytes = exempt_bytes
        # During mass eviction after lowering the limit, freed memory hasn't been released yet.
        is_measurable = (
            limit.applies_to_resident_memory
            and keyspace.budget.used_bytes <= limit_bytes + slack_bytes
        )
        if is_measurable:
            excess_bytes = self._unaccounted_bytes(resident_bytes, exempt_bytes) - slack_bytes
        else:
            excess_bytes = limit.unaccounted_bytes
        sustained_bytes = self._add_sample(_ExcessSample(now_ms, excess_bytes))
        # With `noeviction`, this is 0.
        evictable_bytes = min(limit_bytes // _MAX_UNACCOUNTED_DIVISOR, keyspace.evictable_bytes())
        limit.set_unaccounted_bytes(max(0, min(sustained_bytes, evictable_bytes)))
        exceeds_evictable = is_measurable and sustained_bytes > evictable_bytes
        # A replica must apply all writes of its primary, so it has nothing to reject.
        if (
            exceeds_evictable
            and not keyspace.is_replica
            and self._is_far_above_limit(resident_bytes)
        ):
            self._continue_overrun(resident_bytes, now_ms)
        else:
            self._overrun = None
            if limit.is_far_above_maxmemory:
                self._accept_writes()

    def _add_sample(self, sample: _ExcessSample) -> int:
        """Add a sample, and return the excess that has lasted long enough to count."""
        samples = self._samples
        samples.append(sample)
        window_start_ms = sample.time_ms - _UNACCOUNTED_MIN_DURATION_MS
        while len(samples) > 1 and samples[1].time_ms <= window_start_ms:
            samples.popleft()
        return min(each.size_bytes for each in samples)

    # --- overruns ---------------------------------------------------------------------------------

    def _continue_overrun(self, resident_bytes: int, now_ms: int) -> None:
        if self._overrun is None:
            self._overrun = _Overrun(now_ms)
        sizes = _Sizes(resident_bytes, self._context.keyspace.budget.used_bytes)
        must_reject = self._overrun.must_reject_writes(sizes, now_ms, self._limit)
        is_rejecting = self._limit.is_far_above_maxmemory
        if must_reject and not is_rejecting:
            self._overrun.sizes_at_rejection = sizes
            self._reject_writes(resident_bytes)
        elif is_rejecting and not must_reject:
            self._accept_writes()

    def _is_far_above_limit(self, resident_bytes: int) -> bool:
        limit_bytes = self._limit.maxmemory_bytes
        # New keys can reuse the free space in the allocator's pages.
        needed_bytes = resident_bytes - page_stats().unused_bytes
        return (
            needed_bytes
            > limit_bytes
            + limit_bytes // _OVERRUN_THRESHOLD_DIVISOR
            + _OVERRUN_THRESHOLD_BASE_BYTES
        )

    def _accept_writes(self) -> None:
        self._eviction.set_rejecting_writes(False)
        self._context.log.notice("Enough memory has been freed. Accepting writes.")

    def _reject_writes(self, resident_bytes: int) -> None:
        self._eviction.set_rejecting_writes(True)
        data_bytes = self._context.keyspace.budget.used_bytes
        sizes = {**self.usage_by_category(), "free space in pages": page_stats().unused_bytes}
        sizes["unknown (fragmentation or extensions)"] = (
            resident_bytes - data_bytes - sum(sizes.values())
        )
        ranked = sorted(sizes, key=sizes.__getitem__, reverse=True)
        shown = "".join(
            f", {name} {sizes[name] // _MB} MB" for name in ranked if sizes[name] >= _MB
        )
        self._context.log.warning(
            f"Rejecting writes: the process has grown by {resident_bytes // _MB} MB, far above "
            f"maxmemory ({self._limit.maxmemory_bytes // _MB} MB). The largest category other than "
            f"data is: {ranked[0]}. Usage: data {data_bytes // _MB} MB{shown}. Free that memory, "
            "delete keys, or raise maxmemory."
        )


def _tolerated_excess_bytes(size_bytes: int) -> int:
    return max(_TOLERATED_EXCESS_MIN_BYTES, size_bytes // _TOLERATED_EXCESS_DIVISOR)
