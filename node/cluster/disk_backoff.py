"""Delays the next attempt after a full sync or a set-aside file couldn't be written.

A disk that is too full for either usually stays full until an operator intervenes. The node
therefore backs off, and reports the error.
"""

from typing import Final, NamedTuple

from ..dispatch.context import NodeContext
from ..replication.replica import PrimaryAddress
from ..replication.state import Replication

_INITIAL_DELAY_MS: Final = 1_000
_MAX_DELAY_MS: Final = 60_000
#: A primary that hasn't tried again this long after the delay no longer has keys to discard.
_EXPIRY_MS: Final = 10_000


class _Wait(NamedTuple):
    """The wait after one disk error."""

    error: str
    #: The primary at the time of the error, or None if this node was a primary.
    primary_at_error: PrimaryAddress | None
    delay_ms: int
    until_ms: int


class DiskBackoff:
    """A delay that doubles with each disk error, until its cause no longer applies."""

    def __init__(self, context: NodeContext, replication: Replication) -> None:
        self._clock = context.clock
        self._replication = replication
        self._wait: _Wait | None = None
        context.config.on_change("cluster-set-aside", self.reset)

    def record_error(self, failure: OSError) -> None:
        """Back off, because a snapshot from the primary or a set-aside file couldn't be written."""
        last = self._current_wait()
        delay_ms = _INITIAL_DELAY_MS if last is None else min(2 * last.delay_ms, _MAX_DELAY_MS)
        error = failure.strerror or type(failure).__name__
        until_ms = self._clock.monotonic_ms + delay_ms
        self._wait = _Wait(error, self._replication.primary, delay_ms, until_ms)

    def reset(self) -> None:
        """Forget the last error, and allow the next attempt immediately."""
        self._wait = None

    @property
    def is_waiting(self) -> bool:
        """Whether it is too early to request a snapshot or to set keys aside again."""
        wait = self._current_wait()
        return wait is not None and self._clock.monotonic_ms < wait.until_ms

    @property
    def error(self) -> str:
        """The error that keeps this node from replacing or discarding keys, or an empty string."""
        wait = self._current_wait()
        return "" if wait is None else wait.error

    def _current_wait(self) -> _Wait | None:
        """Return the current wait, after ending it if its cause no longer applies."""
        wait = self._wait
        replication = self._replication
        if wait is not None:
            late_ms = self._clock.monotonic_ms - wait.until_ms
            is_abandoned = wait.primary_at_error is None and late_ms > _EXPIRY_MS
            has_other_primary = replication.primary != wait.primary_at_error
            if is_abandoned or has_other_primary or replication.is_link_up:
                self.reset()
        return self._wait
