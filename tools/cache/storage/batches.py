"""Coalescing of concurrent reads and batching of concurrent loads."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Generic, TypeVar

import anyio
import anyio.lowlevel
from attrs import define, field

from ..errors import CacheError
from .entries import ABSENT
from .outages import is_outage
from .overload_protection import wait_without_permit
from .shared_result import SharedResult

T = TypeVar("T")
#: How long a batch waits for more loads, and how many times it waits while more are expected.
_BATCH_WAIT_S: Final = 0.005
_BATCH_WAIT_ROUNDS_MAX: Final = 20
#: Signals that the caller making the shared request was cancelled, so a waiter must take over.
_CALLER_CANCELLED_ERROR: Final = CacheError("the caller was cancelled")


@define(eq=False)
class _Batch(SharedResult[Mapping[object, object]]):
    #: Set until the loader returns, so that a cancelled load isn't mistaken for absent values.
    error: Exception | None = field(factory=lambda: CacheError("the load was cancelled"))
    #: An ordered set.
    arguments: dict[object, None] = field(factory=dict)


class LoadBatcher:
    """Collects arguments into batches for a `load_many` function."""

    def __init__(
        self,
        load: Callable[[list[object]], Awaitable[Mapping[object, object]]],
        is_down: Callable[[Exception], bool] = is_outage,
    ) -> None:
        self._load_many = load
        self._is_outage_error = is_down
        self._collecting_batch: _Batch | None = None
        #: Arguments that are being looked up in the cache and may still join the batch.
        self._arguments_being_looked_up: set[object] = set()

    async def look_up_while_batch_waits(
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
        batch = self._collecting_batch
        if batch is not None and argument in batch.arguments:
            # Equal arguments can have different keys, but a mapping only has room for one result.
            return (await self._load_many([argument])).get(argument, ABSENT)
        if batch is not None:
            batch.arguments[argument] = None
            await batch.done.wait()
        else:
            batch = self._collecting_batch = _Batch(arguments={argument: None})
            await self._run(batch)
        error = batch.error
        if error is None or isinstance(error, CacheError) or self._is_outage_error(error):
            return batch.get().get(argument, ABSENT)
        # Another argument in the batch may have caused the error, so retry this one alone.
        found = await self._load_many([argument]) if len(batch.arguments) > 1 else batch.get()
        return found.get(argument, ABSENT)

    async def _run(self, batch: _Batch) -> None:
        try:
            try:
                for _ in range(_BATCH_WAIT_ROUNDS_MAX):
                    await anyio.sleep(_BATCH_WAIT_S)
                    if not self._arguments_being_looked_up:
                        break
            finally:
                self._collecting_batch = None
            batch.succeed(await self._load_many([*batch.arguments]))
        except Exception as failure:
            batch.fail(failure)
        finally:
            batch.done.set()


class RequestCoalescer(Generic[T]):
    """Coalesces concurrent requests for the same key into a single call.

    Callers can only join before the call starts, so no result is older than its request.
    """

    def __init__(self, on_share: Callable[[], None]) -> None:
        """`on_share` is called for each caller that receives another caller's result."""
        self._on_result_shared = on_share
        #: An outcome is only created once a second caller joins, which makes most hits cheaper.
        self._pending_result_by_key: dict[bytes, SharedResult[T] | None] = {}

    async def call_or_join(self, key: bytes, function: Callable[[], Awaitable[T]]) -> T:
        """Call the function, or share the result of a call that is about to start."""
        while key in self._pending_result_by_key:
            shared = self._pending_result_by_key[key] or SharedResult(error=_CALLER_CANCELLED_ERROR)
            self._pending_result_by_key[key] = shared
            await wait_without_permit(shared.done.wait)
            if shared.error is not _CALLER_CANCELLED_ERROR:
                self._on_result_shared()
                return shared.get()
        self._pending_result_by_key[key] = None
        try:
            await anyio.lowlevel.checkpoint()
        except BaseException:
            if (joined := self._pending_result_by_key.pop(key)) is not None:
                joined.done.set()
            raise
        if (joined := self._pending_result_by_key.pop(key)) is None:
            return await function()
        return await self._call_and_share(joined, function)

    async def _call_and_share(
        self, shared: SharedResult[T], function: Callable[[], Awaitable[T]]
    ) -> T:
        try:
            shared.succeed(await function())
        except Exception as failure:
            shared.fail(failure)
        finally:
            shared.done.set()
        return shared.get()
