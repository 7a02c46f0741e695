"""The JSON document value type.

Documents are stored serialized, as in snapshots, because the parsed form needs five times as much
memory. Each command parses the document again, except that recently used large documents are cached
in parsed form while `maxmemory` allows. Smaller documents are packed into their keys' entries,
which can be relocated.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final, Self
from weakref import ref

from ....extension import Error, SavedParts, budget, scratch, scratch_limit_bytes
from ....extension.unstable import PackedValue
from .serialization import DOCUMENT_DEPTH_MAX, parse, serialize

#: The minimum serialized size for a document to be cached in parsed form.
PARSE_CACHE_MIN_DOCUMENT_BYTES: Final = 64 * 1024
_MAX_CACHED_DOCUMENTS: Final = 8
_OVERHEAD_BYTES: Final = 150
#: Estimated memory use of the parsed value per occurrence of each character.
_PARSED_BYTES_BY_SYNTAX_CHAR: Final = {b",": 40, b":": 40, b'"': 28, b"[": 96, b"{": 160}
#: Accounts for the parser's buffers and the serialized result.
_PARSE_BUFFER_SIZE_FACTOR: Final = 3
#: RedisJSON 1 and 2 used different formats, and the newest version uses a binary one.
_READABLE_RDB_ENCODING_VERSIONS: Final = (2, 3)


class Document(PackedValue, name="ReJSON-RL", version=3):
    """A JSON document."""

    __slots__ = (
        "__weakref__",
        "_estimated_length",
        "_last_serialized_length",
        "_parsed_size_ratio",
        "_parsed_value",
        "_removed_bytes",
        "_text",
    )

    def __init__(self, text: bytes) -> None:
        #: The compact serialization, or None if the parsed value has changed since.
        self._text: bytes | None = text
        self._last_serialized_length = len(text)
        #: The last serialized length plus an estimate of later additions.
        self._estimated_length = len(text)
        #: The size of the values that were removed or replaced since the last serialization.
        self._removed_bytes = 0
        #: The cached parsed value, if the document is large and was used recently.
        self._parsed_value: Any = None
        #: The ratio of the parsed size to the serialized size.
        self._parsed_size_ratio = 0

    @property
    def text(self) -> bytes:
        """The compact serialization of the document."""
        if self._text is None:
            self._text = self._serialize_and_measure(self._parsed_value)
            self._parsed_size_ratio = _estimate_parsed_size_ratio(self._text)
        return self._text

    def _serialize_and_measure(self, value: Any) -> bytes:
        text = serialize(value)
        self._last_serialized_length = len(text)
        self._estimated_length = len(text)
        self._removed_bytes = 0
        return text

    @property
    def parsed_memory_bytes(self) -> int:
        """The memory used by the cached parsed value, if any."""
        return 0 if self._parsed_value is None else self._parsed_size_ratio * self._estimated_length

    def parsed_value(self) -> Any:
        """Return the parsed document. Call `store_modified_value` after modifying it."""
        if self._parsed_value is not None:
            return self._parsed_value
        value = parse(self.text, DOCUMENT_DEPTH_MAX)
        if self._estimated_length >= PARSE_CACHE_MIN_DOCUMENT_BYTES:
            self._parsed_size_ratio = _estimate_parsed_size_ratio(self.text)
            limit_bytes = scratch_limit_bytes()
            if self._parsed_size_ratio * self._estimated_length <= limit_bytes:
                self._parsed_value = value
                scratch().setdefault(_ParsedDocumentCache, _ParsedDocumentCache()).add(
                    self, limit_bytes
                )
        return value

    def store_modified_value(
        self, value: Any, added_bytes: int = 0, removed: Sequence[Any] = ()
    ) -> None:
        """Replace the document, or record that the result of `parsed_value` was modified in place.

        `added_bytes` is an estimate of how much was added, and `removed` lists the values that were
        removed or replaced. A cached document is only measured again after it may have doubled or
        halved, so that small changes stay cheap.
        """
        if value is self._parsed_value and value is not None:
            self._text = None
            self._estimated_length += added_bytes
            self._removed_bytes += len(serialize(removed)) if removed else 0
            if (
                self._estimated_length > 2 * self._last_serialized_length
                or 2 * self._removed_bytes > self._estimated_length
            ):
                _ = self.text
        else:
            self._parsed_value = None
            self._text = self._serialize_and_measure(value)

    def drop_parsed(self) -> None:
        """Drop the parsed value and keep only the serialized form."""
        _ = self.text
        self._parsed_value = None

    def packed(self) -> bytes | None:
        return self._text if self._parsed_value is None else None

    def save(self) -> Iterator[bytes]:
        yield self.text

    @classmethod
    def load(cls, parts: SavedParts, version: int) -> Self:
        if version not in _READABLE_RDB_ENCODING_VERSIONS:
            raise Error("only versions 2 and 3 of the format can be read")
        text = parts.string()
        if version == 2 and parts.integer():
            # Skip the index that the document belonged to.
            parts.string()
            parts.string()
        return cls(serialize(parse(text, DOCUMENT_DEPTH_MAX)))

    def copy(self) -> Self:
        return type(self)(self.text)

    def estimate_bytes(self, samples: int) -> int:
        return self._estimated_length + _OVERHEAD_BYTES


def parse_argument(text: bytes) -> Any:
    """Parse a JSON argument, first checking that the result fits the command's budget."""
    if len(text) >= PARSE_CACHE_MIN_DOCUMENT_BYTES:
        budget().check((_estimate_parsed_size_ratio(text) + _PARSE_BUFFER_SIZE_FACTOR) * len(text))
    return parse(text)


def _estimate_parsed_size_ratio(text: bytes) -> int:
    """Estimate the ratio of a value's parsed size to its serialized size."""
    objects = sum(size * text.count(mark) for mark, size in _PARSED_BYTES_BY_SYNTAX_CHAR.items())
    # A single four-byte character makes Python widen the whole string.
    return (1 if text.isascii() else 4) + round(objects / len(text))


class _ParsedDocumentCache:
    """The cache of large parsed documents, oldest first."""

    def __init__(self) -> None:
        self._documents: list[ref[Document]] = []

    def _cached_documents(self) -> list[Document]:
        found = (each() for each in self._documents)
        return [each for each in found if each is not None and each.parsed_memory_bytes]

    @property
    def used_bytes(self) -> int:
        return sum(each.parsed_memory_bytes for each in self._cached_documents())

    def add(self, document: Document, limit_bytes: int) -> None:
        """Cache a parsed document, evicting older ones if necessary."""
        kept = [*(each for each in self._cached_documents() if each is not document), document]
        while (
            len(kept) > _MAX_CACHED_DOCUMENTS
            or sum(each.parsed_memory_bytes for each in kept) > limit_bytes
        ):
            kept.pop(0).drop_parsed()
        self._documents = [*map(ref, kept)]
