"""Finds a cached value, in the local copies or on the servers, and decides whether to serve it.

A lookup never calls the function in the current task. It may start a refresh in the background.
"""

import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterable, Mapping
from functools import partial
from typing import Final
from uuid import UUID

import anyio

from ...common import skipped_time
from ..connections.tracking import LocalCopies, LocalCopy
from ..errors import UnavailableError
from ..storage.entries import Entry
from ..storage.store import Store
from .definition import Definition
from .fills import Fills
from .loaders import CallKeyAndArgs
from .reads import UNUSABLE, LookupResult, Miss, ReadState, describe_hit, usable_value

#: Equal values of these exact types always have the same cache key. That isn't so for 1 and True,
#: for one instant in two time zones, or for two versions of a Django model.
_PLAIN_TYPES: Final = frozenset({int, str, bytes, UUID, type(None)})
#: Runs an async function in a background task of the cache.
TaskStarter = Callable[[Callable[[], Coroutine[object, object, None]]], None]


class Lookups:
    """The reads of one function's values."""

    def __init__(self, definition: Definition, fills: Fills, copies: LocalCopies | None) -> None:
        self._definition = definition
        self._fills = fills
        #: None unless the function has a `local_ttl` or a `hot_key_ttl`.
        self.local_copies = copies
        # PERFORMANCE: a local hit needs these two.
        self._stats = definition.stats
        self._cross_loop_state = definition.cache_state.options.cross_loop_state

    def local_copy(
        self, args: tuple[object, ...], kwargs: Mapping[str, object]
    ) -> LocalCopy | None:
        """Return the local copy if there is a valid one. Safe to call from any thread."""
        if self.local_copies is None or kwargs or not self._cross_loop_state.is_cache_enabled:
            return None
        # PERFORMANCE: this repeats the test of `local_copy_key`, because each function call would
        # add a tenth to the cost of a hit.
        for arg in args:
            if type(arg) not in _PLAIN_TYPES:
                copy = self.local_copies.by_call.get(self._definition.build_call(args, {}).key)
                break
        else:
            copy = self.local_copies.by_call.get(args)
        now = time.monotonic() + skipped_time.skipped_s
        if copy is None or (now >= copy.next_check_at and not copy.check(now)):
            return None
        for watch in copy.watches:
            if not watch.is_unchanged:
                return None
        self._stats.local_hits += 1
        return copy

    def local_copy_key(self, call: CallKeyAndArgs) -> Hashable:
        """Return a local copy's lookup key: the cache key, or arguments that determine it."""
        return call.args if _PLAIN_TYPES.issuperset(map(type, call.args)) else call.key

    async def get_if_cached(self, args: tuple[object, ...]) -> LookupResult | Miss:
        """Return the value for some arguments if it doesn't have to be loaded."""
        if (copy := self.local_copy(args, {})) is not None:
            return LookupResult(copy.value, "local copy", is_hit=True)
        if not self._cross_loop_state.is_cache_enabled:
            return Miss()
        return await self.look_up(self._definition.build_call(args, {}))

    async def look_up(
        self, call: CallKeyAndArgs, *, from_primary: bool = False
    ) -> LookupResult | Miss:
        """Read a value from the servers. This never calls the function in the current task."""
        try:
            store = self._definition.cache_state.store
            reading = ReadState(self._wants_local_copy(call, is_hot=False))
            entry = None if from_primary else await store.quorum_read(call.key)
            entry = entry or await self._read(store, call, reading)
            if (
                entry is not None
                and entry.is_hot
                and not reading.may_cache_locally
                and self._wants_local_copy(call, is_hot=True)
            ):
                # Read the key again with tracking, so that the server reports changes to it.
                reading = ReadState(may_cache_locally=True)
                entry = await self._read(store, call, reading)
            return Miss() if entry is None else await self._maybe_serve_entry(call, entry, reading)
        except UnavailableError:
            return self.miss_in_outage(call)

    def miss_in_outage(self, call: CallKeyAndArgs) -> Miss:
        """Return the outcome of a lookup while the cache is unavailable."""
        failed_loads = self._fills.outage_failures.get(call.key).count
        return Miss(is_cache_unavailable=True, failed_loads=failed_loads)

    def _read(
        self, store: Store, call: CallKeyAndArgs, reading: ReadState
    ) -> Awaitable[Entry | None]:
        if reading.may_cache_locally:
            reading.key_watches.append(store.key_watches.watch_key(call.key))
        return store.read(call.key, is_tracked=reading.may_cache_locally)

    async def _maybe_serve_entry(
        self, call: CallKeyAndArgs, entry: Entry, reading: ReadState
    ) -> LookupResult | Miss:
        """Return the entry's value, unless its tags were invalidated or it can't be decoded."""
        generations = {}
        for tag in entry.body.tags:
            store = self._definition.cache_state.store
            if reading.may_cache_locally:
                tag_key = self._definition.cache_state.options.tag_key(tag)
                reading.key_watches.append(store.key_watches.watch_key(tag_key))
            generations[tag] = await store.tag_generation(tag, is_tracked=reading.may_cache_locally)
        if (value := usable_value(entry, generations, self._definition.codec)) is UNUSABLE:
            return Miss(entry, failed_loads=entry.failed_loads)
        if not entry.is_fresh:
            return await self._serve_stale(call, entry, value, reading)
        if self.local_copies is not None and reading.may_cache_locally:
            fresh_s = entry.remaining_fresh_ms / 1000
            self.local_copies.store(self.local_copy_key(call), value, fresh_s, reading.key_watches)
        return self._serve_fresh(
            call, entry, value, self._definition.cache_state.start_background_task
        )

    def direct_hits(
        self, store: Store, calls: Iterable[CallKeyAndArgs], start_task: TaskStarter
    ) -> dict[bytes, LookupResult]:
        """Return the fresh hits by key, read in this thread. All else is left to the event loop."""
        by_key = {}
        hits = {}
        for call in calls:
            # Only the event loop is told about changes to local copies.
            if not self._wants_local_copy(call, is_hot=False):
                by_key[call.key] = call
        entries, generations = store.read_directly(by_key)
        for key, entry in entries.items():
            call = by_key[key]
            if entry.is_fresh and not self._wants_local_copy(call, is_hot=entry.is_hot):
                value = usable_value(entry, generations, self._definition.codec)
                if value is not UNUSABLE:
                    hits[key] = self._serve_fresh(call, entry, value, start_task)
        return hits

    def _wants_local_copy(self, call: CallKeyAndArgs, *, is_hot: bool) -> bool:
        return (
            self.local_copies is not None
            and not call.kwargs
            and (is_hot or not self._definition.policy.local_caches_only_hot_keys)
        )

    def _serve_fresh(
        self, call: CallKeyAndArgs, entry: Entry, value: object, start_task: TaskStarter
    ) -> LookupResult:
        self._stats.hits += 1
        state = "refresh in progress" if entry.is_leased else ""
        factor = self._definition.policy.early_refresh_factor
        if (
            factor
            and not entry.is_leased
            and entry.should_refresh_early(1 - random.random(), factor)
        ):
            state = "refresh started"
            start_task(partial(self._fills.refresh, call, entry))
        return LookupResult(value, describe_hit("fresh", entry, state), is_hit=True)

    async def _serve_stale(
        self, call: CallKeyAndArgs, entry: Entry, value: object, reading: ReadState
    ) -> LookupResult | Miss:
        state = "refresh in progress"
        if not entry.is_leased:
            if not self._definition.policy.may_outlive_call:
                return Miss(entry, is_refresh=True)
            if (refresh := await self._fills.try_start_refresh(call, entry)) is not None:
                with anyio.move_on_after(self._definition.loader.refresh_wait_ms / 1000):
                    await refresh.done.wait()
                if refresh.error is None:
                    return LookupResult(refresh.result, "just loaded")
                if refresh.done.is_set():
                    state = "refresh failed"
        if self.local_copies is not None and reading.may_cache_locally:
            # A successful refresh invalidates this copy. A failed one is retried after the pause.
            pause_s = self._definition.policy.retry_delay_ms / 1000
            self.local_copies.store(self.local_copy_key(call), value, pause_s, reading.key_watches)
        self._stats.stale_hits += 1
        oldest_s = max(self._stats.oldest_stale_s, entry.age_ms / 1000)
        self._stats.oldest_stale_s = oldest_s
        return LookupResult(value, describe_hit("stale", entry, state), is_hit=True)
