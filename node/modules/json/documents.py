"""The type of JSON documents.

A document is kept as text, as in snapshots: parsed, it needs five times as much memory. It is
parsed again for each command, except that the large ones used last stay parsed, as far as
`maxmemory` has room for them. Smaller ones rest in the entries of their keys, which can be moved.
"""

from collections.abc import Iterator
from typing import Any, Final, Self
from weakref import ref

from ....extension import Error, SavedParts, budget, cache_limit, scratch
from ....extension.unstable import PackedValue
from .texts import WHOLE_DEPTH_MAX, parse, write

#: The shortest text of a document that stays parsed.
LARGE_BYTES: Final = 64 * 1024
_PARSED_MAX: Final = 8
_OVERHEAD_BYTES: Final = 150
#: The memory that a parsed value takes for each of these characters.
_PARSED_BYTES: Final = {b",": 40, b":": 40, b'"': 28, b"[": 96, b"{": 160}
#: The buffers of the parser, and the text that is written afterwards.
_COPIES_WHILE_PARSED: Final = 3
#: RedisJSON 1 and 2 had other formats. The newest version has a binary one.
_TEXT_VERSIONS: Final = (2, 3)


class Document(PackedValue, name="ReJSON-RL", version=3):
    """A JSON document."""

    __slots__ = ("__weakref__", "_exact_length", "_length", "_swelling", "_text", "_value")

    def __init__(self, text: bytes) -> None:
        #: The shortest text; None if it is older than the parsed value.
        self._text: bytes | None = text
        #: The length of the latest text, and an estimate with what was added since.
        self._exact_length = self._length = len(text)
        #: The parsed value, if the document is large and in use.
        self._value: Any = None
        #: How many times the size of its text that takes.
        self._swelling = 0

    @property
    def text(self) -> bytes:
        """The shortest text of the document."""
        if self._text is None:
            self._text = write(self._value)
            self._exact_length = self._length = len(self._text)
            self._swelling = _swelling_of(self._text)
        return self._text

    @property
    def parsed_bytes(self) -> int:
        """The memory of the parsed value, if there is one."""
        return 0 if self._value is None else self._swelling * self._length

    def read(self) -> Any:
        """The parsed document. If you change it, call `store`."""
        if self._value is not None:
            return self._value
        value = parse(self.text, WHOLE_DEPTH_MAX)
        if self._length >= LARGE_BYTES:
            self._swelling, limit_bytes = _swelling_of(self.text), cache_limit()
            if self._swelling * self._length <= limit_bytes:
                self._value = value
                scratch().setdefault(_Parsed, _Parsed()).add(self, limit_bytes)
        return value

    def store(self, value: Any, added_bytes: int = 0) -> None:
        """Replace the document; with what `read` has returned, it was changed in place.

        `added_bytes` estimates how much longer it is now.
        """
        if value is self._value and value is not None:
            self._text = None
            self._length += added_bytes
            if self._length > 2 * self._exact_length:
                _ = self.text  # What was replaced may have been as long.
        else:
            self._value = None
            self._text = write(value)
            self._exact_length = self._length = len(self._text)

    def forget_parsed(self) -> None:
        """Keep only the text."""
        _ = self.text
        self._value = None

    def packed(self) -> bytes | None:
        return self._text if self._value is None else None

    def save(self) -> Iterator[bytes]:
        yield self.text

    @classmethod
    def load(cls, parts: SavedParts, version: int) -> Self:
        if version not in _TEXT_VERSIONS:
            raise Error("only versions 2 and 3 of the format can be read")
        text = parts.string()
        if version == 2 and parts.integer():
            # An index to which the document belonged.
            parts.string(), parts.string()
        return cls(write(parse(text, WHOLE_DEPTH_MAX)))

    def copy(self) -> Self:
        return type(self)(self.text)

    def estimate_bytes(self, samples: int) -> int:
        return self._length + _OVERHEAD_BYTES


def parse_argument(text: bytes) -> Any:
    """Parse what a client has sent, unless that alone would exceed the budget of the command."""
    if len(text) >= LARGE_BYTES:
        budget().check((_swelling_of(text) + _COPIES_WHILE_PARSED) * len(text))
    return parse(text)


def _swelling_of(text: bytes) -> int:
    """About how many times as large as its text a parsed value is."""
    objects = sum(size * text.count(mark) for mark, size in _PARSED_BYTES.items())
    # One character of four bytes makes all others of its string as wide.
    return (1 if text.isascii() else 4) + round(objects / len(text))


class _Parsed:
    """The large documents that stay parsed, the oldest first."""

    def __init__(self) -> None:
        self._documents: list[ref[Document]] = []

    def _present(self) -> list[Document]:
        found = (each() for each in self._documents)
        return [each for each in found if each is not None and each.parsed_bytes]

    @property
    def used_bytes(self) -> int:
        return sum(each.parsed_bytes for each in self._present())

    def add(self, document: Document, limit_bytes: int) -> None:
        """Keep a document parsed, instead of older ones if there is no room."""
        kept = [*(each for each in self._present() if each is not document), document]
        while len(kept) > _PARSED_MAX or sum(each.parsed_bytes for each in kept) > limit_bytes:
            kept.pop(0).forget_parsed()
        self._documents = [*map(ref, kept)]
