"""The structure of a file with the entire dataset, in either RDB or command format.

    signature, head, (select, sizes?, keys...)..., end

`encode_dataset` assembles the parts while nothing else runs. `persistence/snapshot.py` assembles
them while clients are modifying the data.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from ...core.store.saving import LongStringEncoder, SnapshotItem
from ...data.database import Database
from ...data.keyspace import Keyspace


class SnapshotLayout(Protocol):
    """Encodes the parts of one file."""

    #: How the core encodes strings; None if `encode_key_chunks` does that.
    long_string_encoder: LongStringEncoder | None

    def version_depends_on_values(self, database: Database) -> bool:
        """Return whether the signature depends on the values in a database."""

    def bump_version_for_value(self, value: object) -> None:
        """Inspect a value before `encode_signature` is called."""

    def encode_signature(self) -> bytes:
        """Return the first bytes of the file."""

    def encode_metadata_and_functions(self, databases: Sequence[Database]) -> bytes:
        """Encode everything other than keys."""

    def encode_select_db(self, index: int) -> bytes:
        """Encode the selection of a database. A database may be selected many times."""

    def encode_size_hint(self, keys: int, volatile_keys: int) -> bytes:
        """Encode a size hint for the selected database."""

    def encode_key_chunks(self, database: Database, item: SnapshotItem) -> Iterable[bytes]:
        """Encode one key. Only the value is read lazily, as the pieces are consumed."""

    def update_checksum(self, chunk: bytes) -> None:
        """Record written data.

        Called in file order with everything that precedes `encode_trailer`.
        """

    def encode_trailer(self) -> bytes:
        """Return the last bytes of the file."""


def encode_dataset(
    keyspace: Keyspace, layout: SnapshotLayout, chunk_bytes: int = 1 << 16
) -> Iterator[bytes]:
    """Yield a file in chunks of about `chunk_bytes`."""
    parts: list[bytes] = []
    size = 0
    for part in _encode_dataset_chunks(keyspace, layout, chunk_bytes):
        parts.append(part)
        size += len(part)
        if size >= chunk_bytes:
            chunk = b"".join(parts)
            parts = []
            size = 0
            layout.update_checksum(chunk)
            yield chunk
    chunk = b"".join(parts)
    layout.update_checksum(chunk)
    yield chunk + layout.encode_trailer()


def _encode_dataset_chunks(
    keyspace: Keyspace, layout: SnapshotLayout, chunk_bytes: int
) -> Iterator[bytes]:
    databases = keyspace.existing_databases()
    chosen = [(database, slots) for database in databases if (slots := database.non_empty_slots())]
    for database, slots in chosen:
        for slot in slots if layout.version_depends_on_values(database) else ():
            for _, value, _ in database.items_of_slot(slot):
                layout.bump_version_for_value(value)
    yield layout.encode_signature()
    yield layout.encode_metadata_and_functions(databases)
    for database, slots in chosen:
        yield layout.encode_select_db(database.index)
        yield layout.encode_size_hint(database.key_count(), database.volatile_key_count)
        for slot in slots:
            start: int | None = None
            while start != 0:
                encoded, _, others, start = database.read_snapshot_batch(
                    slot, start or 0, layout.long_string_encoder, chunk_bytes
                )
                yield encoded
                for item in others:
                    yield from layout.encode_key_chunks(database, item)
