"""ACL LOG: the most recent denials.

Similar denials within a minute are grouped into one entry with a count. Only the ten latest entries
are searched for a match, so a flood of different denials stays cheap.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from attrs import define

from .denials import DenialReason

GROUPING_WINDOW_MS: Final = 60_000
_GROUPING_SEARCH_ENTRIES_MAX: Final = 10


@define(eq=False)
class LogEntry:
    """One denial, or several similar ones."""

    id: int
    reason: DenialReason
    #: `toplevel`, `multi` or `lua`.
    context: bytes
    #: The command, key or channel that was denied, or "AUTH".
    denied_object: bytes
    user: bytes
    created_ms: int
    updated_ms: int
    #: The client that was most recently denied, formatted as in CLIENT LIST.
    client_info: bytes
    count: int = 1

    def is_similar_to(self, other: LogEntry) -> bool:
        """Return whether two entries should be merged."""
        return (
            self.reason is other.reason
            and self.context == other.context
            and abs(self.updated_ms - other.updated_ms) <= GROUPING_WINDOW_MS
            and self.denied_object == other.denied_object
            and self.user == other.user
        )


class AclLog:
    """A node's log entries, newest first, and the totals reported by INFO."""

    def __init__(self) -> None:
        self._entries: list[LogEntry] = []
        self._next_id = 0
        self.denial_counts = dict.fromkeys(DenialReason, 0)

    def __len__(self) -> int:
        return len(self._entries)

    def newest(self, count: int) -> Iterator[LogEntry]:
        """Return the `count` most recent entries."""
        return islice(self._entries, count)

    def clear(self) -> None:
        """Delete all entries; the totals are kept."""
        self._entries.clear()

    def add(
        self,
        reason: DenialReason,
        context: bytes,
        subject: bytes,
        user: bytes,
        client: bytes,
        now_ms: int,
        max_length: int,
    ) -> None:
        """Record a denial."""
        self.denial_counts[reason] += 1
        entry = LogEntry(self._next_id, reason, context, subject, user, now_ms, now_ms, client)
        entries = self._entries
        for index, earlier in enumerate(entries[:_GROUPING_SEARCH_ENTRIES_MAX]):
            if earlier.is_similar_to(entry):
                earlier.client_info = client
                earlier.updated_ms = now_ms
                earlier.count += 1
                entries.insert(0, entries.pop(index))
                return
        self._next_id += 1
        entries.insert(0, entry)
        del entries[max_length:]
