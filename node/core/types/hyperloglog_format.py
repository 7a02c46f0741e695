"""HyperLogLog values, byte-for-byte compatible with Redis' string format.

This module implements the layout, the hash function, both register encodings, cardinality
estimation and merging. A value is an ordinary string that clients can GET, SET and RESTORE, so it
is always treated as untrusted input.

A value consists of the 4 bytes "HYLL", 1 encoding byte (0 for dense, 1 for sparse), 3 unused bytes,
an 8-byte little-endian cached estimate whose highest bit marks it as stale, and the 16384
registers.

* Dense encoding: 6 bits per register, starting at the low bits of each byte, for a total of 12288
  bytes.
* Sparse encoding: run-length encoded. `00nnnnnn` and `01nnnnnn nnnnnnnn` (*XZERO*) are n+1 zeros,
  and `1vvvvvnn` is n+1 registers of value v+1. The length of a run is also called its *span*.

The implementation follows these rules:

* Functions take `bytes` and return new `bytes`, so a failed call changes nothing. (In Redis, a
  PFADD that fails on a corrupt value keeps the changes made up to that point.)
* Runs are split and merged exactly as in Redis, quirks included, because GET exposes the bytes.
* Functions that read all runs report an error if they don't add up to 16384 registers. A run that
  extends past the last register is never processed (CVE-2025-32023).
"""

import math
import re
from collections.abc import Iterable, Sequence
from functools import reduce
from itertools import chain
from typing import NamedTuple

import attrs

from .. import merge_registers, register_histogram, store_registers

REGISTER_COUNT = 16384
HEADER_SIZE = 16
DENSE_SIZE = HEADER_SIZE + REGISTER_COUNT * 6 // 8

_DENSE = 0
_SPARSE = 1
_ENCODING_OFFSET = 4
_CACHED_CARDINALITY_SLICE = slice(8, 16)
_CACHE_STALE_BYTE_OFFSET = 15
_CACHE_STALE_BIT = 0x80
_HASH_SEED = 0xADC83B19
_MURMUR_MULTIPLIER = 0xC6A4A7935BD1E995
_UINT64_MASK = 2**64 - 1
_INDEX_BITS = 14
_NON_INDEX_HASH_BITS = 64 - _INDEX_BITS
_ESTIMATOR_ALPHA = 0.721347520444481703680  # 0.5 / ln(2)

_ZERO_OPCODE_RUN_MAX = 64
_LARGEST_SPARSE_VALUE = 32
_LONGEST_VALUE_RUN = 4
_RUN_MERGE_STEPS_MAX = 5

_EMPTY_HYPERLOGLOG = b"HYLL\x01" + bytes(11) + b"\x7f\xff"

# Matches a sequence of one-byte runs, or a single two-byte run of zeros.
_SPARSE_OPCODES_PATTERN = re.compile(rb"[\x00-\x3f\x80-\xff]+|[\x40-\x7f].", re.DOTALL)
_RUN_LENGTH_BY_OPCODE = bytes(
    (byte & 3) + 1 if byte & 0x80 else (byte & 0x3F) + 1 for byte in range(256)
)
_REGISTERS_BY_OPCODE = tuple(
    bytes([((byte >> 2) & 0x1F) + 1 if byte & 0x80 else 0]) * _RUN_LENGTH_BY_OPCODE[byte]
    for byte in range(256)
)


class NotHyperLogLogError(ValueError):
    """The string does not have the header or size of a HyperLogLog."""


class CorruptedHyperLogLogError(ValueError):
    """The runs of a sparse value do not describe 16384 registers."""


def has_valid_header(value: bytes) -> bool:
    """Return whether a string has the header and size of a HyperLogLog."""
    is_dense = value.startswith(b"HYLL\0") and len(value) == DENSE_SIZE
    return is_dense or (value.startswith(b"HYLL\1") and len(value) >= HEADER_SIZE)


def require_valid_header(value: bytes) -> None:
    if not has_valid_header(value):
        raise NotHyperLogLogError


def encoding_name(value: bytes) -> bytes:
    """Return the encoding that PFDEBUG ENCODING reports."""
    return b"sparse" if _is_sparse(value) else b"dense"


def add_elements(
    value: bytes | None, elements: Iterable[bytes], sparse_max_bytes: int
) -> tuple[bytes, int] | None:
    """Implement PFADD. Return the new value and the number of changes, or None if unchanged.

    Creating the value counts as a change.
    """
    old = _EMPTY_HYPERLOGLOG if value is None else value
    require_valid_header(old)
    editor = _RegisterEditor(bytearray(old), sparse_max_bytes)
    change_count = int(value is None)
    for element in elements:
        index, count = hash_element(element)
        if editor.increase_register(index, count):
            change_count += 1
    return (editor.finish(), change_count) if change_count else None


def count(value: bytes) -> tuple[int, bytes | None]:
    """Implement PFCOUNT for one key.

    Return the estimate and the value with a refreshed cache, or None if the cache was current.
    """
    require_valid_header(value)
    if not value[_CACHE_STALE_BYTE_OFFSET] & _CACHE_STALE_BIT:
        return int.from_bytes(value[_CACHED_CARDINALITY_SLICE], "little"), None
    estimate = estimate_cardinality(_merged_registers([value]))
    cached = (estimate & _UINT64_MASK).to_bytes(8, "little")
    return estimate, value[: _CACHED_CARDINALITY_SLICE.start] + cached + value[
        _CACHED_CARDINALITY_SLICE.stop :
    ]


def count_union(values: Iterable[bytes]) -> int:
    """Implement PFCOUNT for several keys. The caller must omit missing keys."""
    return estimate_cardinality(_merged_registers(values))


def merge(destination: bytes | None, sources: Iterable[bytes], sparse_max_bytes: int) -> bytes:
    """Implement PFMERGE. Return the union of the destination and the sources."""
    old = _EMPTY_HYPERLOGLOG if destination is None else destination
    registers = bytes(REGISTER_COUNT)
    is_sparse = True
    for value in chain([old], sources):
        registers = _merge_value(registers, value)
        is_sparse &= _is_sparse(value)
    if new := store_registers(old, registers, is_sparse, sparse_max_bytes):
        return new
    if not is_sparse:
        return _with_dense_registers(old, registers, is_stale=True)
    editor = _RegisterEditor(bytearray(old), sparse_max_bytes)
    for match in re.finditer(rb"[^\x00]", registers):
        editor.increase_register(match.start(), registers[match.start()])
    return editor.finish()


def to_dense(value: bytes) -> bytes | None:
    """Implement PFDEBUG TODENSE. Return the dense value, or None if it is already dense."""
    require_valid_header(value)
    if not _is_sparse(value):
        return None
    return _with_dense_registers(value, _read_registers(value), is_stale=False)


def read_registers(value: bytes) -> bytes:
    """Return the registers, one byte each, for PFDEBUG GETREG.

    That command also converts the value to the dense encoding.
    """
    return _merged_registers([value])


def describe_runs(value: bytes) -> bytes | None:
    """Implement PFDEBUG DECODE. Describe the runs of a sparse value, or return None if dense."""
    require_valid_header(value)
    if not _is_sparse(value):
        return None
    descriptions: list[bytes] = []
    for match in _SPARSE_OPCODES_PATTERN.finditer(value, HEADER_SIZE):
        runs = match[0]
        if _is_xzero_opcode(runs[0]):
            descriptions.append(b"Z:%d" % _xzero_run_length(runs, 0))
            continue
        for run in runs:
            if run & 0x80:
                descriptions.append(
                    b"v:%d,%d" % (_decode_run_value(run), _RUN_LENGTH_BY_OPCODE[run])
                )
            else:
                descriptions.append(b"z:%d" % _RUN_LENGTH_BY_OPCODE[run])
    return b" ".join(descriptions)


def self_test() -> bytes | None:
    """Implement PFSELFTEST by comparing the encodings and checking their estimates.

    Return Redis' error message on failure, otherwise None.
    """
    dense = _RegisterEditor(bytearray(to_dense(_EMPTY_HYPERLOGLOG) or b""), 0)
    sparse = _RegisterEditor(bytearray(_EMPTY_HYPERLOGLOG), DENSE_SIZE)
    for number in range(1, 10_001):
        index, length = hash_element(number.to_bytes(8, "little"))
        dense.increase_register(index, length)
        sparse.increase_register(index, length)
        if number in (1, 10, 100, 1000, 10_000):
            estimate = estimate_cardinality(_read_registers(bytes(dense.value)))
            if estimate != estimate_cardinality(_read_registers(bytes(sparse.value))):
                return b"TESTFAILED dense/sparse disagree"
            error = abs(estimate - number)
            if error > max(1, math.ceil(number * 6 * 1.04 / math.sqrt(REGISTER_COUNT))):
                return b"TESTFAILED Too big error. card:%d abserr:%d" % (number, error)
    return None


def hash_element(element: bytes) -> tuple[int, int]:
    """Return an element's register index and the length of its bit pattern."""
    hashed = murmur_hash(element)
    # The extra bit terminates the pattern if all remaining bits of the hash are zero.
    pattern = hashed >> _INDEX_BITS | 1 << _NON_INDEX_HASH_BITS
    return hashed & (REGISTER_COUNT - 1), (pattern & -pattern).bit_length()


def murmur_hash(data: bytes, seed: int = _HASH_SEED) -> int:
    """Return the 64-bit MurmurHash2 of `data`, read as little-endian."""
    size = len(data)
    hashed = seed ^ (size * _MURMUR_MULTIPLIER & _UINT64_MASK)
    whole = size & ~7
    for start in range(0, whole, 8):
        bits = int.from_bytes(data[start : start + 8], "little") * _MURMUR_MULTIPLIER & _UINT64_MASK
        bits = (bits ^ bits >> 47) * _MURMUR_MULTIPLIER & _UINT64_MASK
        hashed = (hashed ^ bits) * _MURMUR_MULTIPLIER & _UINT64_MASK
    if size != whole:
        tail = int.from_bytes(data[whole:], "little")
        hashed = (hashed ^ tail) * _MURMUR_MULTIPLIER & _UINT64_MASK
    hashed = (hashed ^ hashed >> 47) * _MURMUR_MULTIPLIER & _UINT64_MASK
    return hashed ^ hashed >> 47


def estimate_cardinality(registers: bytes) -> int:
    """Return Ertl's improved estimate (arXiv:1702.01284), in Redis' order of operations."""
    size = float(REGISTER_COUNT)
    counts = register_histogram(registers)
    total = size * _tau((size - counts[_NON_INDEX_HASH_BITS + 1]) / size)
    for number in counts[_NON_INDEX_HASH_BITS:0:-1]:
        total = (total + number) * 0.5
    total += size * _sigma(counts[0] / size)
    if total == 0.0:
        # Only forged registers get here. C converts infinity to the smallest integer.
        return -(2**63)
    estimate = _ESTIMATOR_ALPHA * size * size / total
    whole = math.floor(estimate)
    return whole + 1 if estimate - whole >= 0.5 else whole


def _tau(x: float) -> float:
    if x in (0.0, 1.0):
        return 0.0
    y = 1.0
    z = 1.0 - x
    while True:
        x = math.sqrt(x)
        previous = z
        y *= 0.5
        z -= (1.0 - x) ** 2 * y
        if previous == z:
            return z / 3.0


def _sigma(x: float) -> float:
    if x == 1.0:
        return math.inf
    y = 1.0
    z = x
    while True:
        x *= x
        previous = z
        z += x * y
        y += y
        if previous == z:
            return z


class _Run(NamedTuple):
    """The position of a run in a sparse value."""

    offset: int
    first_register: int


_FIRST_RUN = _Run(HEADER_SIZE, 0)


@attrs.define
class _RegisterEditor:
    """Modifies the registers of a value in either encoding."""

    value: bytearray
    sparse_max_bytes: int
    # The run before the one that was found last, which an edit never moves. Starting the next
    # search there speeds up merges, which visit the registers in ascending order.
    search_start: _Run = _FIRST_RUN

    def finish(self) -> bytes:
        self.value[_CACHE_STALE_BYTE_OFFSET] |= _CACHE_STALE_BIT
        return bytes(self.value)

    def increase_register(self, index: int, count: int) -> bool:
        """Increase a register to `count`. Return False if it is already at least that high."""
        if self.value[_ENCODING_OFFSET] == _DENSE:
            return _increase_dense_register(self.value, index, count)
        return self._increase_sparse_register(index, count)

    def _increase_sparse_register(self, index: int, count: int) -> bool:
        if count > _LARGEST_SPARSE_VALUE:
            return self._convert_to_dense_and_set(index, count)
        value = self.value
        start = self.search_start
        if start != _FIRST_RUN and index < start.first_register + _span_at(value, start.offset):
            start = _FIRST_RUN  # Otherwise, the search wouldn't pass the previous run.
        (position, first_register), previous = _find_run_and_previous(value, index, start)
        self.search_start = previous
        run = value[position]
        span = _span_at(value, position)
        before = index - first_register
        if not run & 0x80:
            sequence = _split_zero_run(before, count, span)
        elif _decode_run_value(run) < count:
            sequence = _split_value_run(_decode_run_value(run), before, count, span)
        else:
            return False
        old_size = 2 if _is_xzero_opcode(run) else 1
        growth = len(sequence) - old_size
        if growth > 0 and len(value) + growth > self.sparse_max_bytes:
            return self._convert_to_dense_and_set(index, count)
        value[position : position + old_size] = sequence
        _join_runs(value, previous.offset)
        return True

    def _convert_to_dense_and_set(self, index: int, count: int) -> bool:
        self.value = bytearray(to_dense(bytes(self.value)) or b"")
        return _increase_dense_register(self.value, index, count)


def _span_at(value: bytearray, offset: int) -> int:
    run = value[offset]
    return _xzero_run_length(value, offset) if _is_xzero_opcode(run) else _RUN_LENGTH_BY_OPCODE[run]


def _find_run_and_previous(value: bytearray, index: int, start: _Run) -> tuple[_Run, _Run]:
    """Return the run that contains a register, and the run before it, or `start` if none is."""
    previous = start
    first_register = start.first_register
    spans: Sequence[int]
    # In each match, the run with the index n starts at the nth byte.
    for match in _SPARSE_OPCODES_PATTERN.finditer(value, start.offset):
        runs = match[0]
        if _is_xzero_opcode(runs[0]):
            spans = [_xzero_run_length(runs, 0)]
        else:
            spans = runs.translate(_RUN_LENGTH_BY_OPCODE)
        end_register = first_register + sum(spans)
        if index < end_register:
            number, skipped = _find_run_by_register_offset(spans, index - first_register)
            found = _Run(match.start() + number, first_register + skipped)
            if number:
                previous = _Run(found.offset - 1, found.first_register - spans[number - 1])
            return found, previous
        previous = _Run(match.start() + len(spans) - 1, end_register - spans[-1])
        first_register = end_register
    raise CorruptedHyperLogLogError


def _find_run_by_register_offset(spans: Sequence[int], distance: int) -> tuple[int, int]:
    """Return the index of the span that contains `distance`, and the sum of earlier spans."""
    lo = 0
    skipped = 0
    hi = len(spans)
    while hi - lo > 8:
        # A binary search using sum() is faster than a Python loop over the spans.
        middle = (lo + hi) // 2
        half = sum(spans[lo:middle])
        if distance < skipped + half:
            hi = middle
        else:
            lo = middle
            skipped += half
    while distance >= skipped + spans[lo]:
        skipped += spans[lo]
        lo += 1
    return lo, skipped


def _split_value_run(value: int, before: int, count: int, span: int) -> bytes:
    sequence = bytearray()
    if before:
        sequence.append(_encode_value_run(value, before))
    sequence.append(_encode_value_run(count, 1))
    if after := span - before - 1:
        sequence.append(_encode_value_run(value, after))
    return bytes(sequence)


def _split_zero_run(before: int, count: int, span: int) -> bytes:
    after = span - before - 1
    return (
        _encode_zero_run(before) + bytes((_encode_value_run(count, 1),)) + _encode_zero_run(after)
    )


def _join_runs(value: bytearray, position: int) -> None:
    """Merge adjacent runs of equal value, using the same number of steps as Redis."""
    for _ in range(_RUN_MERGE_STEPS_MAX):
        if position >= len(value):
            return
        run = value[position]
        if _is_xzero_opcode(run):
            position += 2
            continue
        if run & 0x80 and position + 1 < len(value):
            following = value[position + 1]
            span = _RUN_LENGTH_BY_OPCODE[run] + _RUN_LENGTH_BY_OPCODE[following]
            if (
                following & 0x80
                and _decode_run_value(run) == _decode_run_value(following)
                and span <= _LONGEST_VALUE_RUN
            ):
                value[position : position + 2] = bytes(
                    (_encode_value_run(_decode_run_value(run), span),)
                )
                continue
        position += 1


def _is_sparse(value: bytes) -> bool:
    return value[_ENCODING_OFFSET] == _SPARSE


def _is_xzero_opcode(run: int) -> bool:
    return run & 0xC0 == 0x40


def _xzero_run_length(runs: bytes | bytearray, position: int) -> int:
    return ((runs[position] & 0x3F) << 8 | runs[position + 1]) + 1


def _decode_run_value(run: int) -> int:
    return (run >> 2 & 0x1F) + 1


def _encode_value_run(value: int, span: int) -> int:
    return 0x80 | value - 1 << 2 | span - 1


def _encode_zero_run(span: int) -> bytes:
    if span == 0:
        return b""
    if span <= _ZERO_OPCODE_RUN_MAX:
        return bytes((span - 1,))
    return bytes((0x40 | span - 1 >> 8, span - 1 & 0xFF))


def _increase_dense_register(value: bytearray, index: int, count: int) -> bool:
    position = HEADER_SIZE + (index * 6 >> 3)
    shift = index * 6 & 7
    # Only a register that starts in the upper bits of a byte extends into the next.
    bits = value[position] | (value[position + 1] << 8 if shift > 2 else 0)
    if count <= bits >> shift & 0x3F:
        return False
    bits = bits & ~(0x3F << shift) | count << shift
    value[position] = bits & 0xFF
    if shift > 2:
        value[position + 1] = bits >> 8
    return True


# Four registers fill three bytes. These translation tables shift every byte of a string in one
# call.
_LOW_SIX_BITS_TABLE = bytes(byte & 0x3F for byte in range(256))
_SHIFT_RIGHT_TABLES = {shift: bytes(byte >> shift for byte in range(256)) for shift in (2, 4, 6)}
_SHIFT_LEFT_TABLES = {
    shift: bytes(byte << shift & 0xFF for byte in range(256)) for shift in (2, 4, 6)
}


def _merged_registers(values: Iterable[bytes]) -> bytes:
    """Return the maximum of each register across all values."""
    return reduce(_merge_value, values, bytes(REGISTER_COUNT))


def _merge_value(registers: bytes, value: bytes) -> bytes:
    require_valid_header(value)
    return merge_registers(registers, value) or _registerwise_max(registers, _read_registers(value))


def _read_registers(value: bytes) -> bytes:
    if _is_sparse(value):
        return _read_sparse_registers(value)
    low_bytes, middle, high_bytes = (
        value[start::3] for start in range(HEADER_SIZE, HEADER_SIZE + 3)
    )
    registers = bytearray(REGISTER_COUNT)
    registers[0::4] = low_bytes.translate(_LOW_SIX_BITS_TABLE)
    registers[1::4] = _bitwise_or(
        low_bytes.translate(_SHIFT_RIGHT_TABLES[6]), middle.translate(_SHIFT_LEFT_TABLES[2])
    )
    registers[2::4] = _bitwise_or(
        middle.translate(_SHIFT_RIGHT_TABLES[4]), high_bytes.translate(_SHIFT_LEFT_TABLES[4])
    )
    registers[3::4] = high_bytes.translate(_SHIFT_RIGHT_TABLES[2])
    return bytes(registers.translate(_LOW_SIX_BITS_TABLE))


def _read_sparse_registers(value: bytes) -> bytes:
    chunks: list[bytes] = []
    size = 0
    position = HEADER_SIZE
    for match in _SPARSE_OPCODES_PATTERN.finditer(value, HEADER_SIZE):
        runs = match[0]
        position = match.end()
        if _is_xzero_opcode(runs[0]):
            span = _xzero_run_length(runs, 0)
            chunks.append(bytes(span))
        else:
            span = sum(runs.translate(_RUN_LENGTH_BY_OPCODE))
            if size + span <= REGISTER_COUNT:
                chunks.extend(map(_REGISTERS_BY_OPCODE.__getitem__, runs))
        size += span
        if size > REGISTER_COUNT:
            raise CorruptedHyperLogLogError
    if size != REGISTER_COUNT or position != len(value):
        raise CorruptedHyperLogLogError
    return b"".join(chunks)


def _with_dense_registers(value: bytes, registers: bytes, is_stale: bool) -> bytes:
    """Return a dense value with the header of `value` and the given registers."""
    r0, r1, r2, r3 = (registers[start::4] for start in range(4))
    dense = bytearray(DENSE_SIZE)
    dense[:HEADER_SIZE] = value[:HEADER_SIZE]
    dense[_ENCODING_OFFSET] = _DENSE
    if is_stale:
        dense[_CACHE_STALE_BYTE_OFFSET] |= _CACHE_STALE_BIT
    dense[HEADER_SIZE + 0 :: 3] = _bitwise_or(r0, r1.translate(_SHIFT_LEFT_TABLES[6]))
    dense[HEADER_SIZE + 1 :: 3] = _bitwise_or(
        r1.translate(_SHIFT_RIGHT_TABLES[2]), r2.translate(_SHIFT_LEFT_TABLES[4])
    )
    dense[HEADER_SIZE + 2 :: 3] = _bitwise_or(
        r2.translate(_SHIFT_RIGHT_TABLES[4]), r3.translate(_SHIFT_LEFT_TABLES[2])
    )
    return bytes(dense)


def _bitwise_or(left: bytes, right: bytes) -> bytes:
    united = int.from_bytes(left, "little") | int.from_bytes(right, "little")
    return united.to_bytes(len(left), "little")


_REGISTER_HIGH_BITS_MASK = int.from_bytes(b"\x80" * REGISTER_COUNT, "little")


def _registerwise_max(left: bytes, right: bytes) -> bytes:
    """Return the element-wise maximum, computed in bulk using big integer arithmetic."""
    a = int.from_bytes(left, "little")
    b = int.from_bytes(right, "little")
    # Registers are below 64, so each byte's high bit survives if and only if a >= b.
    not_smaller = ((a | _REGISTER_HIGH_BITS_MASK) - b) & _REGISTER_HIGH_BITS_MASK
    mask = not_smaller - (not_smaller >> 7)
    return (b ^ (a ^ b) & mask).to_bytes(REGISTER_COUNT, "little")
