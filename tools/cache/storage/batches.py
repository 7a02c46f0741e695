"""Coalescing of concurrent reads and batching of concurrent loads."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import anyio
import anyio.lowlevel
from attrs import define, field

from ..errors import CacheError
from .entries import ABSENT
from .shared_result import SharedResult

#: How long a batch waits for more loads, and how many times it waits while more are expected.
_BATCH_WAIT_S: Final = 0.005
_BATCH_WAIT_ROUNDS_MAX: Final = 20
#: Signals that the caller making the shared request was cancelled, so a waiter must take over.
_CALLER_CANCELLED_ERROR: Final = CacheError("the caller was cancelled")


@define(eq=False)
class _Batch(SharedResult[Mapping[object, object]]):
    error: Exception | None = _CALLER_CANCELLED_ERROR
    #: An ordered set.
    arguments: dict[object, None] = field(factory=dict)


class LoadBatcher:
    """Collects arguments into batches, each of which is loaded by its first caller."""

    def __init__(self, load: Callable[[list[object]], Awaitable[Mapping[object, object]]]) -> None:
        self._load_many = load
        self._collecting_batch: _Batch | None = None
        #: Arguments that are being looked up in the cache and may still join the batch.
        self._arguments_being_looked_up: set[object] = set()

    async def look_up_while_batch_waits[T](
        self, argument: object, find: Callable[[object], Awaitable[T]]
    ) -> T:
        """Call `find(argument)`, making the current batch wait in case the value must be loaded."""
        self._arguments_being_looked_up.add(argument)
        try:
            return await find(argument)
        finally:
            self._arguments_being_looked_up.discard(argument)

    async def load(self, argument: object) -> object:
        """Load one value as part of a batch. Return ABSENT if the loader omits it."""
        self._arguments_being_looked_up.discard(argument)
        while True:
            batch = self._collecting_batch
            if batch is None:
                batch = _Batch(arguments={argument: None})
                self._collecting_batch = batch
                await batch.capture(partial(self._collect_and_load, batch))
            elif argument in batch.arguments:
                # Equal arguments can have different keys, but a mapping only has room for one.
                return (await self._load_many([argument])).get(argument, ABSENT)
            else:
                batch.arguments[argument] = None
                await batch.done.wait()
            if batch.error is not _CALLER_CANCELLED_ERROR:
                return batch.get().get(argument, ABSENT)

    async def _collect_and_load(self, batch: _Batch) -> Mapping[object, object]:
        try:
            for _ in range(_BATCH_WAIT_ROUNDS_MAX):
                await anyio.sleep(_BATCH_WAIT_S)
                if not self._arguments_being_looked_up:
                    break
        finally:
            self._collecting_batch = None
        return await self._load_many([*batch.arguments])


class RequestCoalescer[T]:
    """Coalesces concurrent requests for the same key into a single call.

    Callers can only join before the call starts, so no result is older than its request.
    """

    def __init__(self, on_share: Callable[[T], None]) -> None:
        """`on_share` is called for each caller that receives another caller's result."""
        self._on_result_shared = on_share
        #: An outcome is only created once a second caller joins, which makes most hits cheaper.
        self._pending_result_by_key: dict[bytes, SharedResult[T] | None] = {}

    async def call_or_join(self, key: bytes, function: Callable[[], Awaitable[T]]) -> T:
        """Call the function, or share the result of a call that is about to start."""
        while key in self._pending_result_by_key:
            shared = self._pending_result_by_key[key] or SharedResult(error=_CALLER_CANCELLED_ERROR)
            self._pending_result_by_key[key] = shared
            await shared.done.wait()
            if shared.error is not _CALLER_CANCELLED_ERROR:
                self._on_result_shared(result := shared.get())
                return result
        self._pending_result_by_key[key] = None
        try:
            await anyio.lowlevel.checkpoint()
        except BaseException:
            if (joined := self._pending_result_by_key.pop(key)) is not None:
                joined.done.set()
            raise
        if (joined := self._pending_result_by_key.pop(key)) is None:
            return await function()
        await joined.capture(function)
        return joined.get()
