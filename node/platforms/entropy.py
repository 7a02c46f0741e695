"""Unpredictable numbers from the operating system.

Node IDs and passwords require unpredictable numbers, and a node has only one generator. SPOP and
the sampling of keys draw several numbers per command, and a system call for each would be too slow,
so the generator fetches its numbers in advance.
"""

import os
import struct
from random import Random, SystemRandom
from typing import Final

_RANDOM_UINT_BITS: Final = 64
_RANDOM_UINTS_PER_REFILL: Final = 512
_RANDOM_UINT64_BATCH_STRUCT: Final = struct.Struct(f"{_RANDOM_UINTS_PER_REFILL}Q")
#: The precision of a float in bits.
_FLOAT_MANTISSA_BITS: Final = 53

random_bytes = os.urandom


class _BufferedSystemRandom(SystemRandom):
    """A faster `SystemRandom`. Each word of the pool is used only once, not as a seed."""

    def __init__(self) -> None:
        self._unused_random_uints: list[int] = []
        super().__init__()

    def _next_uint64(self) -> int:
        if not self._unused_random_uints:
            self._unused_random_uints.extend(
                _RANDOM_UINT64_BATCH_STRUCT.unpack(random_bytes(_RANDOM_UINT64_BATCH_STRUCT.size))
            )
        return self._unused_random_uints.pop()

    def random(self) -> float:
        """Return a float in [0, 1)."""
        return (
            self._next_uint64() >> (_RANDOM_UINT_BITS - _FLOAT_MANTISSA_BITS)
        ) * 2.0**-_FLOAT_MANTISSA_BITS

    def getrandbits(self, k: int) -> int:
        """Return an integer with `k` random bits."""
        return (
            self._next_uint64() >> (_RANDOM_UINT_BITS - k)
            if 0 < k <= _RANDOM_UINT_BITS
            else super().getrandbits(k)
        )

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        """Return a random integer from `range(start, stop, step)`."""
        if step == 1:
            low, width = (0, start) if stop is None else (start, stop - start)
            if 0 < width <= 1 << 32:
                # The bias is negligible: the probabilities of any two results differ by at most
                # 2^-32.
                return low + (self._next_uint64() * width >> _RANDOM_UINT_BITS)
        return super().randrange(start, stop, step)


def new_secure_rng() -> Random:
    """Return a generator whose numbers are suitable for passwords."""
    return _BufferedSystemRandom()
