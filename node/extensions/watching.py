"""Callbacks for changed keys, used by indexes.

    @watches("product:*")
    def index(change: Change) -> None: ...

Callbacks run before any client receives a reply that reflects the change. If a key changes several
times in a transaction or pipeline, they may only see the last change. When the entire dataset may
have changed (FLUSHALL, loading, a full sync), they receive a change without a key, followed by one
change for each existing key.

Keys that a slot migration hides are reported too, so that its handover needs no work per key. Like
expired keys, a query drops them with `filter_expired_keys`.

A metadata value with `prefixes` receives keys in batches, which is much faster. See `KeyIndex`.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol

from ..core import HashValue, ListValue, SetValue, ZSetValue
from ..data.database import Database
from ..data.effects import ConsumerInterest, EffectBatch
from ..data.keyspace import Keyspace
from ..data.metadata import ExtensionMetadata
from ..data.module_types import Value
from ..dispatch.context import NodeContext
from ..persistence.loading import LoadingState
from ..values.glob import Matcher, compile_glob
from .budget import Budget


class Change(NamedTuple):
    """A change to a key, as passed to a `@watches` callback."""

    database: int
    #: The key, or None if all keys in the database may have been removed.
    key: bytes | None
    #: The value in its internal representation, or None if the key was removed.
    #: Internal to this package.
    stored: Any
    #: The metadata of the database; see `set_metadata`.
    metadata: Mapping[bytes, ExtensionMetadata]
    #: Scratch data of the database, neither saved nor replicated.
    scratch: dict[Any, Any]

    @property
    def value(self) -> Any:
        """The key's current value: bytes, a list, a set, or a dict for hashes and sorted sets.

        Values of extension types are returned as is. Streams and missing keys give None.
        """
        return to_extension_value(self.stored)


class KeyIndex(Protocol):
    """A metadata value that tracks keys. It requires a `@watches()` callback to clear it."""

    prefixes: tuple[bytes, ...]

    def update(self, values: Mapping[bytes, Any], limits: Budget) -> None:
        """Update the index from the keys' stored values, which are None for removed keys.

        Pass `limits` to `index_update_budget`.
        """


class _WatchCallback(NamedTuple):
    #: None if it has no pattern.
    key_matcher: Matcher | None
    function: Callable[[Change], None]
    #: The common prefix of all matching keys.
    prefix: bytes
    #: Whether it selects keys by value class rather than by pattern.
    matches_by_value_class: bool

    @property
    def watches_individual_keys(self) -> bool:
        return self.key_matcher is not None or self.matches_by_value_class


_WATCH_CALLBACKS: Final[list[_WatchCallback]] = []
_GET_DATABASE_INDEX: Final = itemgetter(0)
#: The batch size when all keys are reported.
_KEYS_PER_REPORT_BATCH: Final = 256
_BUILTIN_MODULES_PREFIX: Final = "clustrio.node.modules."
#: Maps command names to callables that import their module, unless it's already imported.
MODULE_IMPORTERS: Final[dict[bytes, Callable[[], object]]] = {}


def watches[F: Callable[[Change], None]](
    pattern: str | type[Value] | None = None,
) -> Callable[[F], F]:
    """Register a callback for changes to the keys that match a glob pattern.

    The callback receives a `Change`, and must return within 0.1 ms.

    Without a pattern, it only receives changes that have no key. If `pattern` is a `Value`
    subclass, it receives at least the keys that hold such a value, or did before the change.
    """
    text = pattern.encode() if isinstance(pattern, str) else b""
    matches = compile_glob(text) if isinstance(pattern, str) else None
    prefix = re.split(rb"[*?[\\]", text)[0]

    def declare(function: F) -> F:
        _WATCH_CALLBACKS.append(
            _WatchCallback(matches, function, prefix, isinstance(pattern, type))
        )
        return function

    return declare


def to_extension_value(value: Any) -> Any:
    """Convert a stored value to the representation that extensions see."""
    if isinstance(value, (HashValue, ZSetValue)):
        return dict(value.items())
    if isinstance(value, (bytes, bytearray)):
        return bytes(value)
    if isinstance(value, ListValue):
        return [*value]
    if isinstance(value, SetValue):
        return {*value}
    return value if hasattr(value, "save") else None


def register_watched_prefixes(keyspace: Keyspace) -> None:
    """Register the watched prefixes with the core, so that other keys aren't slowed down."""
    prefixes = {each.prefix for each in _WATCH_CALLBACKS if each.key_matcher is not None}
    for database in keyspace.existing_databases():
        for entry in database.extension_metadata.values():
            prefixes.update(map(bytes, getattr(entry.built_object, "prefixes", ())))
    with_values = any(each.matches_by_value_class for each in _WATCH_CALLBACKS)
    keyspace.effects.watch_prefixes(prefixes, with_values=with_values)


class KeyChangeWatchers:
    """Reports the changes on one node to the `@watches` functions."""

    wanted_effects: Final = ConsumerInterest(wants_only_watched_keys=True)

    def __init__(self, context: NodeContext, loading: LoadingState) -> None:
        self._context = context
        self._keyspace = context.keyspace
        self._index_update_budget = Budget(context.config, context.timer_ns, context.log)
        loading.end_listeners.append(self._on_data_loaded)
        #: The callbacks that have received all existing keys of this node.
        self._attached_callbacks: list[_WatchCallback] = []
        #: The subset of `_attached_callbacks` that watch individual keys.
        self._key_callbacks: list[_WatchCallback] = []
        # Callbacks of built-in modules are attached when this node first uses the module. Another
        # node in the same process may have imported it.
        if any(
            not each.function.__module__.startswith(_BUILTIN_MODULES_PREFIX)
            for each in _WATCH_CALLBACKS
        ):
            self.attach_new_callbacks()

    def attach_new_callbacks(self) -> None:
        """Attach the callbacks that have been declared since the last call."""
        new = [each for each in _WATCH_CALLBACKS if each not in self._attached_callbacks]
        if new:
            self._attached_callbacks += new
            self._key_callbacks += [each for each in new if each.watches_individual_keys]
            self._keyspace.effects.add_consumer(self)
            self._report_all_keys(new, self._keyspace.existing_databases())

    def _on_data_loaded(self) -> None:
        existing = self._keyspace.existing_databases()
        entries = [each for database in existing for each in database.extension_metadata.values()]
        for each in entries:
            MODULE_IMPORTERS.get(each.recreate_command[0], tuple)()
        if self._attached_callbacks:
            self._report_all_keys(self._attached_callbacks, existing)
        if entries:
            self.attach_new_callbacks()

    def on_effects(self, batch: EffectBatch) -> None:
        """Report the changes of a command."""
        keyspace = self._keyspace
        if keyspace.clock.is_loading_data:
            return  # All keys are reported once loading finishes.
        for index in batch.flushed_databases:
            databases = keyspace.existing_databases() if index < 0 else [keyspace.database(index)]
            self._report_all_keys(self._attached_callbacks, databases)
        self._report_keys(batch.touched_keys)
        if keyspace.budget.is_limited:
            keyspace.measure_extension_metadata()

    def report_pending_changes(self) -> None:
        """Report the changes that the running transaction or script has made so far.

        They are reported again when it ends.
        """
        if self._attached_callbacks and not self._keyspace.clock.is_replaying:
            self._report_keys(tuple(self._keyspace.effects.touched_keys))

    def _report_keys(self, db_keys: Sequence[tuple[int, bytes]]) -> None:
        keyspace = self._keyspace
        # The empty prefix matches every key.
        prefixes = (
            b"" if keyspace.effects.watches_extension_values else keyspace.effects.watched_prefixes
        )
        for index, group in groupby(db_keys, _GET_DATABASE_INDEX):
            database = keyspace.database(index)
            values = {
                key: database.get_even_if_expired(key)
                for _, key in group
                if key.startswith(prefixes)
            }
            if database.volatile_key_count:
                values.update({key: None for key in values if not database.is_unexpired(key)})
            self._update_indexes(database, values)
            for key, value in values.items() if self._key_callbacks else ():
                self._invoke_callbacks(self._key_callbacks, database, key, value)

    def _report_all_keys(
        self, listeners: Sequence[_WatchCallback], databases: Iterable[Database]
    ) -> None:
        key_callbacks = [each for each in listeners if each.watches_individual_keys]
        for database in databases:
            self._invoke_callbacks(listeners, database, None, None)
            items = iter(database.unexpired_items(only_visible=False))
            while values := dict(islice(items, _KEYS_PER_REPORT_BATCH)):
                # A callback without a pattern has just cleared the indexes; see `KeyIndex`.
                if len(key_callbacks) < len(listeners):
                    self._update_indexes(database, values)
                for key, value in values.items() if key_callbacks else ():
                    self._invoke_callbacks(key_callbacks, database, key, value)
        register_watched_prefixes(self._keyspace)

    def _update_indexes(self, database: Database, values: Mapping[bytes, Any]) -> None:
        for name, entry in database.extension_metadata.items():
            prefixes = getattr(entry.built_object, "prefixes", ())
            if own := {key: value for key, value in values.items() if key.startswith(prefixes)}:
                index: KeyIndex = entry.built_object
                try:
                    index.update(own, self._index_update_budget)
                except Exception as failure:
                    self._context.log.exception(f"{name!r} failed for a changed key", failure)

    def _invoke_callbacks(
        self, listeners: Sequence[_WatchCallback], database: Database, key: bytes | None, value: Any
    ) -> None:
        change = Change(
            database.index, key, value, database.extension_metadata, database.extension_scratch_data
        )
        for matches, function, _, _ in listeners:
            if matches is not None and key is not None and not matches(key):
                continue
            try:
                function(change)
            except Exception as failure:
                name = f"{function.__code__.co_filename}: {function.__name__}"
                self._context.log.exception(f"{name} failed for a changed key", failure)
