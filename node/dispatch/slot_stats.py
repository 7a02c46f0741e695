"""The cost of the requests for each slot, for CLUSTER SLOT-STATS."""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from ...slots.hashing import SLOT_COUNT, key_slot
from .registry import Command
from .request_stats import encoded_request_size

_COUNTERS_PER_SLOT: Final = 3
_COUNTER_BYTES: Final = 8


class SlotTotals(NamedTuple):
    """The totals of all slots, indexed by slot."""

    command_time_ns: Sequence[int]
    input_bytes: Sequence[int]
    output_bytes: Sequence[int]


class SlotStats:
    """Counters for all slots. The request loop updates them directly."""

    def __init__(self) -> None:
        #: The three fields of `SlotTotals` for each slot, as 64-bit integers.
        self.counters = bytearray(SLOT_COUNT * _COUNTERS_PER_SLOT * _COUNTER_BYTES)
        self._int_counters = memoryview(self.counters).cast("q")

    def reset(self) -> None:
        """Reset the counters, for CONFIG RESETSTAT."""
        self.counters[:] = bytes(len(self.counters))

    def reset_slots(self, slots: Iterable[int]) -> None:
        """Reset the counters of slots whose owner has changed."""
        counters = self._int_counters
        for slot in slots:
            first = slot * _COUNTERS_PER_SLOT
            counters[first] = 0
            counters[first + 1] = 0
            counters[first + 2] = 0

    def record_request(
        self, command: Command, args: Sequence[bytes], nanoseconds: int, output_bytes: int
    ) -> None:
        """Count a request, if it has keys."""
        keys = () if command.key_finder is None else command.key_finder(args)
        if keys:
            first = key_slot(keys[0]) * _COUNTERS_PER_SLOT
            self._int_counters[first] += nanoseconds
            self._int_counters[first + 1] += encoded_request_size(args)
            self._int_counters[first + 2] += output_bytes

    def totals(self) -> SlotTotals:
        """Return views of the counters."""
        return SlotTotals(
            *(self._int_counters[first::_COUNTERS_PER_SLOT] for first in range(_COUNTERS_PER_SLOT))
        )
