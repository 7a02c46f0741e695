"""Races between cache reads and invalidations."""

import random
from collections.abc import Sequence
from typing import Final

import anyio
import anyio.lowlevel

from clustrio import Cache

_KEY_COUNT: Final = 5
_READER_COUNT: Final = 20


async def count_stale_reads(caches: Sequence[Cache], name: str, reads: int) -> int:
    """Count the reads that return a value that was invalidated before they started.

    Other tasks continuously load and invalidate the same few keys. Each cache represents a process.
    """
    rng = random.Random(name)
    rows = [0] * _KEY_COUNT
    deleted = [0] * _KEY_COUNT
    old = 0

    async def load(key: int) -> int:
        found = rows[key]
        for _ in range(rng.randrange(40)):
            await anyio.lowlevel.checkpoint()
        return found

    # Whether values are fresh or stale, and refreshed early or late, must not matter.
    functions = [
        cache.of(
            f"race:{name}:{{key}}",
            ttl=ttl,
            stale="1m",
            soft_timeout=0,
            hard_timeout="1h",
            early_refresh=1e3,
        )(load)
        for cache in caches
        for ttl in (0, "1m")
    ]

    async def read(count: int) -> None:
        nonlocal old
        for _ in range(count):
            key = rng.randrange(_KEY_COUNT)
            known = deleted[key]
            old += await rng.choice(functions)(key) < known

    async def write() -> None:
        while True:
            key = rng.randrange(_KEY_COUNT)
            rows[key] += 1
            written = rows[key]
            await rng.choice(functions).invalidate(key)
            deleted[key] = max(deleted[key], written)

    async with anyio.create_task_group() as writers:
        writers.start_soon(write)
        async with anyio.create_task_group() as tasks:
            for number in range(_READER_COUNT):
                tasks.start_soon(read, len(range(number, reads, _READER_COUNT)))
        writers.cancel_scope.cancel()
    return old
