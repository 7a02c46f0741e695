"""The clock for event loops that run in the background of a user's program."""

import trio

from ...node.platforms.clocks import monotonic


class RealClock(trio.abc.Clock):
    """A trio clock that keeps running under freezegun, unlike the default one."""

    def start_clock(self) -> None:
        """Do nothing: the clock is always running."""

    def current_time(self) -> float:
        """Return the monotonic time in seconds."""
        return monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return the seconds until a deadline."""
        return deadline - monotonic()
