"""One snapshot: the data as it was at one moment, encoded while clients go on changing it.

    cursor: the unsaved keys, slot by slot -----.
    store: an unsaved key, before it changes ---+--> spool --> take() --> a file, or replicas
    large values, piece by piece ---------------'

At the beginning, all keys become *unsaved* (`core/store/saving.py`). Each is written once, by the
cursor or just before its first change; the order of the keys in a file doesn't matter. Keys that
are flushed or that move with their slot remain unsaved, and the cursor follows them.

Values cannot be interleaved, so a large one reserves a section of the spool, and other keys queue
up behind it. Its key remains unsaved until the last piece: a change finishes it first.

An aborted snapshot still completes its walk, without writing. Otherwise, the next one would take
the keys that this one did not reach for saved.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from attrs import define

from ..core import Store
from ..core.store.saving import Item
from ..data.database import Database
from ..data.effects import Effects
from ..dispatch.kernel import Kernel
from ..formats.rdb.layout import Layout
from ..formats.rdb.lengths import PIECE_BYTES
from ..values.memory import value_size
from .spool import Section, Spool

#: Values that take more memory are written in pieces.
LARGE_BYTES: Final = 128 * 1024
#: The cursor rests while this much waits for the reader.
AHEAD_BYTES: Final = 1024 * 1024
#: Deleted values of this size in all may wait to be written, or about two that are larger.
_KEPT_BYTES: Final = 4 * 1024 * 1024


@define(eq=False)
class _Large:
    """A value that is written in pieces."""

    #: The number of its database in the file.
    index: int
    key: bytes
    value: Any
    pieces: Iterator[bytes]
    size_bytes: int
    section: Section | None = None
    #: Whether only the snapshot keeps it in memory.
    is_kept: bool = False


class _Part:
    """The unsaved keys of one database, and the cursor in them; its `Saver`."""

    def __init__(self, snapshot: "Snapshot", database: Database, index: int) -> None:
        self._snapshot = snapshot
        self.database = database
        #: The number of the database in the file; SWAPDB doesn't change it.
        self.index = index
        self.texts = snapshot.layout.texts
        #: The slots that may have unsaved keys, and how far the cursor has got in each.
        self.slots: dict[int, int] = {}
        #: Whether its keys were flushed, so that nobody else uses the database.
        self.is_flushed = False
        self._heir: _Part | None = None
        database.saver = self
        snapshot.parts.append(self)

    def on_string(self, encoded: bytes) -> None:
        self._snapshot.write(self.index, encoded, 1)

    def on_item(self, item: Item, may_change: bool) -> None:
        self._snapshot.preserve(self, item, may_change)

    def on_removing(self, slots: list[int] | None) -> None:
        database = self.database
        if slots is None and self.slots:
            heir = self._new_heir()
            Store.exchange(heir.database, database)
            heir.slots, self.slots = self.slots, {}
            self._snapshot.plan_survey(heir, heir.slots)
        for slot in slots or ():
            if slot in self.slots:
                heir = self._heir or self._new_heir()
                if heir.database.saver is None or not heir.database.can_adopt(slot, database):
                    heir = self._new_heir()
                heir.database.adopt_slot(slot, database)

    def _new_heir(self) -> "_Part":
        """A hidden database for keys that are flushed."""
        database = self._snapshot.keyspace.new_database(self.index, Effects())
        database.measure(self.database.measures)
        heir = self._heir = _Part(self._snapshot, database, self.index)
        heir.is_flushed = True
        return heir

    def on_moving(self, slot: int, target: Database) -> None:
        if slot not in self.slots:
            return
        start = self.slots.pop(slot)
        part = target.saver or _Part(self._snapshot, target, self.index)
        assert isinstance(part, _Part)
        if part.index == self.index and target.can_adopt(slot, self.database):
            part.slots[slot] = start
            self._snapshot.plan_survey(part, [slot])
        else:
            for key in self.database.keys_of_slot(slot):
                self.database.preserve_key(key)

    def on_exchanged(self, other: Database) -> None:
        self.database = other


class Snapshot:
    """Begins when it is created. Call `step` and `take` in turn, but not during a command."""

    def __init__(
        self, kernel: Kernel, layout: Layout, spool: Spool, large_bytes: int = LARGE_BYTES
    ) -> None:
        self._kernel, self.keyspace = kernel, kernel.keyspace
        self.layout, self.spool = layout, spool
        self._large_bytes = large_bytes
        self.parts: list[_Part] = []
        self._large: list[_Large] = []
        #: Those of them whose keys are unsaved, by the identity of the value.
        self._guarded: dict[int, _Large] = {}
        #: What to call when a value may change; such values are written first.
        self._awaited: dict[_Large, list[Callable[[], None]]] = {}
        self._kept_bytes = 0
        #: The database of the keys at the end of the spool.
        self._selected = -1
        self.keys_total = self.keys_done = 0
        #: The most bytes that one call of the cursor takes; tests lower it.
        self.piece_bytes = PIECE_BYTES
        self.is_aborted = False
        #: Why it has aborted itself.
        self.failure: Exception | None = None
        #: Whether `take` has returned everything.
        self.is_complete = False
        #: The slots whose values the layout has yet to see, before it knows the signature.
        self._unsurveyed: list[tuple[_Part, list[int]]] = []
        self._survey = self._survey_steps()
        self._signature: Section | None = spool.reserve()
        spool.add(layout.head(self.keyspace.existing()))
        for database in (*self.keyspace.existing(), *self.keyspace.staged):
            assert database.saver is None, "the previous snapshot has not ended"
            if count := database.key_count():
                self.write(database.index, layout.sizes(count, database.lifetime_count), 0)
                self.keys_total += count
                part = _Part(self, database, database.index)
                part.slots = dict.fromkeys(reversed(database.filled_slots()), 0)
                database.begin_saving()
                self.plan_survey(part, part.slots)

    @property
    def is_walking(self) -> bool:
        """Whether there are keys left to encode or, after `abort`, to skip."""
        return bool(self.parts or self._large or self._signature)

    @property
    def is_awaited(self) -> bool:
        """Whether a client waits for a value."""
        return bool(self._awaited)

    # --- steps -----------------------------------------------------------------------------------

    def step(self) -> bool:
        """Do a little; False if everything is encoded, or the reader has to catch up."""
        try:
            return self._step()
        except Exception as failure:  # The type of an extension may raise anything.
            if self.is_aborted:
                raise
            self._fail(failure)
            return True

    def _step(self) -> bool:
        if self._awaited or self._kept_bytes:
            # Waiting for the reader would cost a client its time, or the node its memory.
            kept = (each for each in self._large if each.is_kept)
            self._continue(next(iter(self._awaited or kept)))
        elif self._signature is not None:
            if not next(self._survey, False):
                self.spool.add(self.layout.signature(), self._signature)
                self.spool.close(self._signature)
                self._signature = None
        elif not (self.parts or self._large) or self._may_rest():
            return False
        elif self._large:
            self._continue(self._large[0])
        else:
            self._advance(self.parts[-1])
        return True

    def _may_rest(self) -> bool:
        return self.spool.has_ready(AHEAD_BYTES) and not any(each.is_flushed for each in self.parts)

    def plan_survey(self, part: _Part, slots: Iterable[int]) -> None:
        """Have the layout see the unsaved values in slots, which may have moved there."""
        if self._signature is not None and self.layout.needs_survey(part.database):
            self._unsurveyed.append((part, [*slots]))

    def _survey_steps(self) -> Iterator[bool]:
        """`_encode` shows the layout the values that are saved in the meantime."""
        while self._unsurveyed:
            part, slots = self._unsurveyed.pop()
            for slot in slots:
                start: int | None = None
                while start != 0:
                    values, start = part.database.unsaved_values(slot, start or 0)
                    for value in values:
                        self.layout.survey(value)
                    yield True

    def _advance(self, part: _Part) -> None:
        database = part.database
        if not part.slots:
            self.parts.remove(part)
            database.saver = None
            if part.is_flushed:
                self._kernel.garbage.take(database.take_slots())
            return
        # Unlike `reversed`, this doesn't pass all deleted items.
        slot, start = part.slots.popitem()
        part.slots[slot] = start
        following = self._take_keys(part, slot, start)
        # A key that is written in pieces remains unsaved, so its slot must remain listed.
        if following or self._guarded:
            part.slots[slot] = following or start
            return
        del part.slots[slot]
        if part.is_flushed:
            self._kernel.garbage.take(database.take_slots([slot]))

    def _take_keys(self, part: _Part, slot: int, start: int) -> int:
        database = part.database
        if self.is_aborted:
            return database.skip_keys(slot, start)
        strings, count, others, following = database.save_keys(
            slot, start, part.texts, self.piece_bytes, True
        )
        if count:
            self.write(part.index, strings, count)
        for item in others:
            if self._encode(part, item) is None:
                database.mark_saved(item[0])
        return following

    # --- writing ---------------------------------------------------------------------------------

    def write(self, index: int, encoded: bytes, key_count: int) -> None:
        """Add keys of a database at the end."""
        if self.is_aborted:
            return
        if index != self._selected:
            self._selected = index
            self.spool.add(self.layout.select(index))
        self.spool.add(encoded)
        self.keys_done += key_count

    def _encode(self, part: _Part, item: Item) -> _Large | None:
        """Write a key, or queue it. One that is large and mutable is returned, and unsaved."""
        key, value, _ = item
        if id(value) in self._guarded:
            return self._guarded[id(value)]
        if self._signature is not None:
            self.layout.survey(value)
        pieces, size_bytes = self.layout.pieces(part.database, item), value_size(value)
        if size_bytes <= self._large_bytes:
            self.write(part.index, b"".join(pieces), 1)
            return None
        large = _Large(part.index, key, value, iter(pieces), size_bytes)
        self._large.append(large)
        if not _is_mutable(part.database, key, value):
            self._keep(large)
            return None
        self._guarded[id(value)] = large
        return large

    def _keep(self, large: _Large) -> None:
        """Let a value that nobody can change outlive its key, unless too many do so."""
        self._guarded.pop(id(large.value), None)
        is_too_much = self._kept_bytes >= max(_KEPT_BYTES, large.size_bytes)
        large.is_kept = True
        self._kept_bytes += large.size_bytes
        if is_too_much:
            self._finish(large)

    def _continue(self, large: _Large) -> bool:
        """Write the next piece; False after the last one."""
        if large.section is None:
            self.write(large.index, b"", 0)
            large.section = self.spool.reserve()
        piece = next(large.pieces, None)
        if piece is not None:
            self.spool.add(piece, large.section)
            return True
        self.spool.close(large.section)
        self.keys_done += 1
        self._release(large)
        return False

    def _finish(self, large: _Large) -> None:
        """Write the rest at once, while all clients wait."""
        started_ns = self._kernel.timer()
        while self._continue(large):
            pass
        elapsed_ms = (self._kernel.timer() - started_ns) // 1_000_000
        self._kernel.records.latency.note("snapshot-value", elapsed_ms)

    def _release(self, large: _Large) -> None:
        self._large.remove(large)
        if large.is_kept:
            self._kept_bytes -= large.size_bytes
            self._kernel.garbage.free_later(large.value)
        else:
            del self._guarded[id(large.value)]
            for part in self.parts:
                if part.database.stored(large.key) is large.value:
                    part.database.mark_saved(large.key)
        for resume in self._awaited.pop(large, ()):
            resume()

    # --- keys that are about to change -----------------------------------------------------------

    def preserve(self, part: _Part, item: Item, may_change: bool) -> None:
        """Save a key before it changes. A failure ends the snapshot, but not the command."""
        try:
            large = None if self.is_aborted else self._encode(part, item)
            if large is not None:
                (self._finish if may_change else self._keep)(large)
        except Exception as failure:
            self._fail(failure)

    def hurry(self, database: Database, key: bytes, resume: Callable[[], None]) -> bool:
        """Whether a change of a key should wait, because it is large; then `resume` is called."""
        part = database.saver
        if self.is_aborted or not isinstance(part, _Part) or not database.is_unsaved(key):
            return False
        value = database.stored(key)
        if value_size(value) <= self._large_bytes or not _is_mutable(database, key, value):
            return False
        large = self._encode(part, (key, value, database.expiry(key)))
        assert large is not None
        self._awaited.setdefault(large, []).append(resume)
        return True

    # --- the end ---------------------------------------------------------------------------------

    def take(self) -> bytes:
        """The next bytes of the file; empty if there are none at the moment."""
        if self.is_aborted or self.is_complete:
            return b""
        try:
            piece = self.spool.take()
        except OSError as failure:
            self._fail(failure)
            return b""
        self.layout.note_written(piece)
        self.is_complete = not (self.spool.size_bytes or self.is_walking)
        return piece + self.layout.end() if self.is_complete else piece

    def has_batch(self, size_bytes: int) -> bool:
        """Whether this much can be taken, or the rest."""
        return not self.is_walking or self.spool.has_ready(size_bytes)

    def take_batch(self, size_bytes: int) -> bytes:
        """Like `take`, but at least this much, or the rest."""
        pieces: list[bytes] = []
        if self.has_batch(size_bytes):
            while size_bytes > 0 and (piece := self.take()):
                pieces.append(piece)
                size_bytes -= len(piece)
        return b"".join(pieces)

    def _fail(self, failure: Exception) -> None:
        self.failure = failure
        self.abort()

    def abort(self) -> None:
        """Write no more. Steps are still needed while it `is_walking`."""
        self.is_aborted, self._signature = True, None
        self.spool.clear()
        for large in [*self._large]:
            self._release(large)


def _is_mutable(database: Database, key: bytes, value: object) -> bool:
    """Whether commands can change an object; that of a packed value is only a copy."""
    return type(value) is not bytes and value is database.stored(key)
