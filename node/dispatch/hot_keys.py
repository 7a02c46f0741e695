"""Find the most frequently requested keys by sampling requests.

The data plane passes in the start of about one in every `READS_PER_HOT_KEY_SAMPLE` socket reads,
and only the key of the first request is counted. That's enough to find any key that receives a
significant share of the requests, and has no measurable cost.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from ...slots.keyspec import BeginAtIndex
from .registry import Command

_MAX_TRACKED_KEYS: Final = 1000


class HotKeys:
    """Counts sampled requests by key."""

    def __init__(self) -> None:
        self._counts: dict[bytes, float] = {}
        self._sampled_request_count = 0.0

    def add_samples(self, samples: Iterable[bytes], commands: Mapping[bytes, Command]) -> None:
        """Count the first key in each raw input. `commands` is keyed by uppercase name."""
        for raw_input in samples:
            lines = raw_input.split(b"\r\n", 5)
            if len(lines) < 6 or not lines[0].startswith(b"*"):
                continue
            name = lines[2].upper()
            key = lines[4]
            command = commands.get(name)
            # Ignore WATCH, which doesn't access the key. The live page uses it to probe nodes.
            if command is None or not command.spec.key_specs or name == b"WATCH":
                continue
            begin = command.spec.key_specs[0].begin_search
            if isinstance(begin, BeginAtIndex) and begin.position == 1:
                self._counts[key] = self._counts.get(key, 0) + 1
                self._sampled_request_count += 1
                if len(self._counts) >= _MAX_TRACKED_KEYS:
                    self._decay_counts()

    def _decay_counts(self) -> None:
        """Halve all counts, so that keys that are no longer requested are dropped."""
        self._sampled_request_count /= 2
        self._counts = {key: count / 2 for key, count in self._counts.items() if count > 1}

    def top(self, count: int) -> list[tuple[bytes, float]]:
        """Return the most requested keys, each with its share of the sampled requests."""
        # A single sample isn't evidence that a key is hot.
        repeated = [(seen, key) for key, seen in self._counts.items() if seen > 1]
        return [
            (key, seen / self._sampled_request_count)
            for seen, key in sorted(repeated, reverse=True)[:count]
        ]
