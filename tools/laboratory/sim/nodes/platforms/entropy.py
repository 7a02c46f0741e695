"""Random numbers that depend only on the seed and the host."""

from random import Random

from ..system.world import caller

__all__ = ["new_generator", "random_bytes"]


def random_bytes(size: int) -> bytes:
    return caller().host.rng.randbytes(size)


def new_generator() -> Random:
    return Random(caller().host.rng.getrandbits(64))
