"""Cached functions and their read path.

A call first tries the local copy, then the server, and finally runs the loader under a lease.
Concurrent callers share a value only if it reflects every change made before their calls started.
"""

import inspect
import random
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import WRAPPER_ASSIGNMENTS, partial
from itertools import islice
from operator import attrgetter
from types import MethodType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, cast, overload

import anyio
import msgspec
from attrs import evolve

from ...node.platforms.clocks import monotonic
from ...node.sources.durations import Duration, milliseconds, ttl_function
from .batches import Together, for_each
from .callers import current_caller, current_transaction, in_background
from .commit_hooks import follow
from .entries import ABSENT, Entry, Kind
from .errors import LOG, CacheError, LoadFailedError, LoadTimeoutError, UnavailableError
from .id_filter import Ids, builder
from .keys import Arguments, Template, default_template, escaped
from .leases import Lease
from .loaders import Call, Loader
from .open_cache import OpenCache, PerOpening
from .overload_protection import waiting
from .policy import Policy, Stats
from .reads import Found, Reading, described, traced
from .single_flight import Flight, Load, refuse_loop
from .store import new_token
from .tracing import span_starter
from .tracking import Copies, Copy
from .transactions import Transaction
from .values import Codec
from .write_behind import Behind, Write

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")
S = TypeVar("S")
W = TypeVar("W", bound=Write)


def copy_metadata(wrapper: Any, function: Callable[..., object]) -> None:
    """Like `functools.update_wrapper`, but without overwriting the wrapper's own attributes."""
    for name, value in getattr(function, "__dict__", {}).items():
        if not hasattr(wrapper, name):
            setattr(wrapper, name, value)
    for name in WRAPPER_ASSIGNMENTS:
        if hasattr(function, name):
            setattr(wrapper, name, getattr(function, name))
    wrapper.__wrapped__ = function


def _is_hashed_by_identity(value: object) -> bool:
    return value is not None and type(value).__hash__ is object.__hash__


def shallow_copy(wrapper: S) -> S:
    """Like `copy.copy`, which would return the same object because it's pickled by name."""
    copy = object.__new__(type(wrapper))
    vars(copy).update(vars(wrapper))
    return copy


def pickled(wrapper: Any, instance: tuple[object, ...]) -> str | tuple[object, ...]:
    """Return the result of `__reduce__` that pickles a wrapper like a function or a method."""
    return (getattr, (*instance, wrapper.__name__)) if instance else str(wrapper.__qualname__)


class Cached(Generic[P, R]):
    """A cached function, as returned by the `Cache.of` decorator.

    If the function is synchronous, so are the methods.
    """

    def __init__(
        self,
        opened: OpenCache,
        function: Callable[P, Awaitable[R]],
        template: str | None,
        policy: Policy,
        codec: Codec,
        tags: Sequence[str] = (),
        copies: Copies | None = None,
    ) -> None:
        self.__wrapped__ = function
        self.__name__ = template or ""
        self.stats = Stats()
        self._opened = opened
        self._arguments = Arguments(function)
        names = self._arguments.names
        self._template = (
            default_template(function, names) if template is None else Template(template, names)
        )
        template = self._template.text
        self._shared = opened.options.shared
        unused = names.keys() - self._template.names
        #: The instance that a method is bound to. Instances share values unless the key uses
        #: `self`.
        self._instance: tuple[object, ...] = ()
        if self._arguments.is_method:
            unused.discard(next(iter(names)))
        if forgotten := {name for name in unused if not name.startswith("_")}:
            raise ValueError(
                f"{template!r} does not include {', '.join(sorted(forgotten))}, so different calls "
                "would share a value; to ignore an argument, start its name with an underscore"
            )
        if unused and copies is not None:
            raise ValueError(f"{template!r}: local caching requires all arguments in the key")
        with_result = {**names, "result": None}
        templates = [Template(tag, with_result, is_quoted=False) for tag in tags]
        self._loader = Loader(
            opened, function, codec, policy, templates, self.stats, self._template.pattern
        )
        self._codec = codec
        self._policy = policy
        self._copies = copies
        self._together = PerOpening(opened, lambda: Together[Found](self._on_share))
        self._write: Write | None = None
        self._behind: Behind | None = None
        self._ids: Ids | None = None
        copy_metadata(self, function)
        if inspect.isfunction(function) and inspect.iscoroutinefunction(function):
            # With these attributes, `inspect.iscoroutinefunction` also accepts the wrapper.
            for name in ("__code__", "__defaults__", "__kwdefaults__"):
                setattr(self, name, getattr(function, name))

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(
        self: "Cached[Concatenate[S, Q], R]", instance: S, owner: type
    ) -> "Cached[Q, R]": ...
    def __get__(self, instance: object, owner: type | None = None) -> "Cached[..., R]":
        """Bind a cached method to an instance, so that `shop.product.invalidate(7)` works too."""
        if instance is None or self._instance or not self._arguments.is_method:
            return self
        bound = shallow_copy(self)
        bound._instance = (instance,)
        bound.__wrapped__ = MethodType(self.__wrapped__, instance)
        return bound

    def __reduce__(self) -> str | tuple[object, ...]:
        return pickled(self, self._instance)

    # --- public API -------------------------------------------------------------------------------

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return the cached value for these arguments, loading it if necessary.

        Treat the value as read-only, since other callers may receive the same object.
        """
        copy = self.copy_of(args, kwargs)
        if copy is not None:
            # An annotation is free, whereas `cast` would add a tenth to the cost of this path.
            value: R = copy.value
            return value
        if (start_span := span_starter()) is None:
            return cast("R", (await self._found(args, kwargs)).value)
        with start_span(f"cache {self._template.text}") as span:
            return cast("R", traced(span, await self._found(args, kwargs)).value)

    async def explain(self, *args: P.args, **kwargs: P.kwargs) -> tuple[R, str]:
        """Return the value and its origin, such as "stale, 12 s old, refresh in progress"."""
        copy = self.copy_of(args, kwargs)
        if copy is not None:
            return cast("R", copy.value), "local copy"
        found = await self._found(args, kwargs)
        return cast("R", found.value), found.how

    async def many(self, keys: Iterable[object]) -> dict[object, R]:
        """Return a dict of the values for several arguments of a one-argument function."""
        find = cast("Callable[[object], Awaitable[R]]", self)
        batches = self._loader.batches
        return await for_each(keys, find if batches is None else partial(batches.find, find=find))

    async def warm(self, keys: Iterable[object], batch_size: int = 50) -> None:
        """Warm the cache by loading any missing values, `batch_size` at a time."""
        waiting = iter(dict.fromkeys(keys))
        while several := list(islice(waiting, batch_size)):
            await self.many(several)

    async def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Invalidate the value in all processes. Call this after committing the change.

        Calls that start after this method returns never receive the old value, even if a load is
        currently in progress.
        """
        call = self._call(args, kwargs)
        if self._ids is not None:
            await self._ids.add(*call.values.values())
        await self._opened.store.invalidate(call.key)

    async def invalidate_all(self) -> None:
        """Invalidate the values for all arguments, in all processes.

        This scans the keys on the servers. To invalidate groups of values often, use `tags`.
        """
        prefix = self._opened.options.prefix
        pattern, colons = self._template.pattern, prefix.count(":") + self._template.colons
        start = escaped(prefix)
        if self._behind is not None:
            start, colons = start + "{*}:", colons + self._behind.name.count(":") + 1
        await self._opened.store.invalidate_matching(
            pattern, start + pattern, lambda key: key.count(b":") == colons
        )

    def load_many(
        self, function: Callable[[list[object]], Awaitable[Mapping[object, R]]]
    ) -> Callable[[list[object]], Awaitable[Mapping[object, R]]]:
        """Register a function that loads several missing values in one call (a decorator).

        The function takes a list of arguments and returns a mapping of arguments to values.
        Arguments that it omits are treated as `ABSENT`.
        """
        self._check_one_argument("load_many")
        self._loader.load_many = function
        return function

    def valid_ids(
        self, *, every: Duration = "1h"
    ) -> Callable[[Callable[[], Awaitable[Iterable[object]]]], Ids]:
        """Register a function that returns all valid IDs (a decorator).

        Calls with other IDs return `ABSENT` without querying the database. One process calls the
        function once per `every` to rebuild the filter. Call `invalidate` when you create a row, so
        that its ID is accepted in the meantime.
        """
        self._check_one_argument("valid_ids")

        def decorate(load: Callable[[], Awaitable[Iterable[object]]]) -> Ids:
            name, every_ms = f"ids of {self._template.plain}", milliseconds(every)
            policy = evolve(
                self._policy,
                ttl_ms=ttl_function(every),
                stale_ms=every_ms,
                hard_ms=every_ms,
                is_absent=lambda error: False,
            )
            build = builder(load)
            bits = Cached(self._opened, build, name, policy, Codec(build))
            young = self._opened.options.key(f"young {name}")
            self._ids = Ids(self._opened, bits, young, every_ms / 1000)
            self._opened.serve(self._ids)
            return self._ids

        return decorate

    def writer(
        self,
        *,
        behind: Duration | None = None,
        batch: int = 500,
        max_pending: int = 1_000_000,
        replicas: int | None = None,
    ) -> Callable[[W], W]:
        """Register the function that `set` uses to write to the database (a decorator).

        The function takes a mapping of arguments to new values, where None means deleted.

        behind: enable write-behind, which writes changes in batches after this delay. By
            default, `set` waits for the database (write-through).
        batch: the maximum number of changes passed to the function in one call.
        max_pending: the maximum number of pending changes. Beyond that, `set` raises
            QueueFullError.
        replicas: the number of replicas that must acknowledge a change before `set` returns.
            Defaults to the number that the cache's `write_quorum` requires.
        """
        self._check_one_argument("writer")

        def decorate(function: W) -> W:
            self._write = function
            if behind is not None:
                (id_type,) = self._arguments.names.values()
                self._behind = Behind(
                    opened=self._opened,
                    name=self._template.plain,
                    write=function,
                    delay_ms=milliseconds(behind),
                    batch=batch,
                    limit=max_pending,
                    replicas=self._opened.options.writes - 1 if replicas is None else replicas,
                    decode_id=msgspec.msgpack.Decoder(id_type).decode,
                    codec=self._codec,
                )
                self._opened.serve(self._behind)
            return function

        return decorate

    async def set(self, argument: object, value: R) -> None:
        """Store a new value for all processes. Pass `ABSENT` if the item was deleted.

        If the function has a writer, the value is also written to the database. Otherwise, call
        `set` after the commit. If the same row may be changed concurrently, use `invalidate`
        instead.
        """
        call = self._call((argument,), {})
        if self._ids is not None:
            await self._ids.add(argument)
        if self._behind is not None:
            await self._behind.change(call.key, argument, value)
        else:
            await self._write_through(call, argument, value)

    def invalidate_on_commit(
        self, model: type[Any], id_of: Callable[[Any], object] = attrgetter("id")
    ) -> None:
        """Invalidate a value after each SQLAlchemy or Django commit that changes its row.

        `id_of` takes a row and returns the corresponding argument of the cached function.
        """
        follow(model, self.invalidate, id_of)

    async def flush(self) -> None:
        """Write all pending write-behind changes to the database."""
        if self._behind is not None:
            await self._behind.flush()

    def _check_one_argument(self, user: str) -> None:
        if self._arguments.is_method:
            raise TypeError(f"{self.__name__} is a method: {user} requires a plain function")
        if len(self._arguments.names) != 1:
            raise TypeError(f"{self.__name__} must take exactly one argument to use {user}")

    def key(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Return the cache key for these arguments."""
        return self._call(args, kwargs).key.decode()

    # --- read path --------------------------------------------------------------------------------

    def copy_of(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Copy | None:
        """Return the local copy if there is a valid one. Safe to call from any thread."""
        if self._copies is None or kwargs or not self._shared.is_enabled:
            return None
        try:
            copy = self._copies.find(
                self._call(args, {}).key if self._arguments.is_method else args
            )
        except TypeError:
            copy = self._copies.find(self._call(args, {}).key)
        if copy is None and any(map(_is_hashed_by_identity, args)):
            copy = self._copies.find(self._call(args, {}).key)
        if copy is not None:
            self.stats.local_hits += 1
        return copy

    def _identity(self, call: Call) -> Hashable:
        """Return the lookup key of a local copy.

        Methods use the cache key, because their instance may be mutable or unhashable. So do
        calls with unhashable arguments, or with arguments whose hash ignores their contents.
        """
        try:
            hash(call.args)
        except TypeError:
            return call.key
        is_mutable = self._arguments.is_method or any(map(_is_hashed_by_identity, call.args))
        return call.key if is_mutable else call.args

    def _call(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Call:
        args = (*self._instance, *args)
        values = self._arguments.bound(args, kwargs)
        name = self._template.render(values)
        options = self._opened.options
        key = options.key(name) if self._behind is None else self._behind.place(name)
        return Call(key, args, kwargs, values)

    def _on_share(self) -> None:
        self.stats.shared += 1

    async def _found(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Found:
        if not self._shared.is_enabled:
            return await self._without_cache(args, kwargs)
        call = self._call(args, kwargs)
        refuse_loop(call.key)
        if current_caller() is not None:
            # Each thread has its own transaction and timeout.
            return await self._find_in_time(call)
        # Concurrent calls share both the result and the timeout.
        return await self._together.get().ask(call.key, partial(self._find_in_time, call))

    async def _without_cache(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Found:
        """Call the loader directly, without even building a key."""
        args = (*self._instance, *args)
        call = Call(b"", args, kwargs, self._arguments.bound(args, kwargs))
        return Found(await self._loader.run(call), "loaded without the cache, which is disabled")

    async def _find_in_time(self, call: Call) -> Found:
        with anyio.move_on_after(self._policy.hard_ms / 1000) as timeout:
            if (caller := current_caller()) is not None:
                caller.timeouts.append(timeout)
            try:
                if self._ids is not None and not await self._ids.have(*call.values.values()):
                    return Found(ABSENT, "no such id", is_hit=True)
                return await self._find(call)
            except UnavailableError:
                self.stats.unprotected_loads += 1
                if (transaction := current_transaction()) is not None:
                    return await self._load_in(transaction, call, None)
                load = partial(self._opened.flights.unprotected, call.key, self._load(call))
                flight = await waiting(load)
                return Found(flight.get(), "loaded without the cache, which is unavailable")
        raise LoadTimeoutError(
            f"{call.key.decode()!r} was not loaded within {self._policy.hard_ms / 1000:g} s"
        )

    async def _cached_only(self, argument: object) -> Found | None:
        """Return the value for a one-argument call if it doesn't have to be loaded."""
        call = self._call((argument,), {})
        if (copy := self.copy_of((argument,), {})) is not None:
            return Found(copy.value, "local copy", is_hit=True)
        if self._shared.is_enabled and self._copies is None:
            with suppress(UnavailableError):
                store = self._opened.store
                entry = await store.agreed(call.key) or await store.read(call.key)
                if entry is not None and entry.kind is not Kind.LOADING:
                    return await self._used(call, entry, Reading(is_tracked=False))
        return None

    async def _find(self, call: Call) -> Found:
        """Read the key until the server returns a usable value or grants a lease to load it."""
        store = self._opened.store
        may_keep = self._copies is not None and not call.kwargs
        is_hot = not self._policy.copies_only_hot
        asked_at = monotonic()
        entry = await store.agreed(call.key) if self._opened.options.reads > 1 else None
        while True:
            reading = Reading(entry is None and may_keep and is_hot)
            if entry is None:
                if reading.is_tracked:
                    reading.watches.append(store.watches.on(call.key))
                entry = await store.read(call.key, is_tracked=reading.is_tracked)
                if entry is not None and entry.is_hot and may_keep and not is_hot:
                    # Read the key again with tracking, so that the server reports changes to it.
                    entry, is_hot = None, True
                    continue
            if entry is not None and entry.kind is Kind.LOADING:
                if (transaction := current_transaction()) is not None:
                    # The other load may be waiting for a row that this transaction has locked.
                    return await self._load_in(transaction, call, None)
                self.stats.waits += 1
                flight = self._opened.flights.of(entry.token)
                if flight is None:
                    entry = await waiting(partial(store.loaded, call.key))
                    continue
                await waiting(flight.done.wait)
                # If the key changed during the load, the result may be stale, so read the key
                # again. Accept any load that started after this call, or a key that changes
                # constantly would make callers wait for one load after another.
                if flight.is_valid_for(asked_at) or flight.error is not None:
                    return Found(flight.get(), "loaded by another caller")
                entry = None
                continue
            if entry is not None:
                found = await self._used(call, entry, reading)
                if found is not None:
                    return found
            if (transaction := current_transaction()) is not None:
                lease = await self._lease(call, entry, is_refresh=False)
                return await self._load_in(transaction, call, lease)
            flight = await self._take(call, entry, is_refresh=False)
            if flight is not None:
                await waiting(flight.done.wait)
                return Found(flight.get(), "just loaded")
            entry = None

    async def _used(self, call: Call, entry: Entry, reading: Reading) -> Found | None:
        """Return the entry's value, or None if its tags were invalidated or it can't be decoded."""
        for tag, generation in entry.body.tags.items():
            if reading.is_tracked:
                reading.watches.append(
                    self._opened.store.watches.on(self._opened.options.tag_key(tag))
                )
            found = await self._opened.store.generation(tag, is_tracked=reading.is_tracked)
            if found != generation:
                return None
        if entry.kind is Kind.FAILED:
            flight = self._opened.flights.failed(entry.token)
            if flight is not None:
                flight.get()
        try:
            if entry.kind is Kind.FAILED:
                raise LoadFailedError(
                    f"loading {call.key.decode()!r} recently failed with "
                    f"{msgspec.msgpack.decode(entry.body.payload)}; try again after `retry_delay`"
                )
            value = ABSENT if entry.kind is Kind.ABSENT else self._codec.decode(entry.body.payload)
        except (msgspec.DecodeError, RecursionError):
            # The value was stored by another program, or by a version that used a different type.
            return None
        return await (self._fresh if entry.fresh_ms > 0 else self._stale)(
            call, entry, value, reading
        )

    async def _fresh(self, call: Call, entry: Entry, value: object, reading: Reading) -> Found:
        self.stats.hits += 1
        state = "refresh in progress" if entry.is_leased else ""
        if not entry.is_leased and entry.is_due(1 - random.random(), self._policy.eagerness):
            state = "refresh started"
            self._opened.start(partial(self._refresh, call, entry))
        if self._copies is not None and reading.is_tracked:
            fresh_s = entry.fresh_ms / 1000
            self._copies.keep(self._identity(call), value, fresh_s, reading.watches)
        return Found(value, described("fresh", entry, state), is_hit=True)

    async def _stale(self, call: Call, entry: Entry, value: object, reading: Reading) -> Found:
        state = "refresh in progress"
        with in_background():
            flight = None if entry.is_leased else await self._take(call, entry, is_refresh=True)
        if flight is not None:
            with anyio.move_on_after(self._policy.soft_ms / 1000):
                await flight.done.wait()
            if flight.done.is_set():
                if flight.error is None:
                    return Found(flight.result, "just loaded")
                state = "refresh failed"
        if self._copies is not None and reading.is_tracked:
            # A successful refresh invalidates this copy. A failed one is retried after the pause.
            pause_s = self._policy.pause_ms / 1000
            self._copies.keep(self._identity(call), value, pause_s, reading.watches)
        self.stats.stale_hits += 1
        oldest_s = max(self.stats.oldest_stale_s, entry.age_ms / 1000)
        self.stats.oldest_stale_s = oldest_s
        return Found(value, described("stale", entry, state), is_hit=True)

    # --- loading ------------------------------------------------------------------------------

    async def _refresh(self, call: Call, entry: Entry | None) -> None:
        try:
            with in_background():
                await self._take(call, entry, is_refresh=entry is not None)
        except CacheError as failure:
            LOG.warning("failed to refresh %s: %s", call.key.decode(), failure)

    async def _load_in(self, transaction: Transaction, call: Call, lease: Lease | None) -> Found:
        context = copy_context()

        def repeat() -> None:
            # With `early_refresh=0`, the loader may depend on the state of its calling thread.
            if self._policy.eagerness:
                context.run(self._opened.start, partial(self._refresh, call, None))

        flights = self._opened.flights
        flight = await flights.in_transaction(
            lease, call.key, self._load(call), transaction, repeat
        )
        return Found(flight.get(), "loaded in a transaction")

    async def _write_through(self, call: Call, argument: object, value: object) -> None:
        """Write to the database, then update the cache.

        If another caller holds the lease or changes the key, invalidate it instead.
        """

        async def write() -> object:
            if self._write is not None:
                await self._write({argument: None if value is ABSENT else value})
            return value

        store = self._opened.store
        flight = None
        try:
            entry = await store.read(call.key)
            if entry is None or not entry.is_leased:
                load = self._loader.load(call, write)
                flight = await self._take(call, entry, is_refresh=entry is not None, load=load)
            if flight is None:
                await write()
            else:
                await flight.done.wait()
                flight.get()
        finally:
            if flight is None or not flight.is_current:
                # The order of the concurrent changes is unknown, so no value is safe to keep.
                with anyio.CancelScope(shield=True):
                    await store.invalidate(call.key)

    async def _take(
        self, call: Call, entry: Entry | None, *, is_refresh: bool, load: Load | None = None
    ) -> Flight | None:
        """Acquire a lease and start loading. Return None if another process got there first."""
        lease = await self._lease(call, entry, is_refresh=is_refresh)
        return (
            None if lease is None else self._opened.flights.start(lease, load or self._load(call))
        )

    async def _lease(self, call: Call, entry: Entry | None, *, is_refresh: bool) -> Lease | None:
        store = self._opened.store
        leases = store.leases
        lease, commands = leases.take(call.key, entry, new_token(), is_refresh=is_refresh)
        # Cancellation at this point would leave a lease that no one uses or releases.
        with anyio.CancelScope(shield=True):
            try:
                reply = await store.call(call.key, *commands)
            except UnavailableError:
                # The server may still grant the lease.
                self._opened.start(partial(self._opened.flights.give_back, lease))
                raise
        return lease if leases.is_granted(reply) else None

    def _load(self, call: Call) -> Load:
        run: Callable[[], Awaitable[object]] = partial(self._loader.run, call)
        if self._behind is not None:
            (argument,) = call.values.values()
            run = partial(self._behind.last, call.key, argument, run)
        return self._loader.load(call, run)
