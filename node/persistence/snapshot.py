"""A point-in-time snapshot, encoded incrementally while clients keep modifying the data.

    cursor: the unsaved keys, slot by slot -----.
    store: an unsaved key, before it changes ---+--> spool --> take_batch() --> a file, or replicas
    large values, piece by piece ---------------'

When the snapshot starts, all keys are marked as *unsaved* (`core/store/saving.py`). Each key is
written once, either by the cursor or just before it is first modified; the order of keys in the
file doesn't matter. Keys that are flushed, or deleted with their slot, stay unsaved, and the cursor
follows them.

Values can't be interleaved, so a large value reserves a section of the spool, and other keys queue
up behind it. Its key stays unsaved until the last piece is written, so a modification must finish
writing the value first.

An aborted snapshot still visits its remaining keys, without writing them. Otherwise, the next
snapshot would treat those keys as already saved.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final, TypeAlias

from attrs import define

from ...slots.hashing import key_slot
from ..core import Store
from ..core.store.saving import SnapshotItem
from ..data.database import Database
from ..data.effects import Effects
from ..dispatch.context import NodeContext
from ..formats.rdb.layout import SnapshotLayout
from ..formats.rdb.lengths import ENCODE_CHUNK_BYTES
from ..values.memory import value_size
from .spool import Spool, SpoolSection

#: Values larger than this are written in pieces.
LARGE_VALUE_BYTES: Final = 128 * 1024
#: The cursor pauses while this many bytes are waiting for the reader.
SPOOL_UNREAD_BYTES_MAX: Final = 1024 * 1024
#: Limit on the total size of deleted values waiting to be written. For values larger than this, the
#: limit is about two values.
_RETAINED_DELETED_BYTES_MAX: Final = 4 * 1024 * 1024

#: The contents of a partial snapshot: for each slot, some of its keys, or None for all of them.
KeySelection: TypeAlias = Mapping[int, Collection[bytes] | None]


@define(eq=False)
class _LargeValue:
    """A value that is written in pieces."""

    #: The index of the value's database in the file.
    database_index: int
    key: bytes
    value: Any
    chunks: Iterator[bytes]
    size_bytes: int
    spool_section: SpoolSection | None = None
    #: Whether the value is kept in memory only for the snapshot.
    is_retained_for_snapshot: bool = False


class _DatabaseSaver:
    """A database's `Saver`, which tracks its unsaved keys and the cursor."""

    def __init__(self, snapshot: Snapshot, database: Database, index: int) -> None:
        self._snapshot = snapshot
        self.database = database
        #: The number of the database in the file; SWAPDB doesn't change it.
        self.database_index = index
        # A partial snapshot needs the name of each key that changes, so the core can't encode it.
        is_complete = snapshot.selection is None
        self.long_string_encoder = snapshot.layout.long_string_encoder if is_complete else None
        #: The individually selected keys that the cursor hasn't visited yet, by slot.
        self.selected_keys_left: dict[int, Iterator[bytes]] = {}
        #: Maps each slot that may have unsaved keys to the cursor's position in it.
        self.cursor_by_unsaved_slot: dict[int, int] = {}
        #: Whether the keys were flushed, so that only the snapshot uses this database.
        self.is_flushed = False
        self._flushed_keys_saver: _DatabaseSaver | None = None
        database.saver = self
        snapshot.database_savers.append(self)

    def on_encoded_key(self, encoded: bytes) -> None:
        self._snapshot.append_encoded_keys(self.database_index, encoded, 1)

    def on_key_about_to_change(self, item: SnapshotItem, may_change: bool) -> None:
        self._snapshot.save_key_before_change(self, item, may_change)

    def on_emptying_slots(self, slots: list[int] | None) -> None:
        database = self.database
        if slots is None and self.cursor_by_unsaved_slot:
            holder = self._create_flushed_keys_saver()
            Store.swap_keys_with(holder.database, database)
            holder.cursor_by_unsaved_slot = self.cursor_by_unsaved_slot
            self.cursor_by_unsaved_slot = {}
            self._snapshot.queue_for_rdb_version_scan(holder, holder.cursor_by_unsaved_slot)
        for slot in slots or ():
            if slot in self.cursor_by_unsaved_slot:
                holder = self._flushed_keys_saver or self._create_flushed_keys_saver()
                if holder.database.saver is None or not holder.database.can_adopt_slot(
                    slot, database
                ):
                    holder = self._create_flushed_keys_saver()
                holder.cursor_by_unsaved_slot[slot] = self.cursor_by_unsaved_slot.pop(slot)
                self._snapshot.queue_for_rdb_version_scan(holder, [slot])
                holder.database.adopt_slot(slot, database)

    def _create_flushed_keys_saver(self) -> _DatabaseSaver:
        """Create a hidden database to hold flushed keys."""
        database = self._snapshot.keyspace.new_database(self.database_index, Effects())
        database.set_collection_accounting(self.database.tracks_collection_sizes)
        holder = _DatabaseSaver(self._snapshot, database, self.database_index)
        self._flushed_keys_saver = holder
        holder.is_flushed = True
        return holder

    def on_stores_swapped(self, other: Database) -> None:
        self.database = other


class Snapshot:
    """A snapshot that starts as soon as it is created.

    Call `step` and `take_ready_bytes` alternately, but never during a command.
    """

    def __init__(
        self,
        context: NodeContext,
        layout: SnapshotLayout,
        spool: Spool,
        large_value_bytes: int = LARGE_VALUE_BYTES,
        selection: KeySelection | None = None,
    ) -> None:
        self._context = context
        self.keyspace = context.keyspace
        self.layout = layout
        self.spool = spool
        self.selection = selection
        self._large_value_threshold_bytes = large_value_bytes
        self.database_savers: list[_DatabaseSaver] = []
        self._large_values: list[_LargeValue] = []
        #: The large values whose keys are still unsaved, indexed by `id(value)`.
        self._unsaved_large_values: dict[int, _LargeValue] = {}
        #: Callbacks to run once a value is safe to modify. These values are written first.
        self._waiters_by_large_value: dict[_LargeValue, list[Callable[[], None]]] = {}
        self._retained_deleted_value_bytes = 0
        #: The database of the keys at the end of the spool.
        self._selected_db = -1
        self.keys_total = 0
        self.keys_done = 0
        #: The maximum number of bytes per cursor step. Tests lower it.
        self.chunk_bytes = ENCODE_CHUNK_BYTES
        self.is_aborted = False
        #: The exception that aborted the snapshot, if any.
        self.failure: Exception | None = None
        #: Whether `take_ready_bytes` has returned everything.
        self.is_output_fully_taken = False
        #: The slots whose values the layout must inspect before it can choose the file signature.
        self._slots_to_scan_for_rdb_version: list[tuple[_DatabaseSaver, list[int]]] = []
        self._rdb_version_scan = self._scan_values_for_rdb_version()
        self._signature_section: SpoolSection | None = spool.reserve_section()
        spool.add(layout.encode_metadata_and_functions(self.keyspace.existing_databases()))
        for database in self.keyspace.existing_databases():
            assert database.saver is None, "the previous snapshot has not ended"
            if count := database.key_count():
                if selection is None:
                    size_hint = layout.encode_size_hint(count, database.volatile_key_count)
                    self.append_encoded_keys(database.index, size_hint, 0)
                self.keys_total += count
                saver = _DatabaseSaver(self, database, database.index)
                saver.cursor_by_unsaved_slot = dict.fromkeys(
                    reversed(database.non_empty_slots()), 0
                )
                database.begin_saving()
                self.queue_for_rdb_version_scan(saver, saver.cursor_by_unsaved_slot)

    @property
    def has_keys_left(self) -> bool:
        """Whether there are keys left to encode or, after `abort`, to skip."""
        return bool(self.database_savers or self._large_values or self._signature_section)

    @property
    def unsaved_flushed_key_bytes(self) -> int:
        """The memory of the flushed keys that remain to be written. Only known with `maxmemory`."""
        return sum(each.database.used_bytes for each in self.database_savers if each.is_flushed)

    @property
    def has_waiting_clients(self) -> bool:
        """Whether a client is waiting for a value to be written."""
        return bool(self._waiters_by_large_value)

    # --- steps -----------------------------------------------------------------------------------

    def step(self) -> bool:
        """Do one unit of work. Return False if finished, or if the reader must catch up."""
        try:
            return self._step()
        except Exception as failure:  # Extension types may raise any exception.
            if self.is_aborted:
                raise
            self._fail(failure)
            return True

    def _step(self) -> bool:
        if self._waiters_by_large_value or self._retained_deleted_value_bytes:
            # Don't wait for the reader, as that would delay a client or tie up memory.
            retained = (each for each in self._large_values if each.is_retained_for_snapshot)
            self._write_next_chunk(next(iter(self._waiters_by_large_value or retained)))
        elif self._signature_section is not None:
            if not next(self._rdb_version_scan, False):
                self.spool.add(self.layout.encode_signature(), self._signature_section)
                self.spool.close_section(self._signature_section)
                self._signature_section = None
        elif not (self.database_savers or self._large_values) or self._should_wait_for_reader():
            return False
        elif self._large_values:
            self._write_next_chunk(self._large_values[0])
        else:
            self._advance_cursor(self.database_savers[-1])
        return True

    def _should_wait_for_reader(self) -> bool:
        return self.spool.has_ready_bytes(SPOOL_UNREAD_BYTES_MAX) and not any(
            each.is_flushed for each in self.database_savers
        )

    def queue_for_rdb_version_scan(self, saver: _DatabaseSaver, slots: Iterable[int]) -> None:
        """Queue slots so that the layout inspects their unsaved values, also after a move."""
        if self._signature_section is not None and self.layout.version_depends_on_values(
            saver.database
        ):
            self._slots_to_scan_for_rdb_version.append((saver, [*slots]))

    def _scan_values_for_rdb_version(self) -> Iterator[bool]:
        """Pass unsaved values to the layout.

        `_write_or_queue_key` passes those saved in the meantime.
        """
        while self._slots_to_scan_for_rdb_version:
            saver, slots = self._slots_to_scan_for_rdb_version.pop()
            for slot in slots:
                start: int | None = None
                while start != 0:
                    values, start = saver.database.unsaved_values(slot, start or 0)
                    for value in values:
                        self.layout.bump_version_for_value(value)
                    yield True

    def _advance_cursor(self, saver: _DatabaseSaver) -> None:
        database = saver.database
        if not saver.cursor_by_unsaved_slot:
            self._finish_database(saver)
            return
        # Unlike `reversed`, `popitem` doesn't have to scan past deleted entries.
        slot, start = saver.cursor_by_unsaved_slot.popitem()
        saver.cursor_by_unsaved_slot[slot] = start
        if self._save_next_selected_key(saver, slot):
            return
        next_cursor = self._save_next_keys(saver, slot, start)
        # A key that is written in pieces remains unsaved, so its slot must remain listed.
        if next_cursor or self._unsaved_large_values:
            saver.cursor_by_unsaved_slot[slot] = next_cursor or start
            return
        del saver.cursor_by_unsaved_slot[slot]
        if saver.is_flushed:
            self._context.lazy_free.enqueue_removed_keys(database.remove_keys_of_slots([slot]))

    def _finish_database(self, saver: _DatabaseSaver) -> None:
        database = saver.database
        self.database_savers.remove(saver)
        database.saver = None
        if saver.is_flushed:
            self._context.lazy_free.enqueue_removed_keys(database.remove_keys_of_slots())

    def _selected_keys(self, slot: int) -> Collection[bytes] | None:
        """Return the keys of a slot that belong in the file, or None if all of them do."""
        if self.is_aborted:
            return ()
        return None if self.selection is None else self.selection.get(slot, ())

    def _is_selected(self, key: bytes) -> bool:
        keys = self._selected_keys(key_slot(key))
        return keys is None or key in keys

    def _save_next_selected_key(self, saver: _DatabaseSaver, slot: int) -> bool:
        """Save one of a slot's individually selected keys. Return False if none are left."""
        database = saver.database
        keys = self._selected_keys(slot)
        key = next(saver.selected_keys_left.setdefault(slot, iter(keys)), None) if keys else None
        if key is not None and database.is_unsaved(key):
            item = key, database.get_even_if_expired(key), database.expiry(key)
            if self._write_or_queue_key(saver, item) is None:
                database.mark_saved(key)
        return key is not None

    def _save_next_keys(self, saver: _DatabaseSaver, slot: int, start: int) -> int:
        database = saver.database
        if self._selected_keys(slot) is not None:
            return database.mark_batch_saved(slot, start)
        encoded, count, others, next_cursor = database.read_unsaved_batch(
            slot, start, self.layout.long_string_encoder, self.chunk_bytes
        )
        if count:
            self.append_encoded_keys(saver.database_index, encoded, count)
        for item in others:
            if self._write_or_queue_key(saver, item) is None:
                database.mark_saved(item[0])
        return next_cursor

    # --- writing ---------------------------------------------------------------------------------

    def append_encoded_keys(self, index: int, encoded: bytes, key_count: int) -> None:
        """Append encoded keys of a database to the spool."""
        if self.is_aborted:
            return
        if index != self._selected_db:
            self._selected_db = index
            self.spool.add(self.layout.encode_select_db(index))
        self.spool.add(encoded)
        self.keys_done += key_count

    def _write_or_queue_key(self, saver: _DatabaseSaver, item: SnapshotItem) -> _LargeValue | None:
        """Write or queue a key. Return its entry if it is large and mutable, and so unsaved."""
        key, value, _ = item
        if id(value) in self._unsaved_large_values:
            return self._unsaved_large_values[id(value)]
        if self._signature_section is not None:
            self.layout.bump_version_for_value(value)
        chunks = self.layout.encode_key_chunks(saver.database, item)
        size_bytes = value_size(value)
        if size_bytes <= self._large_value_threshold_bytes:
            self.append_encoded_keys(saver.database_index, b"".join(chunks), 1)
            return None
        large = _LargeValue(saver.database_index, key, value, iter(chunks), size_bytes)
        self._large_values.append(large)
        if not _is_mutable(saver.database, key, value):
            self._retain_value(large)
            return None
        self._unsaved_large_values[id(value)] = large
        return large

    def _retain_value(self, large: _LargeValue) -> None:
        """Keep a value that can no longer change for later, or write it now if over the limit."""
        self._unsaved_large_values.pop(id(large.value), None)
        is_over_limit = self._retained_deleted_value_bytes >= max(
            _RETAINED_DELETED_BYTES_MAX, large.size_bytes
        )
        large.is_retained_for_snapshot = True
        self._retained_deleted_value_bytes += large.size_bytes
        if is_over_limit:
            self._write_remaining_chunks(large)

    def _write_next_chunk(self, large: _LargeValue) -> bool:
        """Write the next piece of a value. Return False once the value is complete."""
        if large.spool_section is None:
            self.append_encoded_keys(large.database_index, b"", 0)
            large.spool_section = self.spool.reserve_section()
        chunk = next(large.chunks, None)
        if chunk is not None:
            self.spool.add(chunk, large.spool_section)
            return True
        self.spool.close_section(large.spool_section)
        self.keys_done += 1
        self._release_large_value(large)
        return False

    def _write_remaining_chunks(self, large: _LargeValue) -> None:
        """Write the rest of a value immediately, blocking all clients."""
        started_ns = self._context.timer_ns()
        while self._write_next_chunk(large):
            pass
        elapsed_ms = (self._context.timer_ns() - started_ns) // 1_000_000
        self._context.request_stats.latency.record_duration("snapshot-value", elapsed_ms)

    def _release_large_value(self, large: _LargeValue) -> None:
        self._large_values.remove(large)
        if large.is_retained_for_snapshot:
            self._retained_deleted_value_bytes -= large.size_bytes
            self._context.lazy_free.free_later(large.value)
        else:
            del self._unsaved_large_values[id(large.value)]
            for saver in self.database_savers:
                if saver.database.get_even_if_expired(large.key) is large.value:
                    saver.database.mark_saved(large.key)
        for resume in self._waiters_by_large_value.pop(large, ()):
            resume()

    # --- keys that are about to change -----------------------------------------------------------

    def save_key_before_change(
        self, saver: _DatabaseSaver, item: SnapshotItem, may_change: bool
    ) -> None:
        """Save a key before it changes. A failure aborts the snapshot, but not the command."""
        try:
            large = self._write_or_queue_key(saver, item) if self._is_selected(item[0]) else None
            if large is not None:
                if may_change:
                    self._write_remaining_chunks(large)
                else:
                    self._retain_value(large)
        except Exception as failure:
            self._fail(failure)

    def maybe_wait_for_large_value(
        self, database: Database, key: bytes, resume: Callable[[], None]
    ) -> bool:
        """Return whether a write must wait for a large value. If so, call `resume` later."""
        saver = database.saver
        if not (
            isinstance(saver, _DatabaseSaver)
            and database.is_unsaved(key)
            and self._is_selected(key)
        ):
            return False
        value = database.get_even_if_expired(key)
        if value_size(value) <= self._large_value_threshold_bytes or not _is_mutable(
            database, key, value
        ):
            return False
        large = self._write_or_queue_key(saver, (key, value, database.expiry(key)))
        assert large is not None
        self._waiters_by_large_value.setdefault(large, []).append(resume)
        return True

    # --- output and completion --------------------------------------------------------------------

    def take_ready_bytes(self) -> bytes:
        """Return the next bytes of the file, or b"" if none are ready."""
        if self.is_aborted or self.is_output_fully_taken:
            return b""
        try:
            chunk = self.spool.take_block()
        except OSError as failure:
            self._fail(failure)
            return b""
        self.layout.update_checksum(chunk)
        self.is_output_fully_taken = not (self.spool.size_bytes or self.has_keys_left)
        return chunk + self.layout.encode_trailer() if self.is_output_fully_taken else chunk

    def has_batch(self, size_bytes: int) -> bool:
        """Return whether `size_bytes` are ready, or the snapshot is fully encoded."""
        return not self.has_keys_left or self.spool.has_ready_bytes(size_bytes)

    def take_batch(self, size_bytes: int) -> bytes:
        """Like `take_ready_bytes`, but return at least `size_bytes`, except at the end."""
        chunks: list[bytes] = []
        if self.has_batch(size_bytes):
            while size_bytes > 0 and (chunk := self.take_ready_bytes()):
                chunks.append(chunk)
                size_bytes -= len(chunk)
        return b"".join(chunks)

    def _fail(self, failure: Exception) -> None:
        self.failure = failure
        self.abort()

    def abort(self) -> None:
        """Stop writing. The caller must keep calling `step` while `has_keys_left` is true."""
        self.is_aborted = True
        self._signature_section = None
        self.spool.clear()
        for large in [*self._large_values]:
            self._release_large_value(large)
        # Flushed keys count toward `maxmemory`, so don't keep them until the cursor gets there.
        for saver in [each for each in self.database_savers if each.is_flushed]:
            self._finish_database(saver)


def _is_mutable(database: Database, key: bytes, value: object) -> bool:
    """Return whether commands can modify the object. An unpacked value is only a copy."""
    return type(value) is not bytes and value is database.get_even_if_expired(key)
