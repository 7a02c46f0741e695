"""Copies the system's clocks to the clock of a node.

The other packages read the time only from the machine's clock. So each entry point in the runtime
updates it before it calls the machine.
"""

import time as system
from time import monotonic, time, time_ns
from typing import Final

from ...data.clock import Clock

#: On macOS, the monotonic clock itself advances while the machine is suspended.
_ELAPSED: Final = getattr(system, "CLOCK_BOOTTIME", system.CLOCK_MONOTONIC)


class SystemClock(Clock):
    """A clock that can read the system time within a pass."""

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__(int(time() * 1000))
        self.is_of_system = True

    def unix_time_us(self) -> int:
        """The exact time."""
        return time_ns() // 1000 + self.ahead_ms * 1000

    def elapsed_ms(self) -> int:
        """A monotonic time at this very moment, which advances while the machine is suspended."""
        return system.clock_gettime_ns(_ELAPSED) // 1_000_000


def set_clock(clock: Clock) -> None:
    """Set the clock of a node to the current time."""
    clock.now_ms = int(time() * 1000) + clock.ahead_ms
    clock.monotonic_ms = int(monotonic() * 1000)
