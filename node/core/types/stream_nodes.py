"""Pure-Python storage for stream entries, in nodes of about 100 entries.

Node boundaries are visible to clients, because "MAXLEN ~" removes whole nodes. Nodes therefore end
exactly where they would in Redis, based on the number of entries and the size of the listpack.
Deleted entries remain in the listpack and count toward both limits.
"""

from bisect import bisect_left
from itertools import chain
from typing import Final

from ...values.listpack import (
    LISTPACK_OVERHEAD,
    Element,
    build_listpack,
    elements_as_bytes,
    encode_element,
    encode_integer,
    integer_entry_size,
    maybe_decode_listpack,
)
from ...values.streamids import ID_PART_MAX, Entry, Fields, StreamId, split_stream_id, stream_id
from ..state import EncodingLimits

#: The maximum size of a listpack, regardless of `stream-node-max-bytes`.
_LISTPACK_MAX_BYTES: Final = 1 << 30
#: The flags of an entry.
_ENTRY_FLAG_DELETED: Final = 1
_ENTRY_FLAG_SAME_FIELDS: Final = 2
_INT64_SIGN_BIT: Final = 1 << 63
_ENCODED_ZERO: Final = encode_integer(0)


def _to_signed_int64(number: int) -> int:
    """Convert a difference to the signed 64-bit integer that Redis stores."""
    return ((number + _INT64_SIGN_BIT) & ID_PART_MAX) - _INT64_SIGN_BIT


class StreamNode:
    """A node with up to `stream-node-max-entries` entries."""

    __slots__ = ("_body_bytes", "deleted_ids", "entries", "first_id", "master_field_names")

    def __init__(self, first_id: StreamId, names: Fields) -> None:
        #: The ID under which the node is indexed. That entry may have been deleted.
        self.first_id = first_id
        #: The field names of the first entry. Entries with the same names are encoded without them.
        self.master_field_names = names
        #: All entries, and the IDs of the deleted ones.
        self.entries: list[Entry] = []
        self.deleted_ids: set[StreamId] = set()
        self._body_bytes = sum(map(len, self._encode_master_entry()))

    def __len__(self) -> int:
        return len(self.entries) - len(self.deleted_ids)

    def add(self, entry: Entry) -> None:
        """Append an entry, whose ID must be higher than all previous IDs."""
        self.entries.append(entry)
        self._body_bytes += sum(map(len, self._encode_entry(entry)))

    def drop_last_deleted(self) -> None:
        """Remove the last entry, which must already be deleted."""
        entry = self.entries.pop()
        self._body_bytes -= sum(map(len, self._encode_entry(entry)))
        self.deleted_ids.remove(entry[0])

    def is_full(self, fields: Fields, limits: EncodingLimits) -> bool:
        """Return whether Redis would start a new node for an entry with these fields."""
        max_size = limits.stream_node_max_bytes
        if not 0 < max_size <= _LISTPACK_MAX_BYTES:
            max_size = _LISTPACK_MAX_BYTES
        size = LISTPACK_OVERHEAD + self._body_bytes + sum(map(len, fields))
        size += integer_entry_size(len(self)) + integer_entry_size(len(self.deleted_ids))
        return size >= max_size or 0 < limits.stream_node_max_entries <= len(self.entries)

    def entries_between(self, min_id: StreamId, max_id: StreamId) -> list[Entry]:
        """Return the live entries with IDs from `min_id` to `max_id`, inclusive."""
        entries = self.entries
        start = bisect_left(entries, (min_id,)) if min_id > self.first_id else 0
        stop = (
            bisect_left(entries, (max_id + 1,), start) if max_id < entries[-1][0] else len(entries)
        )
        if self.deleted_ids:
            return [entry for entry in entries[start:stop] if entry[0] not in self.deleted_ids]
        return entries[start:stop]

    # --- listpacks ---------------------------------------------------------------------------

    def _encode_master_entry(self) -> list[bytes]:
        return [
            encode_integer(len(self.master_field_names)),
            *map(encode_element, self.master_field_names),
            _ENCODED_ZERO,
        ]

    def _encode_entry(self, entry: Entry) -> list[bytes]:
        """Encode an entry as listpack elements: flags, ID, fields and values, element count."""
        entry_id, fields = entry
        has_names = fields[::2] == self.master_field_names
        milliseconds, sequence = split_stream_id(entry_id)
        first_milliseconds, first_sequence = split_stream_id(self.first_id)
        flags = _ENTRY_FLAG_SAME_FIELDS if has_names else 0
        numbers = [
            flags | _ENTRY_FLAG_DELETED if entry_id in self.deleted_ids else flags,
            _to_signed_int64(milliseconds - first_milliseconds),
            _to_signed_int64(sequence - first_sequence),
        ]
        if not has_names:
            numbers.append(len(fields) // 2)
        texts = fields[1::2] if has_names else fields
        count = encode_integer(len(numbers) + len(texts))
        return [*map(encode_integer, numbers), *map(encode_element, texts), count]

    def listpack(self) -> bytes:
        """Return the node in Redis' listpack format."""
        counts = encode_integer(len(self)), encode_integer(len(self.deleted_ids))
        return build_listpack(
            [
                *counts,
                *self._encode_master_entry(),
                *chain.from_iterable(map(self._encode_entry, self.entries)),
            ]
        )


def parse_node(first_id: StreamId, listpack: bytes) -> StreamNode | None:
    """Parse a node from a listpack. Return None if it is corrupt."""
    elements = maybe_decode_listpack(listpack)
    match elements:
        case [int(count), int(deleted), int(names_count), *rest] if 0 <= names_count < len(rest):
            node = StreamNode(first_id, tuple(elements_as_bytes(rest[:names_count])))
        case _:
            return None
    if rest[names_count] != 0:
        return None
    index = names_count + 1
    highest = first_id - 1
    while index < len(rest):
        size = _entry_element_count(rest, index, names_count)
        if size is None:
            return None
        flags, milliseconds, sequence = rest[index : index + 3]
        assert isinstance(flags, int)
        assert isinstance(milliseconds, int)
        assert isinstance(sequence, int)
        first_milliseconds, first_sequence = split_stream_id(first_id)
        entry_id = stream_id(
            (first_milliseconds + milliseconds) & ID_PART_MAX,
            (first_sequence + sequence) & ID_PART_MAX,
        )
        if entry_id <= highest:
            return None
        highest = entry_id
        if flags & _ENTRY_FLAG_SAME_FIELDS:
            values = elements_as_bytes(rest[index + 3 : index + size])
            fields = tuple(chain.from_iterable(zip(node.master_field_names, values, strict=True)))
        else:
            fields = tuple(elements_as_bytes(rest[index + 4 : index + size]))
        if flags & _ENTRY_FLAG_DELETED:
            node.deleted_ids.add(entry_id)
        node.add((entry_id, fields))
        index += size + 1
    if not node.entries or (len(node), len(node.deleted_ids)) != (count, deleted):
        return None
    return node


def _entry_element_count(elements: list[Element], index: int, names_count: int) -> int | None:
    """Return the element count of the entry at `index`, or None if it is corrupt.

    The result excludes the trailing element that stores this count.
    """
    match elements[index : index + 4]:
        case [int(flags), int(), int(), *_] if flags in (
            _ENTRY_FLAG_SAME_FIELDS,
            _ENTRY_FLAG_SAME_FIELDS | _ENTRY_FLAG_DELETED,
        ):
            size = names_count + 3
        case [int(flags), int(), int(), int(count)] if (
            flags in (0, _ENTRY_FLAG_DELETED) and count >= 0
        ):
            size = 2 * count + 4
        case _:
            return None
    end = index + size
    return size if end < len(elements) and elements[end] == size else None
