"""Pause a loader while value compression catches up. See `data/intake.py`."""

import math
from typing import Final

import trio

from ...dispatch.kernel import Kernel

#: How often to check whether the training thread has finished.
_POLL_S: Final = 0.005


async def compress_loaded(kernel: Kernel, most_s: float = math.inf) -> None:
    """Compress until nothing more is due or `most_s` has passed, and let other tasks run meanwhile.

    This doesn't yield if there is little or nothing to do.
    """
    ends_s = trio.current_time() + most_s
    while kernel.intake.step() and trio.current_time() < ends_s:  # noqa: ASYNC110
        await trio.sleep(_POLL_S if kernel.compression.is_training else 0)
