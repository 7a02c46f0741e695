"""The result of an operation that one task performs on behalf of several."""

from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import cast

import anyio
from attrs import define, field


@define(eq=False)
class SharedResult[T]:
    """A result or an exception, available once `done` is set."""

    done: anyio.Event = field(factory=anyio.Event)
    result: T | None = None
    error: Exception | None = None
    _traceback: TracebackType | None = None

    def succeed(self, result: T) -> None:
        """Record the result."""
        self.result = result
        self.error = None

    def fail(self, error: Exception) -> None:
        """Record an exception."""
        self.error = error
        self._traceback = error.__traceback__

    async def capture(self, function: Callable[[], Awaitable[T]]) -> None:
        """Record the outcome of a function. If it's canceled, only set `done`."""
        try:
            self.succeed(await function())
        except Exception as failure:
            self.fail(failure)
        finally:
            self.done.set()

    async def wait(self) -> T:
        """Wait for the outcome, and return it like `get`."""
        await self.done.wait()
        return self.get()

    def get(self) -> T:
        """Return the result, or raise the exception without other callers' traceback frames."""
        if self.error is not None:
            raise self.error.with_traceback(self._traceback)
        return cast("T", self.result)
