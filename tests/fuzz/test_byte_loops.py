"""The core's loops over bitmaps, HyperLogLogs and patterns must match simple references.

python -m clustrio.tests.sanitized tests/fuzz/test_byte_loops.py --fuzz-inputs 200000 --seed 7
"""

from collections.abc import Callable
from random import Random

import pytest

from clustrio.node.core.types import hyperloglog_format, registers
from clustrio.node.values.glob import glob_match

from ..support.memory_node import MemoryNode, node_without_effect_recording

pytestmark = pytest.mark.slow

#: The result of each BITOP operation, given one bit of each source.
_BIT_FUNCTIONS: dict[str, Callable[[list[int]], bool]] = {
    "AND": all,
    "OR": any,
    "XOR": lambda bits: sum(bits) % 2 == 1,
    "NOT": lambda bits: not bits[0],
    "ONE": lambda bits: sum(bits) == 1,
    "DIFF": lambda bits: bits[0] == 1 and not any(bits[1:]),
    "DIFF1": lambda bits: bits[0] == 0 and any(bits[1:]),
    "ANDOR": lambda bits: bits[0] == 1 and any(bits[1:]),
}


def _store_bitmap(node: MemoryNode, key: str, rng: Random, sizes: tuple[int, ...]) -> str:
    """Store a long run of equal bits and a few random ones, and return them as digits."""
    value = rng.choice((b"\0", b"\xff")) * rng.randrange(rng.choice(sizes))
    value += rng.randbytes(rng.choice((0, 1, 20)))
    node.call("SET", key, value)
    if value and rng.random() < 0.5:
        node.call("SETRANGE", key, 0, value[:1])  # Long strings are then stored as a bytearray.
    return "".join(f"{byte:08b}" for byte in value)


def test_bitcount_and_bitpos_match_search_in_digits(seed: int, pytestconfig: pytest.Config) -> None:
    rng = Random(seed)
    node = node_without_effect_recording()
    for _ in range(pytestconfig.option.fuzz_inputs // 4):
        digits = _store_bitmap(node, "key", rng, (3, 40, 600, 9000))
        unit, width = rng.choice((("BIT", 1), ("BYTE", 8)))
        start = rng.choice((0, rng.randrange(len(digits) // width + 2), 2**63 - 1))
        end = rng.choice((rng.randrange(len(digits) // width + 2), 2**63 - 1))
        first = start * width
        stop = (end + 1) * width
        assert node.call("BITCOUNT", "key", start, end, unit) == digits.count("1", first, stop)
        for bit in "01":
            assert node.call("BITPOS", "key", bit, start, end, unit) == digits.find(
                bit, first, stop
            )


def test_bitop_matches_operation_on_each_bit(seed: int, pytestconfig: pytest.Config) -> None:
    rng = Random(seed)
    node = node_without_effect_recording()
    for _ in range(pytestconfig.option.fuzz_inputs // 8):
        operation = rng.choice([*_BIT_FUNCTIONS])
        keys = "abcd"[: 1 if operation == "NOT" else rng.randrange(2, 5)]
        sources = [_store_bitmap(node, key, rng, (3, 20, 20, 50, 50, 300)) for key in keys]
        size = max(map(len, sources))
        columns = zip(*(map(int, each.ljust(size, "0")) for each in sources), strict=True)
        expected = "".join("01"[_BIT_FUNCTIONS[operation]([*bits])] for bits in columns)
        assert node.call("BITOP", operation, "result", *keys) == size // 8
        assert "".join(f"{byte:08b}" for byte in node.call("GET", "result") or b"") == expected


def _random_hyperloglog(rng: Random) -> bytes:
    if rng.random() < 0.25:
        return b"HYLL\0" + rng.randbytes(hyperloglog_format.DENSE_SIZE - 5)
    elements = [rng.randbytes(4) for _ in range(rng.choice((0, 3, 60)))]
    value, _ = hyperloglog_format.add_elements(None, elements, 3000) or (b"", 0)
    at = rng.randrange(len(value))
    return value if rng.random() < 0.9 else value[:at] + rng.randbytes(1) + value[at + 1 :]


def test_hyperloglogs_are_merged_and_counted_as_in_pure_python(
    seed: int, pytestconfig: pytest.Config
) -> None:
    def outcome(values: list[bytes], limit: int) -> object:
        try:
            merged = hyperloglog_format.merge(values[0], values[1:], limit)
            return merged, hyperloglog_format.count_union(values)
        except ValueError as error:
            return type(error)

    rng = Random(seed)
    for _ in range(pytestconfig.option.fuzz_inputs // 20):
        values = [_random_hyperloglog(rng) for _ in range(rng.randrange(1, 4))]
        limit = rng.choice((0, 100, 3000))
        with pytest.MonkeyPatch.context() as patch:
            for name in ("merge_registers", "store_registers", "register_histogram"):
                patch.setattr(hyperloglog_format, name, getattr(registers, name))
            expected = outcome(values, limit)
        assert outcome(values, limit) == expected


def test_scan_matches_patterns_like_glob_match(seed: int, pytestconfig: pytest.Config) -> None:
    rng = Random(seed)
    node = node_without_effect_recording()
    members = {bytes(rng.choices(b"aab*]\0\xff", k=rng.randrange(6))) for _ in range(60)}
    node.call("SADD", "set", *members)
    parts = (*b"a b * * * ? ? [ ] ^ - \\ \xff \0 [a-b] [^a] [*] [] \\*".split(b" "), b"*" * 300)
    for _ in range(pytestconfig.option.fuzz_inputs // 2):
        pattern = b"".join(rng.choices(parts, k=rng.randrange(6)))
        _, found = node.call("SSCAN", "set", 0, "MATCH", pattern, "COUNT", 1000)
        expected = {each for each in members if pattern == b"*" or glob_match(pattern, each)}
        assert set(found) == expected, pattern
