"""The clocks of a simulated machine: monotonic time with its own origin and rate, and wall time.

Wall time is monotonic time plus an offset that can jump.
"""

from typing import Final

from attrs import define

#: The wall clock time at the start of the simulation.
WALL_CLOCK_START_MS: Final = 1_700_000_000_000


@define(eq=False)
class Clocks:
    """One machine's clocks."""

    monotonic_origin_ms: int
    skew_ppm: int
    wall_clock_jump_ms: int = 0

    def monotonic(self, now: int) -> int:
        """Return the monotonic clock's value at the given simulated time."""
        return self.monotonic_origin_ms + now + now * self.skew_ppm // 1_000_000

    @property
    def wall_minus_monotonic_ms(self) -> int:
        """Wall clock minus monotonic clock."""
        return WALL_CLOCK_START_MS - self.monotonic_origin_ms + self.wall_clock_jump_ms
