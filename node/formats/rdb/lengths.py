"""Read and write the primitives of a snapshot: lengths, strings and numbers.

`Cursor` reads untrusted input, so it never allocates memory based on a length field alone. If the
data ends early, it raises `IncompleteDataError`, since more may arrive.

Items of unlimited size are read by generators (`IncrementalRead`). Instead of raising
`IncompleteDataError`, they yield a `NeedInput`, and continue where they stopped once the caller has
refilled the cursor.
"""

from collections.abc import Callable, Generator, Iterator
from functools import cache, partial
from io import BytesIO
from itertools import chain
from struct import Struct
from typing import Final, NamedTuple

from ...core import decode_rdb_strings, lzf_compress
from ...core.store.saving import LongStringEncoder
from ...values.chunks import CHUNK_BYTES, ChunkQueue, chunks_of
from ...values.numbers import parse_integer
from .errors import CorruptDataError, IncompleteDataError
from .lzf import MIN_COMPRESSIBLE_BYTES, Decompressor, decompress_untrusted, maybe_compress
from .opcodes import (
    INT8_STRING_MARKER,
    INT16_STRING_MARKER,
    INT32_STRING_MARKER,
    LENGTH_32_MARKER,
    LENGTH_64_MARKER,
    LZF_STRING_MARKER,
)

_BIG_ENDIAN_32: Final = Struct(">I")
_BIG_ENDIAN_64: Final = Struct(">Q")
_SIGNED_8: Final = Struct("<b")
_SIGNED_16: Final = Struct("<h")
_SIGNED_32: Final = Struct("<i")
_SIGNED_64: Final = Struct("<q")
_UNSIGNED_64: Final = Struct("<Q")
_DOUBLE: Final = Struct("<d")
_STREAM_ID_BYTES: Final = 16

#: The maximum length of a string, regardless of its length field.
MAX_STRING_BYTES: Final = 1 << 32
#: Longer strings are never stored as integers.
_MAX_INTEGER_STRING_LENGTH: Final = 11
_ASCII_NINE: Final = 0x39
#: Values are encoded in pieces of about this size, which takes a tenth of a millisecond.
ENCODE_CHUNK_BYTES: Final = 16 * 1024
#: Longer strings are encoded and decoded in parts.
MAX_UNCHUNKED_STRING_BYTES: Final = 128 * 1024
#: Compressed input is decoded in smaller chunks, because it can expand by a factor of 88.
_COMPRESSED_CHUNK_BYTES: Final = 16 * 1024
_STRINGS_PER_BATCH: Final = 256


class NeedInput(NamedTuple):
    """A request for more input. Both numbers are offsets in the entire input."""

    #: Reading can continue once the input reaches this offset.
    min_input_end_to_resume: int
    #: If the input ends before this offset, it is corrupt.
    required_end_offset: int


class LongStringHeader(NamedTuple):
    """The header of a string that is read in chunks."""

    size: int
    compressed_size: int | None


#: A generator that reads an item incrementally, and returns it.
type IncrementalRead[T] = Generator[NeedInput, None, T]


class Cursor:
    """A read position in a buffer, which may contain only a part of the input."""

    __slots__ = (
        "_recorded_chunks",
        "_recording_start_index",
        "buffer_index",
        "buffer_start_offset",
        "data",
        "end",
    )

    def __init__(self, data: bytes, place: int = 0, end: int | None = None) -> None:
        self.data = data
        self.buffer_index = place
        self.end = len(data) if end is None else end
        #: The offset of `data` in the entire input.
        self.buffer_start_offset = 0
        #: While recording: where the recording continues in `data`, and the input before that.
        self._recording_start_index: int | None = None
        self._recorded_chunks: ChunkQueue | None = None

    @property
    def position(self) -> int:
        """The offset of the next byte in the entire input."""
        return self.buffer_start_offset + self.buffer_index

    def refill(self, chunks: list[bytes]) -> None:
        """Drop the input that has been read, and append more."""
        if self._recording_start_index is not None:
            self._recorded_chunks = self._recorded_chunks or ChunkQueue()
            self._recorded_chunks.append(self.data[self._recording_start_index : self.buffer_index])
            self._recording_start_index = 0
        rest = self.data[self.buffer_index : self.end]
        self.data = b"".join([rest, *chunks] if rest else chunks)
        self.buffer_start_offset = self.position
        self.buffer_index = 0
        self.end = len(self.data)

    def rewind_to(self, position: int, dropped_input: bytes) -> None:
        """Go back to an earlier position. `dropped_input` is the input from there to the buffer."""
        self.data = dropped_input + self.data
        self.end += len(dropped_input)
        self.buffer_start_offset -= len(dropped_input)
        self.buffer_index = position - self.buffer_start_offset
        self._recorded_chunks = None
        self._recording_start_index = None

    def start_recording(self) -> None:
        """Keep all input from here on, so that it can be read again."""
        self._recording_start_index = self.buffer_index

    def stop_recording(self) -> Iterator[bytes]:
        """Return the input that was read since `start_recording`, in chunks."""
        assert self._recording_start_index is not None
        earlier = self._recorded_chunks
        latest = chunks_of(self.data, self._recording_start_index, self.buffer_index)
        self._recorded_chunks = None
        self._recording_start_index = None
        return latest if earlier is None else chain(earlier.drain(), latest)

    def read_bytes(self, count: int) -> bytes:
        """Read the next `count` bytes."""
        index = self.buffer_index
        stop = index + count
        if stop > self.end:
            raise IncompleteDataError(stop)
        self.buffer_index = stop
        return self.data[index:stop]

    def skip(self, count: int) -> int:
        """Skip `count` bytes and return their start position."""
        index = self.buffer_index
        stop = index + count
        if stop > self.end:
            raise IncompleteDataError(stop)
        self.buffer_index = stop
        return index

    def read_byte(self) -> int:
        index = self.buffer_index
        if index >= self.end:
            raise IncompleteDataError(index + 1)
        self.buffer_index = index + 1
        return self.data[index]

    def read_length(self) -> int:
        """Read a length, or another unsigned number with the same encoding."""
        first = self.read_byte()
        if first < 0x40:
            return first
        if first < 0x80:
            return (first & 0x3F) << 8 | self.read_byte()
        if first == LENGTH_32_MARKER:
            return int(_BIG_ENDIAN_32.unpack_from(self.data, self.skip(4))[0])
        if first == LENGTH_64_MARKER:
            return int(_BIG_ENDIAN_64.unpack_from(self.data, self.skip(8))[0])
        raise CorruptDataError(f"invalid length encoding 0x{first:02x}")

    def read_string(self) -> bytes:
        """Read a plain, compressed or integer-encoded string."""
        first = self.read_byte()
        if first < 0x40:
            return self.read_bytes(first)
        if first >= INT8_STRING_MARKER:
            return self._read_encoded_string(first)
        self.buffer_index -= 1
        size = self.read_length()
        if size > MAX_STRING_BYTES:
            raise CorruptDataError(f"string of {size} bytes")
        return self.read_bytes(size)

    def skip_string(self) -> None:
        """Skip a string without decompressing it."""
        if self.read_byte() == LZF_STRING_MARKER:
            _, compressed_size = self._read_compressed_sizes()
            self.skip(compressed_size)
        else:
            self.buffer_index -= 1
            self.read_string()

    def _read_encoded_string(self, first: int) -> bytes:
        if first == INT8_STRING_MARKER:
            return b"%d" % int(_SIGNED_8.unpack_from(self.data, self.skip(1))[0])
        if first == INT16_STRING_MARKER:
            return b"%d" % int(_SIGNED_16.unpack_from(self.data, self.skip(2))[0])
        if first == INT32_STRING_MARKER:
            return b"%d" % int(_SIGNED_32.unpack_from(self.data, self.skip(4))[0])
        if first != LZF_STRING_MARKER:
            raise CorruptDataError(f"unknown encoding 0x{first:02x} of a string")
        size, compressed_size = self._read_compressed_sizes()
        return decompress_untrusted(self.read_bytes(compressed_size), size)

    def _read_compressed_sizes(self) -> tuple[int, int]:
        compressed_size = self.read_length()
        size = self.read_length()
        if compressed_size > MAX_STRING_BYTES or size > MAX_STRING_BYTES:
            raise CorruptDataError(f"string of {max(size, compressed_size)} bytes")
        return size, compressed_size

    def read_string_or_header(self) -> bytes | LongStringHeader:
        """Read a short string, or the header of a long one.

        After a header, call `read_string_chunks` to read the string.
        """
        start = self.buffer_index
        first = self.read_byte()
        if first == LZF_STRING_MARKER:
            size, compressed_size = self._read_compressed_sizes()
            if size > MAX_UNCHUNKED_STRING_BYTES:
                return LongStringHeader(size, compressed_size)
        elif first in (LENGTH_32_MARKER, LENGTH_64_MARKER):
            self.buffer_index = start
            if MAX_UNCHUNKED_STRING_BYTES < (size := self.read_length()) <= MAX_STRING_BYTES:
                return LongStringHeader(size, None)
        self.buffer_index = start
        return self.read_string()

    def read_double(self) -> float:
        """Read an 8-byte double."""
        return float(_DOUBLE.unpack_from(self.data, self.skip(8))[0])

    def read_unix_time_ms(self) -> int:
        return int(_SIGNED_64.unpack_from(self.data, self.skip(8))[0])

    def read_unsigned_64(self) -> int:
        """Read an unsigned 64-bit little-endian integer."""
        return int(_UNSIGNED_64.unpack_from(self.data, self.skip(8))[0])

    def read_stream_id(self) -> int:
        """Read a 16-byte big-endian stream ID."""
        return int.from_bytes(self.read_bytes(_STREAM_ID_BYTES))

    # --- incremental reading ----------------------------------------------------------------------

    def rewind_and_request_input(self, failure: IncompleteDataError, start: int) -> NeedInput:
        """Go back to `start`, and return a request for the missing input."""
        self.buffer_index = start
        return NeedInput(
            self.buffer_start_offset + failure.needed_bytes,
            self.buffer_start_offset + failure.needed_bytes,
        )

    def parse_when_available[T](self, parse: Callable[[Cursor], T]) -> IncrementalRead[T]:
        """Call `parse` until it has enough input. It must not modify anything before that."""
        while True:
            start = self.buffer_index
            try:
                return parse(self)
            except IncompleteDataError as failure:
                need = self.rewind_and_request_input(failure, start)
            yield need

    def read_counted_items(self, parse: Callable[[Cursor], object]) -> IncrementalRead[None]:
        """Read a count, and then that many items in the same way as `parse_when_available`."""
        for _ in range((yield from self.parse_when_available(Cursor.read_length))):
            start = self.buffer_index
            try:
                parse(self)
                continue
            except IncompleteDataError:
                self.buffer_index = start
            yield from self.parse_when_available(parse)

    def read_string_chunks(self, header: LongStringHeader) -> Iterator[bytes | NeedInput]:
        """Yield the contents of a long string, and a `NeedInput` whenever the input runs out."""
        size, compressed_size = header
        decompressor = None if compressed_size is None else Decompressor(size)
        max_count = CHUNK_BYTES if decompressor is None else _COMPRESSED_CHUNK_BYTES
        end = self.position + (size if compressed_size is None else compressed_size)
        while count := min(max_count, end - self.position):
            while self.buffer_index + count > self.end:
                yield NeedInput(self.position + count, end)
            chunk = self.read_bytes(count)
            yield chunk if decompressor is None else decompressor.feed(chunk)
        if decompressor is not None:
            decompressor.finish()

    def read_string_of_any_length(self) -> IncrementalRead[bytes]:
        """Read a string of any length, without holding a long one in memory twice."""
        found = yield from self.parse_when_available(Cursor.read_string_or_header)
        if isinstance(found, bytes):
            return found
        text = BytesIO()
        for chunk in self.read_string_chunks(found):
            if isinstance(chunk, NeedInput):
                yield chunk
            else:
                text.write(chunk)
        return text.getvalue()

    def read_string_groups(
        self, count: int, add: Callable[[list[bytes]], object], width: int = 1
    ) -> IncrementalRead[None]:
        """Read `count` groups of `width` strings, and pass them to `add` in batches of groups."""
        left = count * width
        batch: list[bytes] = []
        while left:
            max_count = min(left, _STRINGS_PER_BATCH)
            some, self.buffer_index = decode_rdb_strings(
                self.data, self.buffer_index, self.end, max_count
            )
            batch += some or [(yield from self.read_string_of_any_length())]
            left -= len(some) or 1
            if complete := len(batch) - len(batch) % width:
                add(batch[:complete])
                del batch[:complete]


# --- writing -------------------------------------------------------------------------------------

ENCODED_ONE_BYTE_LENGTHS: Final = tuple(bytes([size]) for size in range(64))


def encode_length(value: int) -> bytes:
    if value < 0x40:
        return ENCODED_ONE_BYTE_LENGTHS[value]
    if value < 0x4000:
        return bytes((0x40 | value >> 8, value & 0xFF))
    if value < 1 << 32:
        return b"\x80" + _BIG_ENDIAN_32.pack(value)
    return b"\x81" + _BIG_ENDIAN_64.pack(value)


def encode_string(text: bytes | bytearray, compress: bool) -> bytes:
    """Encode a string: as an integer or compressed, if that is shorter."""
    size = len(text)
    if size <= _MAX_INTEGER_STRING_LENGTH:
        if size and text[0] <= _ASCII_NINE:
            number = parse_integer(bytes(text))
            if number is not None and -(1 << 31) <= number < 1 << 31:
                return encode_small_integer(number)
        return ENCODED_ONE_BYTE_LENGTHS[size] + text
    if compress and size >= MIN_COMPRESSIBLE_BYTES:
        packed = maybe_compress(bytes(text))
        if packed is not None:
            return b"\xc3" + encode_length(len(packed)) + encode_length(size) + packed
    return encode_length(size) + text


def encode_string_chunks(text: bytes | bytearray, compress: bool) -> Iterator[bytes]:
    """Like `encode_string`, but yield pieces that are quick to compute. Some are empty."""
    size = len(text)
    if size <= MAX_UNCHUNKED_STRING_BYTES:
        yield encode_string(text, compress)
        return
    starts = range(0, size, MAX_UNCHUNKED_STRING_BYTES)
    # Compressed parts can be concatenated. Their total length comes first, so compress twice rather
    # than buffering the result.
    packed_size = 0
    for start in starts if compress else ():
        packed_size += len(lzf_compress(bytes(text[start : start + MAX_UNCHUNKED_STRING_BYTES])))
        yield b""
    is_packed = 0 < packed_size < size
    yield b"\xc3" + encode_length(packed_size) if is_packed else b""
    yield encode_length(size)
    for start in starts:
        part = bytes(text[start : start + MAX_UNCHUNKED_STRING_BYTES])
        yield lzf_compress(part) if is_packed else part


@cache
def string_encoding_params(compress: bool) -> LongStringEncoder:
    """Return the parameters with which the core encodes strings."""
    return MIN_COMPRESSIBLE_BYTES - 1 if compress else MAX_STRING_BYTES, partial(
        encode_string, compress=compress
    )


def encode_small_integer(number: int) -> bytes:
    """Encode a string that is a 32-bit integer."""
    if -128 <= number <= 127:
        return b"\xc0" + _SIGNED_8.pack(number)
    if -32768 <= number <= 32767:
        return b"\xc1" + _SIGNED_16.pack(number)
    return b"\xc2" + _SIGNED_32.pack(number)


def encode_unix_time_ms(value: int) -> bytes:
    return _SIGNED_64.pack(value)


def encode_stream_id(entry_id: int) -> bytes:
    """Encode a stream ID: sixteen bytes, big-endian."""
    return entry_id.to_bytes(_STREAM_ID_BYTES)
