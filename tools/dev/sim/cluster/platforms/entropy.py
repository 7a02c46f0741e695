"""Random numbers that depend only on the seed and the host."""

from random import Random

from ..system.world import calling_process

__all__ = ["new_secure_rng", "random_bytes"]


def random_bytes(size: int) -> bytes:
    return calling_process().host.rng.randbytes(size)


def new_secure_rng() -> Random:
    return Random(calling_process().host.rng.getrandbits(64))
