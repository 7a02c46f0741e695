"""A buffer of cluster events that can be replayed to readers who connect later.

The stream assigns sequence numbers and limits how many events are retained. The oldest retained
event is always a `hello` snapshot of the complete state. New readers start there, as do readers
that have missed events. Slow readers use no extra memory, because each reader only has a position
in the shared buffer.
"""

import json
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

import trio

from ...observe.event_log import Event, EventLog

#: The number of events between snapshots: about an hour's worth while a page is open. At most twice
#: this many events are retained.
EVENTS_BETWEEN_SNAPSHOTS: Final = 40_000

#: Calls a function with the event log and the time, adds the events that it returns to the stream,
#: and returns the last sequence number.
EventPublisher = Callable[[Callable[[EventLog, float], list[Event]]], int]


class EventStream:
    def __init__(self, snapshot: Callable[[], Event], per_snapshot: int = EVENTS_BETWEEN_SNAPSHOTS):
        self._make_snapshot_event = snapshot
        self._events_between_snapshots = per_snapshot
        self._json_lines: list[bytes] = []
        #: The sequence number of the oldest retained event.
        self._first_sequence_number = 1
        #: The sequence number of the last event before the newest snapshot.
        self._last_snapshot_position = 0
        self._event_added = trio.Event()
        self.reader_count = 0
        self.add([snapshot()])

    @property
    def last_sequence_number(self) -> int:
        return self._first_sequence_number + len(self._json_lines) - 1

    def add(self, events: Iterable[Event]) -> int:
        """Append events and return the last sequence number."""
        for event in events:
            if (
                self.last_sequence_number - self._last_snapshot_position
                >= self._events_between_snapshots
            ):
                del self._json_lines[
                    : self._last_snapshot_position - self._first_sequence_number + 1
                ]
                self._first_sequence_number = self._last_snapshot_position + 1
                self._append(self._make_snapshot_event())
                self._last_snapshot_position = self.last_sequence_number - 1
            self._append(event)
        self._event_added.set()
        self._event_added = trio.Event()
        return self.last_sequence_number

    def _append(self, event: Event) -> None:
        line = json.dumps({"seq": self.last_sequence_number + 1, **event}, separators=(",", ":"))
        self._json_lines.append(line.encode() + b"\n")

    def lines_after(self, number: int) -> tuple[bytes, int]:
        """Return the JSON lines after event `number`, and the last sequence number."""
        start = number + 1 - self._first_sequence_number
        if not 0 <= start <= len(self._json_lines):
            start = 0
        return b"".join(islice(self._json_lines, start, None)), self.last_sequence_number

    def first_fault_event_after(self, number: int) -> int:
        """Return the number of the next event that begins or ends a fault, or else `number`."""
        events = map(json.loads, self.lines_after(number)[0].splitlines())
        return next((each["seq"] for each in events if each["what"] in ("fault", "healed")), number)

    async def wait_for_event_after(self, number: int) -> None:
        """Wait until there is an event with a sequence number greater than `number`."""
        while number >= self.last_sequence_number:
            await self._event_added.wait()
