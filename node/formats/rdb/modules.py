"""Read and write the values of extension types.

A value consists of parts that are tagged with their type, so that readers without the extension can
skip it. The input is untrusted: any exception from the extension is treated as corruption.

`Value.load` can't be suspended while it waits for input, so a large value is read in two passes.
The first validates the encoding and records the input. The second decodes the recording for `load`,
and releases it along the way, so that the value takes the place of its serialized form.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from struct import Struct
from typing import Any, Final

from ...data.collection_limits import CollectionLimits
from ...data.module_types import SavedPart, SavedParts, Value, decode_module_id, find_type
from ...values.chunks import join_chunks
from . import opcodes
from .errors import CorruptDataError, IncompleteDataError, UnsupportedModuleValueError
from .lengths import (
    MAX_UNCHUNKED_STRING_BYTES,
    Cursor,
    IncrementalRead,
    LongStringHeader,
    NeedInput,
    encode_length,
    encode_string_chunks,
)

_FLOAT: Final = Struct("<f")
_DOUBLE: Final = Struct("<d")
_UINT64_MODULUS: Final = 1 << 64
_SIGN_BIT: Final = 1 << 63

#: Yields the parts of a value, and a `NeedInput` whenever the input runs out. The header of a long
#: string is followed by the chunks of that string.
PartReader = Callable[[Cursor], Iterator[SavedPart | LongStringHeader | NeedInput]]


def module_type_description(number: int) -> str:
    """Return a type's name and version, for errors and reports."""
    name, version = decode_module_id(number)
    return f"{name} version {version}"


def _read_part(cursor: Cursor) -> SavedPart | LongStringHeader | None:
    """Read a part, or return None at the end marker."""
    kind = cursor.read_length()
    if kind == opcodes.MODULE_STRING:
        return cursor.read_string_or_header()
    if kind == opcodes.MODULE_UNSIGNED:
        return cursor.read_length()
    if kind == opcodes.MODULE_SIGNED:
        number = cursor.read_length()
        return number - _UINT64_MODULUS if number >= _SIGN_BIT else number
    if kind == opcodes.MODULE_FLOAT:
        return float(_FLOAT.unpack(cursor.read_bytes(_FLOAT.size))[0])
    if kind == opcodes.MODULE_DOUBLE:
        return cursor.read_double()
    if kind != opcodes.MODULE_END:
        raise CorruptDataError(f"unknown part {kind} of a module's value")
    return None


def _read_parts(cursor: Cursor) -> Iterator[SavedPart | LongStringHeader | NeedInput]:
    """Yield all parts of a value, up to its end marker."""
    part: SavedPart | LongStringHeader | NeedInput | None
    while True:
        start = cursor.buffer_index
        try:
            part = _read_part(cursor)
        except IncompleteDataError as failure:
            part = cursor.rewind_and_request_input(failure, start)
        if part is None:
            return
        yield part
        if type(part) is LongStringHeader:
            yield from cursor.read_string_chunks(part)


def skip_module(cursor: Cursor) -> IncrementalRead[str]:
    """Skip the data of a module, and return the name of its type."""
    name = module_type_description((yield from cursor.parse_when_available(Cursor.read_length)))
    for part in _read_parts(cursor):
        if type(part) is NeedInput:
            yield part
    return name


def read_raw_module_value(cursor: Cursor) -> IncrementalRead[tuple[str, bytes]]:
    """Return the name of a module value's type, and the value in serialized form."""
    cursor.start_recording()
    name = yield from skip_module(cursor)
    return name, join_chunks(cursor.stop_recording())


def read_module_value(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> IncrementalRead[Value]:
    """Read a value of an extension type."""
    name, version = decode_module_id((yield from cursor.parse_when_available(Cursor.read_length)))
    return (yield from read_parts_and_build_value(cursor, _read_parts, name, version))


def read_parts_and_build_value(
    cursor: Cursor, read: PartReader, name: str, version: int
) -> IncrementalRead[Value]:
    """Read the parts of a value, and then build the value from them."""
    start = cursor.position
    cursor.start_recording()
    # A small value needs no second pass.
    parts: list[Any] | None = []
    for part in read(cursor):
        if type(part) is NeedInput:
            yield part
        elif (
            parts is None
            or type(part) is LongStringHeader
            or cursor.position - start > MAX_UNCHUNKED_STRING_BYTES
        ):
            parts = None
        else:
            parts.append(part)
    recording = cursor.stop_recording()
    try:
        return build_value_from_parts(
            name, version, _parts_from_recorded_input(recording, read) if parts is None else parts
        )
    except UnsupportedModuleValueError as failure:
        failure.offset = start
        raise


def _parts_from_recorded_input(
    recording: Iterator[bytes], read: PartReader
) -> Iterator[SavedPart | Iterator[bytes]]:
    """Yield the parts of a valid recording. A long string is an iterator over its chunks."""
    parts = _run_reader_on_recorded_input(recording, read)
    for part in parts:
        if type(part) is LongStringHeader:
            chunks = _take_string_chunks(parts, part.size)
            yield chunks
            deque(chunks, maxlen=0)  # Skip any chunks that `load` hasn't requested.
        else:
            yield part


def _run_reader_on_recorded_input(recording: Iterator[bytes], read: PartReader) -> Iterator[Any]:
    """Run `read` on a recording, and supply the input that it needs."""
    cursor = Cursor(b"")
    for part in read(cursor):
        if type(part) is NeedInput:
            cursor.refill([next(recording)])
        else:
            yield part


def _take_string_chunks(parts: Iterator[bytes], size: int) -> Iterator[bytes]:
    while size:
        chunk = next(parts)
        size -= len(chunk)
        yield chunk


def build_value_from_parts(
    name: str, version: int, all_parts: Iterable[SavedPart | Iterator[bytes]]
) -> Value:
    """Build a value from its saved parts, using the extension that defines its type."""
    parts = SavedParts(all_parts)
    kind = find_type(name)
    if kind is None:
        raise UnsupportedModuleValueError(f"no loaded extension defines the type {name}")
    try:
        value = kind.load(parts, version)
    except StopIteration:
        raise UnsupportedModuleValueError(
            f"{name} version {version} is shorter than expected"
        ) from None
    except Exception as failure:
        reason = str(failure) or type(failure).__name__
        raise UnsupportedModuleValueError(f"{name} version {version}: {reason}") from None
    if next(parts, None) is not None:
        raise UnsupportedModuleValueError(f"{name} version {version} is longer than expected")
    return value


def encode_module_chunks(value: Value, compress: bool) -> Iterator[bytes]:
    """Encode a value of an extension type incrementally."""
    yield encode_length(value.module_id)
    for part in value.save():
        if isinstance(part, int):
            kind = opcodes.MODULE_SIGNED if part < 0 else opcodes.MODULE_UNSIGNED
            yield encode_length(kind) + encode_length(part % _UINT64_MODULUS)
        elif isinstance(part, float):
            yield encode_length(opcodes.MODULE_DOUBLE) + _DOUBLE.pack(part)
        else:
            yield encode_length(opcodes.MODULE_STRING)
            yield from encode_string_chunks(part, compress)
    yield encode_length(opcodes.MODULE_END)
