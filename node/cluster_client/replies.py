"""A reader that preserves RESP types, for programs that display or compare replies.

hiredis is faster, but converts maps and sets to Python dicts and sets, which lose the order and
can't hold unhashable members. Replies are untrusted; invalid RESP raises `hiredis.ProtocolError`.
"""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import hiredis

_ELEMENTS_PER_ENTRY_BY_TYPE: Final = {b"*": 1, b"~": 1, b">": 1, b"%": 2, b"|": 2}
_SINGLE_LINE_TYPES: Final = frozenset({b"+", b"-", b",", b"(", b"#"})
_BULK_TYPES: Final = frozenset({b"$", b"=", b"!"})
_NESTING_DEPTH_MAX: Final = 200


class TypedReply(NamedTuple):
    """A reply's type byte and value. In a map, keys and values alternate."""

    type_byte: bytes
    value: bytes | int | tuple[TypedReply, ...] | None

    def __repr__(self) -> str:
        if isinstance(self.value, tuple):
            return f"{self.type_byte.decode()}[{', '.join(map(repr, self.value))}]"
        return f"{self.type_byte.decode()}{self.value!r}"

    @property
    def is_error(self) -> bool:
        return self.type_byte in (b"-", b"!")

    @property
    def text(self) -> bytes:
        """The value of a string reply."""
        assert isinstance(self.value, bytes), self
        return self.value

    @property
    def number(self) -> int:
        """The value of an integer reply."""
        assert isinstance(self.value, int), self
        return self.value

    @property
    def items(self) -> tuple[TypedReply, ...]:
        """The elements of an aggregate reply."""
        assert isinstance(self.value, tuple), self
        return self.value


def _raise_truncated() -> bytes:
    raise ConnectionError("the last reply is truncated")


class ReplyReader:
    """Reads typed replies from a stream, one at a time."""

    def __init__(self, data: bytes = b"", receive: Callable[[], bytes] = _raise_truncated) -> None:
        """Create a reader. `receive` must return more bytes or raise OSError."""
        self._data = data
        self._position = 0
        self._receive_bytes_callback = receive

    def __iter__(self) -> Iterator[TypedReply]:
        """Yield replies until the buffer is empty."""
        while self._position < len(self._data):
            yield self.read()

    def read(self) -> TypedReply:
        """Return the next reply, push message, or attribute map."""
        return self._read(0)

    def take_remaining_bytes(self) -> bytes:
        """Remove and return the buffered bytes that follow the last reply."""
        return self._read_exactly(len(self._data) - self._position)

    def _read(self, depth: int) -> TypedReply:
        line = self._read_line()
        kind = line[:1]
        rest = line[1:]
        if kind in _SINGLE_LINE_TYPES:
            return TypedReply(kind, rest)
        try:
            if kind == b":":
                return TypedReply(kind, int(rest))
            if kind in _BULK_TYPES:
                size = int(rest)
                return TypedReply(kind, None if size < 0 else self._read_bulk(size))
            if kind in _ELEMENTS_PER_ENTRY_BY_TYPE and depth < _NESTING_DEPTH_MAX:
                count = int(rest) * _ELEMENTS_PER_ENTRY_BY_TYPE[kind]
                items = tuple([self._read_element(depth + 1) for _ in range(count)])
                return TypedReply(kind, None if count < 0 else items)
        except ValueError:
            raise hiredis.ProtocolError(f"the server sent {line[:40]!r}") from None
        if line == b"_":
            return TypedReply(kind, None)
        raise hiredis.ProtocolError(f"this is not a Redis server: it replied with {line[:40]!r}")

    def _read_element(self, depth: int) -> TypedReply:
        while (element := self._read(depth)).type_byte == b"|":
            pass
        return element

    def _read_line(self) -> bytes:
        while (end := self._data.find(b"\r\n", self._position)) < 0:
            self._data = self._data[self._position :] + self._receive_bytes_callback()
            self._position = 0
        line = self._data[self._position : end]
        self._position = end + 2
        return line

    def _read_bulk(self, size: int) -> bytes:
        data = self._read_exactly(size + 2)
        if not data.endswith(b"\r\n"):
            raise hiredis.ProtocolError("a bulk string does not match its declared length")
        return data[:-2]

    def _read_exactly(self, size: int) -> bytes:
        start = self._position
        self._position = start + size
        if self._position > len(self._data):
            parts = [self._data[start:]]
            missing = self._position - len(self._data)
            while missing > 0:
                parts.append(self._receive_bytes_callback())
                missing -= len(parts[-1])
            self._data = b"".join(parts)
            start = 0
            self._position = size
        return self._data[start : self._position]
