"""The compiled hashes and fields of bits, and the plain ones."""

import random
from typing import Any

import pytest

from clustrio.node.core import plain

compiled: Any = pytest.importorskip(
    "clustrio.node.core.compiled", reason="there is no compiled core"
)


def test_hashes(seed: int) -> None:
    rng = random.Random(seed)
    for size in range(300):
        data, number = rng.randbytes(size % 40), rng.getrandbits(64)
        assert compiled.hash64(data, number) == plain.hash64(data, number)
        assert compiled.hash32(data, number >> 32) == plain.hash32(data, number >> 32)


def test_fields_of_bits(seed: int) -> None:
    rng = random.Random(seed)
    for size in (1, 64, 999):
        fields = bytearray(125), bytearray(125)
        for _ in range(100):
            item, count = rng.randbytes(rng.randrange(20)), rng.randrange(9)
            for name in ("has_bits", "add_bits"):
                ours = getattr(plain, name)(fields[0], size, count, item)
                assert ours == getattr(compiled, name)(fields[1], size, count, item)
        assert fields[0] == fields[1]


@pytest.mark.parametrize("core", [plain, compiled])
def test_a_field_that_is_too_short_is_never_left(core: Any) -> None:
    for size in (0, 9, 1 << 63):
        with pytest.raises(ValueError, match="too short"):
            core.add_bits(bytearray(1), size, 1, b"item")
