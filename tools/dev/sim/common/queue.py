"""The event queue and the random number generator of a run.

Time is measured in integer milliseconds. Events that are due at the same time run in insertion
order, so a run depends only on its seed.
"""

import random
from collections.abc import Callable
from typing import Any

from attrs import Factory, define

#: A callback that receives the two arguments passed to `push`, whose types vary.
EventCallback = Callable[[Any, Any], object]


@define(eq=False)
class EventQueue:
    """The simulated time and the scheduled events."""

    rng: random.Random
    now: int = 0
    #: The scheduled events, keyed by the millisecond in which they're due.
    events_by_time: dict[int, list[tuple[EventCallback, Any, Any]]] = Factory(dict)

    def push(self, when: int, action: EventCallback, first: object, second: object) -> None:
        """Schedule `action(first, second)` to run at time `when`."""
        entries = self.events_by_time.get(when)
        if entries is None:
            self.events_by_time[when] = [(action, first, second)]
        else:
            entries.append((action, first, second))

    def run(self, until: int) -> None:
        """Run all events up to and including time `until`."""
        for now in range(self.now, until + 1):
            self.now = now
            # An action may schedule further events for the current millisecond.
            while entries := self.events_by_time.pop(now, None):
                for action, first, second in entries:
                    action(first, second)
