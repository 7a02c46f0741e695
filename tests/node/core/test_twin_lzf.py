"""Both cores compress identically, and accept the same input. The sanitizers also run these."""

from random import Random
from typing import Any

import pytest

from clustrio.node.core import plain

compiled: Any = pytest.importorskip(
    "clustrio.node.core.compiled", reason="there is no compiled core"
)


def _compressible_data(rng: Random, size: int) -> bytes:
    """Return noise mixed with repetitions whose lengths and distances are near the limits."""
    text = bytearray(rng.randbytes(1))
    while len(text) < size:
        length = rng.choice((1, 3, 4, 8, 9, 31, 32, 33, 263, 264, 265, rng.randrange(2000)))
        distance = min(len(text), rng.choice((1, 2, 256, 257, 8192, 8193, rng.randrange(1, 9000))))
        repeated = text[-distance:] * (length // distance + 1)
        text += rng.randbytes(length) if rng.random() < 0.4 else repeated[:length]
    return bytes(text[:size])


def test_lzf_output_is_identical_in_both_cores_and_round_trips(seed: int) -> None:
    rng = Random(seed)
    for size in (*range(1, 300), 2048, 2049, *(rng.randrange(1, 40_000) for _ in range(20))):
        for text in (_compressible_data(rng, size), rng.randbytes(size), bytes(size)):
            packed = compiled.lzf_compress(text)
            assert packed == plain.lzf_compress(text)
            # This is the size of the compiled core's buffer.
            assert len(packed) <= size + size // 32 + 1
            for core in (compiled, plain):
                assert core.lzf_decompress(packed, size, b"") == (text, len(packed))
    assert compiled.lzf_compress(b"") == plain.lzf_compress(b"") == b""


def test_lzf_expand_treats_corrupt_input_identically_in_both_cores(
    seed: int, pytestconfig: pytest.Config
) -> None:
    rng = Random(seed)
    accepted = 0
    for _ in range(pytestconfig.option.fuzz_inputs):
        size = rng.randrange(1, 600)
        packed = bytearray(compiled.lzf_compress(_compressible_data(rng, size)))
        for _ in range(rng.randrange(3)):
            start = rng.randrange(len(packed) + 1)
            packed[start : start + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        data = bytes(packed[: rng.choice((None, None, -1, rng.randrange(len(packed) + 1)))])
        window = rng.randbytes(rng.choice((0, 1, 300, 8192)))
        for capacity in (0, 1, size - 1, size, size + 1, 1 << 32):
            result = compiled.lzf_decompress(data, capacity, window)
            assert result == plain.lzf_decompress(data, capacity, window), (data, capacity, window)
            accepted += result[1] == len(data)
    assert accepted
