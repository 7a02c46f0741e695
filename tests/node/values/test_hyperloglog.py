"""Tests of HyperLogLog values: estimates, corrupt data, and comparisons with a real Redis
server.
"""

import random
import tracemalloc
from collections.abc import Iterable, Sequence

import pytest

from clustrio.node.core.types.hyperloglog_format import (
    DENSE_SIZE,
    REGISTER_COUNT,
    CorruptedHyperLogLogError,
    NotHyperLogLogError,
    add_elements,
    count,
    count_union,
    describe_runs,
    merge,
    read_registers,
    require_valid_header,
    to_dense,
)

from ...support.platforms import short_id
from .conftest import RedisOracle

SPARSE_MAX_BYTES = 3000
SPARSE_HEADER = b"HYLL\x01\0\0\0" + bytes(7) + b"\x80"


def pack_registers(registers: Sequence[int]) -> bytes:
    """Pack 6-bit registers as in the dense encoding, where four registers fill three bytes."""
    return b"".join(
        (a | b << 6 | c << 12 | d << 18).to_bytes(3, "little")
        for a, b, c, d in zip(*(registers[first::4] for first in range(4)), strict=True)
    )


def with_elements(
    value: bytes | None, elements: Iterable[bytes], sparse_max_bytes: int
) -> bytes | None:
    """Add the elements and return the new value, or None if the value is unchanged."""
    added = add_elements(value, elements, sparse_max_bytes)
    return None if added is None else added[0]


def build_hyperloglog(elements: int, sparse_max_bytes: int = SPARSE_MAX_BYTES) -> bytes:
    value = with_elements(None, [b"element:%d" % n for n in range(elements)], sparse_max_bytes)
    assert value is not None
    return value


@pytest.mark.parametrize("size", [1, 10, 100, 1000, 20_000])
def test_hyperloglog_estimate_is_within_3_percent(size: int) -> None:
    value = build_hyperloglog(size)
    estimate, _ = count(value)
    assert abs(estimate - size) <= max(1, size * 0.03)
    dense = to_dense(value) or value
    assert read_registers(dense) == read_registers(value)
    assert count_union([value, dense]) == estimate


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"HYLL",
        b"hyll\x01" + bytes(11) + b"\x7f\xff",
        b"HYLL\x02" + bytes(11) + b"\x7f\xff",
        b"HYLL\x00" + bytes(DENSE_SIZE - 6),
        b"HYLL\x00" + bytes(DENSE_SIZE - 4),
    ],
    ids=short_id,
)
def test_string_with_invalid_hyperloglog_header_or_size_is_rejected(value: bytes) -> None:
    with pytest.raises(NotHyperLogLogError):
        require_valid_header(value)


CORRUPT_RUNS = [
    b"",
    b"\x7f",
    b"\x7f\xfe",
    b"\x7f\xff\x00",
    b"\x7f\xff\x80",
    b"\x7f\xff" * 200_000,
    b"\x3f" * 300,
    b"\x83" * 4097,
    b"\x7f\xff\x7f",
]


@pytest.mark.parametrize("runs", CORRUPT_RUNS, ids=short_id)
def test_corrupt_sparse_hyperloglog_runs_are_detected(runs: bytes) -> None:
    value = SPARSE_HEADER + runs
    for operation in (count, read_registers, to_dense, lambda v: count_union([v])):
        with pytest.raises(CorruptedHyperLogLogError):
            operation(value)
    with pytest.raises(CorruptedHyperLogLogError):
        merge(None, [value], SPARSE_MAX_BYTES)


def test_sparse_hyperloglog_with_excessive_runs_fails_in_bounded_memory() -> None:
    bomb = SPARSE_HEADER + b"\x3f" * 200_000 + b"\x7f\xff" * 200_000
    tracemalloc.start()
    try:
        with pytest.raises(CorruptedHyperLogLogError):
            count(bomb)
        assert tracemalloc.get_traced_memory()[1] < 4_000_000
    finally:
        tracemalloc.stop()


def test_adding_to_truncated_sparse_hyperloglog_raises_corruption_error() -> None:
    with pytest.raises(CorruptedHyperLogLogError):
        with_elements(SPARSE_HEADER + b"\x00", [b"a", b"b", b"c"], SPARSE_MAX_BYTES)


def corrupt_randomly(generator: random.Random, value: bytes) -> bytes:
    data = bytearray(value)
    for _ in range(generator.randrange(1, 4)):
        data[generator.randrange(len(data))] = generator.randrange(256)
    return bytes(data[: len(data) - generator.randrange(3)])


@pytest.mark.slow
def test_randomly_corrupted_hyperloglog_raises_only_expected_errors() -> None:
    generator = random.Random(42)
    values = [build_hyperloglog(size) for size in (0, 5, 300)]
    for _ in range(1500):
        value = corrupt_randomly(generator, generator.choice(values))
        for operation in (
            lambda v: with_elements(v, [b"%d" % n for n in range(5)], SPARSE_MAX_BYTES),
            count,
            lambda v: merge(v, [v], SPARSE_MAX_BYTES),
            describe_runs,
        ):
            try:
                operation(value)
            except NotHyperLogLogError, CorruptedHyperLogLogError:
                continue


@pytest.mark.redis_model
@pytest.mark.slow
def test_hyperloglog_estimate_of_crafted_registers_matches_redis(oracle: RedisOracle) -> None:
    generator = random.Random(55)
    for _ in range(40):
        high = generator.choice([3, 40, 51, 52, 63])
        low = generator.choice([0, 0, high // 2, high])
        registers = [generator.randint(low, high) for _ in range(REGISTER_COUNT)]
        value = b"HYLL" + bytes(11) + b"\x80" + pack_registers(registers)
        oracle("SET", "k", value)
        estimate, cached = count(value)
        assert oracle("PFCOUNT", "k") == estimate
        assert oracle("GET", "k") == cached
        assert oracle("PFCOUNT", "k", "missing") == estimate
