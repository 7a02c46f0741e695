"""Rounds of value compression.

A *round* visits all keys, and compresses the values that are raw or use an earlier dictionary. It
is due after a new dictionary has been adopted, and whenever enough values have been stored raw.
"""

from collections.abc import Iterator
from typing import Final

from ..core import Codec
from .compression_pressure import MemoryPressure

#: A round starts when 1/N of `maxmemory` has been stored raw. In a full cache, raw values displace
#: keys, so reads alone may thaw less than that. Even less is worth a round as a last resort.
_START_DIVISOR: Final = 16
_NEAR_LIMIT_START_DIVISOR: Final = 64
_LAST_RESORT_START_DIVISOR: Final = 1024
#: A round is useful if it frees 1/N of `maxmemory`.
_USEFUL_SAVINGS_DIVISOR: Final = 256
#: The amount of work between two reads of the clock, about 0.1 ms.
_BYTES_PER_STEP: Final = 8192


class Rounds:
    """Decides when a round is due, and runs it in steps."""

    def __init__(self, codec: Codec, pressure: MemoryPressure) -> None:
        self._codec = codec
        self._pressure = pressure
        #: The number of rounds that have started.
        self.count = 0
        #: Whether no round has finished since the current dictionary was adopted.
        self.has_new_dictionary = False
        #: Whether the current or next round is expected to free enough to be worth waiting for.
        self.is_useful = True
        #: The remaining steps of the current round, or None between rounds.
        self._steps: Iterator[None] | None = None
        #: The part of the codec's `candidate_input_bytes` that is known not to be raw.
        self._settled_input_bytes = 0

    @property
    def start_raw_bytes(self) -> int:
        """The size of the raw values above which a round is due."""
        pressure = self._pressure
        limit_bytes = pressure.maxmemory_bytes
        if pressure.would_start_evicting:
            return limit_bytes // _LAST_RESORT_START_DIVISOR
        usual_bytes = limit_bytes // _START_DIVISOR
        if not pressure.is_near_limit:
            return usual_bytes
        written_bytes = self._codec.candidate_input_bytes - self._settled_input_bytes
        return min(usual_bytes, limit_bytes // _NEAR_LIMIT_START_DIVISOR + written_bytes)

    @property
    def is_running_or_due(self) -> bool:
        """Whether `step` has work to do, provided that there is a dictionary to compress with."""
        return (
            self.has_new_dictionary
            or self._steps is not None
            or self._codec.uncompressed_written_bytes > self.start_raw_bytes
        )

    def settle_compressed_writes(self) -> None:
        """Discount the writes that were compressed immediately. They explain no later raw value."""
        settled_bytes = self._codec.candidate_input_bytes - self._codec.uncompressed_written_bytes
        self._settled_input_bytes = max(self._settled_input_bytes, settled_bytes)

    def start_as_last_resort(self) -> None:
        """Start a round, unless one is running or there are almost no raw values."""
        min_bytes = self._pressure.maxmemory_bytes // _LAST_RESORT_START_DIVISOR
        if self._codec.uncompressed_written_bytes > min_bytes:
            self._steps = self._steps or self._run()

    def cancel(self) -> None:
        """Abandon the current round."""
        self._steps = None

    def start_over(self, *, has_dictionary: bool) -> None:
        """Abandon the current round. If there is a dictionary, apply it to all values."""
        self._steps = None
        self.has_new_dictionary = has_dictionary

    def step(self) -> None:
        """Continue the current round, or start one."""
        self._steps = self._steps or self._run()
        try:
            next(self._steps)
        except StopIteration:
            self._steps = None

    def _run(self) -> Iterator[None]:
        pressure = self._pressure
        self._codec.uncompressed_written_bytes = 0
        self._settled_input_bytes = self._codec.candidate_input_bytes
        self.count += 1
        freed_bytes = 0
        useful_bytes = pressure.maxmemory_bytes // _USEFUL_SAVINGS_DIVISOR
        for database in pressure.keyspace.existing_databases():
            position = 0
            while True:
                before_bytes = pressure.data_bytes
                position = database.compress_some(
                    position, _BYTES_PER_STEP, retries=self.has_new_dictionary
                )
                freed_bytes += before_bytes - pressure.data_bytes
                self.is_useful |= freed_bytes >= useful_bytes
                yield
                if not position:
                    break
        self.has_new_dictionary = False
        self.is_useful = freed_bytes >= useful_bytes
