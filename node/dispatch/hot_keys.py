"""Finds the most requested keys by looking at a sample of the requests.

The data plane passes on the beginning of about one read in `SAMPLED_READS`. Only the key of the
first request in it counts. That is enough to find a key that gets a noticeable share of all
requests, and has no measurable cost.
"""

from collections.abc import Callable
from typing import Final

from ...slots.keyspec import BeginIndex
from .registry import Command

_KEYS_MAX: Final = 1000
_FIRST_ARGUMENT: Final = BeginIndex(1)


class HotKeys:
    """Counts sampled requests by key."""

    def __init__(self) -> None:
        self._counts: dict[bytes, float] = {}
        self._total = 0.0

    def sample(self, start: bytes, find: Callable[[bytes], Command | None]) -> None:
        """Count the first key in the beginning of what a client sent; `find` knows the commands."""
        words = start.split(b"\r\n", 5)
        if len(words) < 6 or not words[0].startswith(b"*"):
            return
        command = find(words[2])
        if command is None or not command.spec.keys:
            return
        # WATCH uses no key, which is why the live page probes nodes with it.
        if command.spec.keys[0].begin != _FIRST_ARGUMENT or words[2].upper() == b"WATCH":
            return
        key = words[4]
        self._counts[key] = self._counts.get(key, 0) + 1
        self._total += 1
        if len(self._counts) >= _KEYS_MAX:
            self._forget()

    def _forget(self) -> None:
        """Halve all counts: keys that are no longer requested drop out."""
        self._total /= 2
        self._counts = {key: count / 2 for key, count in self._counts.items() if count > 1}

    def top(self, count: int) -> list[tuple[bytes, float]]:
        """The most requested keys, each with its share of the sampled requests."""
        # A key that was seen once may be any key.
        often = [(seen, key) for key, seen in self._counts.items() if seen > 1]
        return [(key, seen / self._total) for seen, key in sorted(often, reverse=True)[:count]]
