"""The parts of a file with all data, whether it is an RDB file or consists of commands.

    signature, head, (select, sizes?, keys...)..., end

`write_whole` puts them together while nothing else runs. `persistence/snapshot.py` does so while
clients change the data.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Protocol

from ...core.store.saving import Item, Texts
from ...data.database import Database
from ...data.keyspace import Keyspace


class Layout(Protocol):
    """Encodes the parts of one file."""

    #: How the core encodes strings; None if `pieces` does that.
    texts: Texts | None

    def needs_survey(self, database: Database) -> bool:
        """Whether the signature depends on the values of a database."""

    def survey(self, value: object) -> None:
        """Look at a value, before `signature` is called."""

    def signature(self) -> bytes:
        """The first bytes."""

    def head(self, databases: Sequence[Database]) -> bytes:
        """Everything besides keys."""

    def select(self, index: int) -> bytes:
        """What precedes keys of a database. A database may be selected many times."""

    def sizes(self, keys: int, volatile_keys: int) -> bytes:
        """A hint at the size of the selected database."""

    def pieces(self, database: Database, item: Item) -> Iterable[bytes]:
        """One key. Only its value is read later, when the pieces are."""

    def note_written(self, piece: bytes) -> None:
        """Called with everything before the end, in the order of the file."""

    def end(self) -> bytes:
        """The last bytes."""


def write_whole(
    keyspace: Keyspace,
    layout: Layout,
    slots: Collection[int] | None = None,
    piece_bytes: int = 1 << 16,
) -> Iterator[bytes]:
    """A file of all keys, or those in some slots, in pieces of about `piece_bytes`."""
    parts: list[bytes] = []
    size = 0
    for part in _parts(keyspace, layout, slots, piece_bytes):
        parts.append(part)
        size += len(part)
        if size >= piece_bytes:
            piece, parts, size = b"".join(parts), [], 0
            layout.note_written(piece)
            yield piece
    piece = b"".join(parts)
    layout.note_written(piece)
    yield piece + layout.end()


def _parts(
    keyspace: Keyspace, layout: Layout, slots: Collection[int] | None, piece_bytes: int
) -> Iterator[bytes]:
    chosen = [
        (database, numbers)
        for database in (*keyspace.existing(), *keyspace.staged)
        if (numbers := [slot for slot in database.filled_slots() if slots is None or slot in slots])
    ]
    for database, numbers in chosen:
        for slot in numbers if layout.needs_survey(database) else ():
            for _, value, _ in database.items_of_slot(slot):
                layout.survey(value)
    yield layout.signature()
    yield layout.head(keyspace.existing() if slots is None else ())
    for database, numbers in chosen:
        yield layout.select(database.index)
        yield layout.sizes(sum(map(database.keys_in_slot, numbers)), database.lifetime_count)
        for slot in numbers:
            start: int | None = None
            while start != 0:
                strings, _, others, start = database.save_keys(
                    slot, start or 0, layout.texts, piece_bytes, False
                )
                yield strings
                for item in others:
                    yield from layout.pieces(database, item)
