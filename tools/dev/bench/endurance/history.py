"""Decides whether a read of a key is consistent with the earlier writes of its only writer.

Each write replaces the whole value with a new version, or deletes the key. A key is read before
each write, so only the writes since its last read have to be kept.
"""

from collections import Counter
from math import inf
from typing import Final

from attrs import Factory, define, evolve, frozen

#: The version of a key that doesn't exist.
ABSENT: Final = 0
#: How long a request without a reply may still be executed, for example by a node that was paused.
LATE_EXECUTION_MAX_S: Final = 300.0


@frozen
class Write:
    """A write that was acknowledged, or whose outcome is unknown."""

    version: int
    sent_s: float = 0.0
    #: The earliest and the latest time at which the value may expire.
    expires_from_s: float = inf
    expires_by_s: float = inf
    #: Whether the write was acknowledged inside a loss window, and no replica has confirmed it.
    may_be_lost: bool = False

    def explains(self, version: int, sent_s: float, answered_s: float) -> bool:
        """Return whether a read may return `version` if this was the last write."""
        if version == self.version:
            return sent_s <= self.expires_by_s
        return version == ABSENT and answered_s >= self.expires_from_s


@define
class KeyHistory:
    """The writes that may determine the value of a key."""

    #: The write that the last read returned, followed by the writes acknowledged since then.
    acknowledged: list[Write] = Factory(lambda: [Write(ABSENT)])
    unanswered: list[Write] = Factory(list)

    def check_read(self, version: int, sent_s: float, answered_s: float) -> Counter[str]:
        """Count the lost writes or the wrong reply that a read reveals, and adopt its result."""
        *earlier, latest = self.acknowledged
        candidates = [latest, *self.unanswered, *reversed(earlier)]
        found = next((w for w in candidates if w.explains(version, sent_s, answered_s)), None)
        problems = Counter[str]()
        if found is None:
            is_old = version == ABSENT or version < max(w.version for w in self.acknowledged)
            problems["lost_outside_windows" if is_old else "wrong_replies"] += 1
        elif found not in self.unanswered:
            for write in reversed(self.acknowledged):
                if write is found:
                    break
                problems["lost_in_windows" if write.may_be_lost else "lost_outside_windows"] += 1
        is_present = found is not None and version != ABSENT
        self.acknowledged = [
            evolve(found, may_be_lost=False) if found and is_present else Write(version)
        ]
        self.unanswered = [
            write
            for write in self.unanswered
            if sent_s < write.sent_s + LATE_EXECUTION_MAX_S and not (is_present and write is found)
        ]
        return problems
