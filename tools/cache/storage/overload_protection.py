"""Protects the database with a limit on concurrent loads and a circuit breaker.

A load releases its permit while it waits for another cached value. Otherwise, nested loads could
deadlock: pages that need the menu could hold all the permits, leaving none to load the menu.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final

import anyio
from attrs import define, field, frozen

from ....node.platforms.clocks import monotonic
from ..errors import LoaderPausedError, LoadTimeoutError


@frozen
class WaitLimit:
    """Applies `hard_timeout` to a caller's waits for other callers."""

    #: What the caller waits for, for the error message.
    subject: str
    timeout_s: float
    _started_at: float = field(factory=anyio.current_time)

    async def wait(self, function: Callable[[], Awaitable[object]]) -> None:
        """Await a function. Raise LoadTimeoutError if the time is up."""
        with anyio.CancelScope(deadline=self._started_at + self.timeout_s) as timeout:
            await function()
        if timeout.cancelled_caught:
            raise LoadTimeoutError(f"waited {self.timeout_s:g} s for {self.subject}")

    async def acquire(self, semaphore: anyio.Semaphore) -> None:
        """Acquire a semaphore. If it's free, that succeeds even if the time is up."""
        if semaphore.value:
            semaphore.acquire_nowait()
        else:
            await self.wait(semaphore.acquire)


class CircuitBreaker:
    """A circuit breaker: after `limit` consecutive failures, it allows one attempt per pause."""

    def __init__(self, limit: float, pause_s: float) -> None:
        self._failure_threshold = limit
        self._pause_s = pause_s
        self._consecutive_failures = 0
        self._next_attempt_at = 0.0

    def try_attempt(self, now: float) -> bool:
        """Return whether an attempt is allowed. While paused, this uses up the only trial."""
        if self._consecutive_failures < self._failure_threshold:
            return True
        if now < self._next_attempt_at:
            return False
        self._next_attempt_at = now + self._pause_s
        return True

    def record_attempt(self, now: float, *, has_failed: bool) -> None:
        """Record the result of an attempt."""
        self._consecutive_failures = self._consecutive_failures + 1 if has_failed else 0
        if self._consecutive_failures == self._failure_threshold:
            self._next_attempt_at = now + self._pause_s


@define(eq=False)
class _Permit:
    """The semaphore permit of a running load."""

    semaphore: anyio.Semaphore
    is_held: bool = True
    is_closed: bool = False
    #: The number of other cached values that the load is waiting for.
    nested_wait_count: int = 0

    async def reacquire(self) -> None:
        """Take the permit back, unless the load has ended or still waits for another value."""
        if self._should_reacquire():
            await self.semaphore.acquire()
            if self._should_reacquire():
                self.is_held = True
            else:
                self.semaphore.release()

    def _should_reacquire(self) -> bool:
        return not (self.is_held or self.is_closed or self.nested_wait_count)

    def close(self) -> None:
        """Release the permit permanently. Tasks that the load started may still be running."""
        self.is_closed = True
        self.release()

    def release(self) -> None:
        """Release the permit, if it's held."""
        if self.is_held:
            self.is_held = False
            self.semaphore.release()


#: The permit of the load that is making the current call, if any.
_CURRENT_PERMIT: Final = ContextVar[_Permit | None]("clustrio_place", default=None)


class LoadLimiter:
    """Applies the concurrency limit and circuit breaker to the loads of one cached function."""

    def __init__(
        self,
        max_concurrent_loads: int,
        timeout_s: float,
        failures: float,
        pause_s: float,
        is_down: Callable[[Exception], bool],
    ) -> None:
        self._timeout_s = timeout_s
        self._is_outage_error = is_down
        self._semaphore = anyio.Semaphore(max_concurrent_loads)
        self._breaker = CircuitBreaker(failures, pause_s)

    @property
    def has_free_permit(self) -> bool:
        """Whether a load would start immediately."""
        return bool(self._semaphore.value)

    async def wait_for_free_permit(self, limit: WaitLimit) -> None:
        """Wait until the loads that are already waiting have started, and one more could."""
        await limit.acquire(self._semaphore)
        self._semaphore.release()

    async def call[R](self, function: Callable[[], Awaitable[R]]) -> R:
        """Call a loader; raises LoaderPausedError if it has failed too often."""
        await WaitLimit("`max_concurrent_loads`", self._timeout_s).acquire(self._semaphore)
        permit = _Permit(self._semaphore)
        before = _CURRENT_PERMIT.set(permit)
        try:
            if not self._breaker.try_attempt(monotonic()):
                raise LoaderPausedError("the loader is paused after repeated failures")
            try:
                result = await function()
            except Exception as failure:
                # Any error other than an outage shows that the database is responding.
                self._breaker.record_attempt(monotonic(), has_failed=self._is_outage_error(failure))
                raise
            self._breaker.record_attempt(monotonic(), has_failed=False)
            return result
        finally:
            permit.close()
            _CURRENT_PERMIT.reset(before)


class WithoutPermit:
    """If an `async with` block is part of a load, this releases the load's permit during it."""

    async def __aenter__(self) -> None:
        if (permit := _CURRENT_PERMIT.get()) is not None:
            permit.nested_wait_count += 1
            permit.release()

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if (permit := _CURRENT_PERMIT.get()) is not None:
            permit.nested_wait_count -= 1
            if not isinstance(error, anyio.get_cancelled_exc_class()):
                await permit.reacquire()
