"""Hash functions and Bloom filter bit arrays behave identically in both cores."""

import random
from typing import Any

import pytest

from clustrio.node.core import plain

compiled: Any = pytest.importorskip(
    "clustrio.node.core.compiled", reason="there is no compiled core"
)


def test_hash32_and_hash64_match_in_both_cores(seed: int) -> None:
    rng = random.Random(seed)
    for size in range(300):
        data = rng.randbytes(size % 40)
        number = rng.getrandbits(64)
        assert compiled.hash64(data, number) == plain.hash64(data, number)
        assert compiled.hash32(data, number >> 32) == plain.hash32(data, number >> 32)


def test_bloom_bit_array_operations_match_in_both_cores(seed: int) -> None:
    rng = random.Random(seed)
    for size in (1, 64, 999):
        bit_arrays = bytearray(125), bytearray(125)
        for _ in range(100):
            item = rng.randbytes(rng.randrange(20))
            count = rng.randrange(9)
            for name in ("bloom_contains", "bloom_add"):
                ours = getattr(plain, name)(bit_arrays[0], size, count, item)
                assert ours == getattr(compiled, name)(bit_arrays[1], size, count, item)
        assert bit_arrays[0] == bit_arrays[1]


@pytest.mark.parametrize("core", [plain, compiled])
def test_add_bits_rejects_size_that_does_not_fit_bit_array(core: Any) -> None:
    for size in (0, 9, 1 << 63):
        with pytest.raises(ValueError, match="too short"):
            core.bloom_add(bytearray(1), size, 1, b"item")
