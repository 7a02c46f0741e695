"""Eviction: the LRU and LFU statistics of keys, and the choice of the next key to evict."""

from typing import Any, Final

from ....slots.hashing import SLOT_COUNT, key_slot
from ..state import (
    BY_ACCESS,
    BY_EXPIRY,
    FREQUENCY,
    IDLE_TIME_ONLY,
    LFU_MAX,
    LFU_START,
    ClockBase,
    MemoryBudget,
)

_STAMP_MASK: Final = (1 << 24) - 1
#: `victim` chooses several keys at once from a sample.
_CHOSEN_AT_ONCE: Final = 16


class AccessStats:
    """When or how often each key was accessed; `Store` adds everything else."""

    def __init__(self, clock: ClockBase, budget: MemoryBudget, seed: int) -> None:
        self.clock = clock
        self.budget = budget
        #: What is recorded for each key; see `set_access_metric`.
        self.access_metric = IDLE_TIME_ONLY
        self.lfu_factor = 10
        self.lfu_decay_minutes = 1
        #: Set while a client with CLIENT NO-TOUCH runs a command.
        self.is_no_touch = False
        self._values: list[dict[bytes, Any]] = [{} for _ in range(SLOT_COUNT)]
        self._ends: list[dict[bytes, int]] = [{} for _ in range(SLOT_COUNT)]
        self._stamps: dict[bytes, int] = {}
        self._random = (seed & (1 << 64) - 1) | 1
        #: Candidates for eviction: (rank, key, stamp), the best one last.
        self._candidates: list[tuple[int, bytes, int]] = []
        self._round_slot = 0
        self._round: list[bytes] = []

    # --- access statistics -----------------------------------------------------------------------

    def set_access_metric(self, kind: int) -> None:
        """Choose what is recorded. Switching to or from LFU resets the statistics of all keys."""
        self._candidates.clear()
        keeps_times = FREQUENCY not in (self.access_metric, kind)
        self.access_metric = kind
        if keeps_times:
            return
        first = self._first_stamp()
        for values in self._values:
            self._stamps.update(dict.fromkeys(values, first))

    def _first_stamp(self) -> int:
        """Seconds for LRU; minutes and a counter for LFU."""
        if self.access_metric == FREQUENCY:
            return (self.clock.now_ms // 60_000 << 8 | LFU_START) & _STAMP_MASK
        return self.clock.now_ms // 1000 & _STAMP_MASK

    def _touch(self, key: bytes) -> None:
        if self.is_no_touch:
            return
        stamp = self._first_stamp()
        if self.access_metric == FREQUENCY:
            counter = self.frequency(key)
            chance = max(0, counter - LFU_START) * self.lfu_factor + 1
            if counter < LFU_MAX and not self._draw(chance):
                counter += 1
            stamp = stamp & ~LFU_MAX | counter
        self._stamps[key] = stamp

    def idle_s(self, key: bytes) -> int:
        """Seconds since the last access; 0 if `access_metric` is `FREQUENCY`."""
        if self.access_metric == FREQUENCY:
            return 0
        now = self._first_stamp()
        return (now - self._stamps.get(key, now)) & _STAMP_MASK

    def frequency(self, key: bytes) -> int:
        """The decayed access counter of a key; 0 unless `access_metric` is `FREQUENCY`."""
        if self.access_metric != FREQUENCY:
            return 0
        stamp = self._stamps.get(key, self._first_stamp())
        minutes = ((self.clock.now_ms // 60_000) - (stamp >> 8)) & 0xFFFF
        decay = minutes // self.lfu_decay_minutes if self.lfu_decay_minutes else 0
        return max(0, (stamp & LFU_MAX) - decay)

    def set_access_stats(self, key: bytes, idle_s: int | None, frequency: int | None) -> None:
        """Set the idle time or the frequency of a key (RESTORE), whichever is recorded."""
        if key not in self._values[key_slot(key)]:
            return
        stamp = self._first_stamp()
        if self.access_metric != FREQUENCY and idle_s is not None:
            self._stamps[key] = (stamp - idle_s) & _STAMP_MASK
        elif self.access_metric == FREQUENCY and frequency is not None:
            self._stamps[key] = stamp & ~LFU_MAX | min(frequency, LFU_MAX)

    # --- eviction --------------------------------------------------------------------------------

    def _draw(self, below: int) -> int:
        """A random number, quick and predictable."""
        word = self._random
        word ^= word << 13 & 0xFFFFFFFFFFFFFFFF
        word ^= word >> 7
        word ^= word << 17 & 0xFFFFFFFFFFFFFFFF
        self._random = word
        return (word >> 32) * below >> 32

    def victim(self, order: int, only_volatile: bool, samples: int) -> tuple[int, bytes] | None:
        """The rank and the name of the key to evict next; None if there is none.

        Chooses the best of `samples` random keys, and remembers other good candidates.
        """
        while True:
            while self._candidates:
                old_rank, key, stamp = self._candidates.pop()
                rank = self._rank(order, only_volatile, key)
                is_as_before = (
                    rank == old_rank if order == BY_EXPIRY else stamp == self._stamps.get(key, 0)
                )
                if rank is not None and is_as_before:
                    return rank, key
            ranked = [
                (rank, key, self._stamps.get(key, 0))
                for key in self._next_keys(only_volatile, samples * _CHOSEN_AT_ONCE)
                if (rank := self._rank(order, only_volatile, key)) is not None
            ]
            if not ranked:
                return None
            ranked.sort()
            self._candidates = ranked[-max(1, len(ranked) // samples) :]

    def _rank(self, order: int, only_volatile: bool, key: bytes) -> int | None:
        slot = key_slot(key)
        end_ms = self._ends[slot].get(key)
        if key not in self._values[slot] or (only_volatile and end_ms is None):
            return None
        if order == BY_EXPIRY:
            return -(end_ms or 0)
        if order == BY_ACCESS:
            return (
                LFU_MAX - self.frequency(key)
                if self.access_metric == FREQUENCY
                else self.idle_s(key)
            )
        return 0

    def _next_keys(self, only_volatile: bool, count: int) -> list[bytes]:
        """Some keys, in a round through all slots."""
        keys: list[bytes] = []
        for _ in range(SLOT_COUNT + 1):
            if not self._round:
                self._round_slot = (self._round_slot + 1) % SLOT_COUNT
                source = self._ends if only_volatile else self._values
                keys_of_slot = list(source[self._round_slot])
                # They are ordered by age, and each sample must contain all ages.
                step = -(-len(keys_of_slot) // count)
                self._round = [key for first in range(step) for key in keys_of_slot[first::step]]
            missing = count - len(keys)
            keys += self._round[-missing:]
            del self._round[-missing:]
            if len(keys) == count:
                break
        return keys
