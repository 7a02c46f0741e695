"""The adaptive eviction policy. Like `loop/frames.py`, this module is shared by both cores.

The node measures how often keys with a given use count and age are requested again, and evicts the
key with the fewest expected hits per byte and unit of time.

* The clock counts bytes, not seconds. Replacing the entire cache takes 1,024 ticks.
* A key's *identity* is a 63-bit hash of its name and its database.
* A key's *stamp* has 24 bits: the tick of its last use, followed by its use count.
* A *ghost* is a 32-bit record of a removed key: a *fingerprint* of 12 bits, plus its stamp without
  the lowest four bits of the tick. Without ghosts, there would be no statistics for old keys. They
  are stored in a hash table with buckets of eight, in which 0 marks a free position.
* Statistics are kept in *cells*, with a row for each use count and a column for each age group.
* The keys sampled for eviction also serve as a *census*, which estimates how many keys with each
  count and age have been waiting for a request. Dividing the hits by this *exposure* gives the
  request rate.
"""

from typing import Final

from .numbers import NumberArray

__all__ = ["AdaptivePolicy"]

_USE_COUNT_BITS: Final = 4
_USE_COUNT_LEVELS: Final = 1 << _USE_COUNT_BITS
_USE_COUNT_MASK: Final = _USE_COUNT_LEVELS - 1
#: Ages fall into two groups for each power of two: 0, 1, 2, 3, 4-5, 6-7, 8-11, 12-15, 16-23 ...
_AGE_GROUP_COUNT: Final = 38
#: Keys younger than this are evicted last, and requests this close together count as one.
_YOUNG_AGE_TICKS: Final = 16
_FIRST_RANKED_AGE_GROUP: Final = 8
#: The clock wraps around at twice this age.
_OLD_AGE_TICKS: Final = 1 << 19
_TICK_MASK: Final = (1 << 20) - 1
#: Ages below this limit are mapped to their group by a direct table lookup.
_AGE_TABLE_SIZE: Final = 2048
#: Hits are only counted while the census is running, for this many ticks after an eviction.
_HIT_COUNTING_WINDOW_TICKS: Final = 64
_EVICTIONS_PER_RANK_UPDATE: Final = 256
#: The weight of the prior estimate, as a number of hits.
_PRIOR_WEIGHT_IN_HITS: Final = 8
_GHOSTS_PER_BUCKET: Final = 8
_GHOST_BUCKET_BYTES: Final = 4 * _GHOSTS_PER_BUCKET
_GHOST_FINGERPRINT_SHIFT: Final = 20
_MAX_RANK: Final = 1 << 62


def _lowest_age_of_group(group: int) -> float:
    return group if group < 4 else (2 + group % 2) << (group // 2 - 1)


class AdaptivePolicy:
    """A node's eviction clock, hit statistics and ghost table."""

    #: The node keeps these two attributes up to date. Key sizes are capped at `key_size_cap_bytes`
    #: bytes so that a large key stays cached if it is read occasionally.
    ticks_per_byte: float
    key_size_cap_bytes: float
    clock_ticks: float
    #: The current tick, shifted to its position in a stamp.
    current_tick_stamp: int
    #: Incremented whenever the ranks are recomputed.
    rank_version: int
    has_evicted: bool
    ghost_table_bytes: int
    _last_eviction_tick: float
    _last_rank_update_tick: float
    _evictions_since_ranking: int
    #: Indexed by use count and age group. `_expected_hit_rates` is the expected number of hits per
    #: tick.
    _hits_by_cell: NumberArray
    _exposure_by_cell: NumberArray
    _expected_hit_rates: NumberArray
    _group_by_age: NumberArray
    _ghosts: NumberArray
    _ghost_bucket_count: int

    def __init__(self) -> None:
        age: int
        group: int = 0
        self.ticks_per_byte = 0.0
        self.clock_ticks = 0.0
        self._last_rank_update_tick = 0.0
        self.key_size_cap_bytes = _MAX_RANK
        self._last_eviction_tick = -_HIT_COUNTING_WINDOW_TICKS
        self.has_evicted = False
        self.current_tick_stamp = 0
        self.rank_version = 0
        self.ghost_table_bytes = 0
        self._ghost_bucket_count = 0
        self._evictions_since_ranking = 0
        self._hits_by_cell = NumberArray(8 * _USE_COUNT_LEVELS * _AGE_GROUP_COUNT)
        self._exposure_by_cell = NumberArray(8 * _USE_COUNT_LEVELS * _AGE_GROUP_COUNT)
        self._expected_hit_rates = NumberArray(8 * _USE_COUNT_LEVELS * _AGE_GROUP_COUNT)
        self._group_by_age = NumberArray(4 * _AGE_TABLE_SIZE)
        self._ghosts = NumberArray(0)
        for age in range(_AGE_TABLE_SIZE):
            if age >= _lowest_age_of_group(group + 1):
                group += 1
            self._group_by_age.uint32s[age] = group
        self._recompute_ranks()

    # --- stamps ----------------------------------------------------------------------------------

    def _age_of(self, stamp: int) -> int:
        tick: int = self.current_tick_stamp >> _USE_COUNT_BITS
        return (tick - (stamp >> _USE_COUNT_BITS)) & _TICK_MASK

    def _stats_cell_index(self, stamp: int, age: int) -> int:
        """Return the table index for a stamp's use count and the given age."""
        row: int = (stamp & _USE_COUNT_MASK) * _AGE_GROUP_COUNT
        if age < _AGE_TABLE_SIZE:
            return row + self._group_by_age.uint32s[age]
        if age < _OLD_AGE_TICKS:
            # Dividing the age by 2**8 lowers its group by 16.
            return row + self._group_by_age.uint32s[age >> 8] + 16
        return row + _AGE_GROUP_COUNT - 1

    def _advance_clock_by_bytes(self, size_bytes: int) -> None:
        whole: int
        self.clock_ticks += size_bytes * self.ticks_per_byte
        whole = int(self.clock_ticks)
        self.current_tick_stamp = (whole & _TICK_MASK) << _USE_COUNT_BITS

    def use_count_of(self, stamp: int) -> int:
        """Return the use count for OBJECT FREQ.

        A key in constant use stays young and its count never increases, so report at least 1.
        """
        count: int = stamp & _USE_COUNT_MASK
        return 1 if count == 0 and self._age_of(stamp) < _YOUNG_AGE_TICKS else count

    def stamp_after_use(self, stamp: int, can_be_evicted: bool) -> int:
        """Record a request for a key and return its new stamp."""
        age: int = self._age_of(stamp)
        count: int = stamp & _USE_COUNT_MASK
        if age < _YOUNG_AGE_TICKS:
            return self.current_tick_stamp | count
        if (
            can_be_evicted
            and self.clock_ticks - self._last_eviction_tick < _HIT_COUNTING_WINDOW_TICKS
        ):
            self._hits_by_cell.floats[self._stats_cell_index(stamp, age)] += 1
        return self.current_tick_stamp | min(count + 1, _USE_COUNT_LEVELS - 1)

    def stamp_for_new_key(self, identity: int, size_bytes: int) -> int:
        """Return the stamp for a new key, which inherits the use count of its ghost."""
        index: int = self._find_ghost(identity)
        count: int = 0
        if index >= 0:
            count = self._ghosts.uint32s[index] & _USE_COUNT_MASK
            self._ghosts.uint32s[index] = 0
        self._advance_clock_by_bytes(size_bytes)
        return self.current_tick_stamp | count

    def stamp_for_loaded_key(self, count: int) -> int:
        """Return the stamp for a key of unknown age, loaded from a file or another node."""
        tick: int = ((self.current_tick_stamp >> _USE_COUNT_BITS) - _YOUNG_AGE_TICKS) & _TICK_MASK
        return tick << _USE_COUNT_BITS | max(0, min(count, _USE_COUNT_LEVELS - 1))

    # --- ghosts ----------------------------------------------------------------------------------

    def resize_ghost_table(self, size_bytes: int) -> None:
        """Replace the ghost table with an empty one if its size is off by more than 2x."""
        count: int = size_bytes // _GHOST_BUCKET_BYTES
        if count > 2 * self._ghost_bucket_count or 2 * count < self._ghost_bucket_count:
            self._ghosts = NumberArray(count * _GHOST_BUCKET_BYTES)
            self._ghost_bucket_count = count
            self.ghost_table_bytes = count * _GHOST_BUCKET_BYTES

    def _ghost_bucket_of(self, identity: int) -> int:
        """Return the index of the first ghost in a key's bucket."""
        return ((identity >> 32) * self._ghost_bucket_count >> 31) * _GHOSTS_PER_BUCKET

    def _find_ghost(self, identity: int) -> int:
        """Return the index of a key's ghost, or -1 if it has none."""
        start: int = self._ghost_bucket_of(identity)
        fingerprint: int = _ghost_fingerprint_of(identity)
        index: int
        if not self._ghost_bucket_count:
            return -1
        for index in range(start, start + _GHOSTS_PER_BUCKET):
            if self._ghosts.uint32s[index] >> _GHOST_FINGERPRINT_SHIFT == fingerprint:
                return index
        return -1

    def on_miss(self, identity: int) -> None:
        """Record a cache miss as a use of the key's ghost, if it has one."""
        index: int = self._find_ghost(identity)
        ghost: int
        stamp: int
        if index >= 0:
            ghost = self._ghosts.uint32s[index]
            stamp = self.stamp_after_use(_stamp_of_ghost(ghost), can_be_evicted=True)
            self._ghosts.uint32s[index] = _pack_ghost(ghost >> _GHOST_FINGERPRINT_SHIFT, stamp)

    def on_removal(self, identity: int, stamp: int, evicted_bytes: int) -> None:
        """Create a ghost for a removed key. `evicted_bytes` is 0 unless it was evicted."""
        census_weight: float = 0
        index: int
        if evicted_bytes:
            # The key's bucket is a random sample of the ghosts, so it stands for all buckets.
            census_weight = self.ticks_since(self._last_eviction_tick) * self._ghost_bucket_count
        if self._ghost_bucket_count:
            index = self._least_valuable_ghost(self._ghost_bucket_of(identity), census_weight)
            self._ghosts.uint32s[index] = _pack_ghost(_ghost_fingerprint_of(identity), stamp)
        if evicted_bytes:
            self._record_eviction(evicted_bytes)

    def _least_valuable_ghost(self, start: int, census_weight: float) -> int:
        """Count a bucket in the census, and return its index with the fewest expected hits."""
        worst_index: int = start
        lowest_hit_rate: float = _MAX_RANK
        index: int
        stamp: int
        age: int
        hit_rate: float
        for index in range(start, start + _GHOSTS_PER_BUCKET):
            stamp = _stamp_of_ghost(self._ghosts.uint32s[index])
            age = self._age_of(stamp)
            if not self._ghosts.uint32s[index] or age >= _OLD_AGE_TICKS:
                hit_rate = 0
            elif age < _YOUNG_AGE_TICKS:
                hit_rate = 1
            else:
                hit_rate = self._record_sampled_key(stamp, age, census_weight)
            if hit_rate < lowest_hit_rate:
                lowest_hit_rate = hit_rate
                worst_index = index
        return worst_index

    def _record_eviction(self, size_bytes: int) -> None:
        """Advance the clock, and recompute the ranks if enough has happened since the last time."""
        self._last_eviction_tick = self.clock_ticks
        self._evictions_since_ranking += 1
        self.has_evicted = True
        self._advance_clock_by_bytes(size_bytes)
        is_due = self.clock_ticks - self._last_rank_update_tick >= _HIT_COUNTING_WINDOW_TICKS
        if is_due and self._evictions_since_ranking >= _EVICTIONS_PER_RANK_UPDATE:
            self._recompute_ranks()

    # --- ranking ----------------------------------------------------------------------------------

    def ticks_since(self, census_at: float) -> float:
        """Return the number of ticks that a census covers, given the time of the previous one."""
        return max(0.0, min(self.clock_ticks - census_at, _HIT_COUNTING_WINDOW_TICKS))

    def _record_sampled_key(self, stamp: int, age: int, weight: float) -> float:
        """Count a key in the census and return its expected hits per tick."""
        cell: int = self._stats_cell_index(stamp, age)
        self._exposure_by_cell.floats[cell] += weight
        return self._expected_hit_rates.floats[cell]

    def eviction_rank(self, stamp: int, size_bytes: int, weight: float) -> int:
        """Return a key's eviction rank (at least 1). Higher ranks are evicted first.

        The key is also counted in the census with `weight`, a number of keys multiplied by ticks.
        """
        age: int = self._age_of(stamp)
        cost: float
        rank: int
        if age < _YOUNG_AGE_TICKS:
            return 1 + age
        if age >= _OLD_AGE_TICKS:
            return _MAX_RANK
        cost = (
            256
            * min(self.key_size_cap_bytes, size_bytes)
            / self._record_sampled_key(stamp, age, weight)
        )
        rank = int(min(cost, _MAX_RANK // 2))
        return 1 + _YOUNG_AGE_TICKS + rank

    # --- learning --------------------------------------------------------------------------------

    def _recompute_ranks(self) -> None:
        """Recompute the expected hit rates of all cells, and let the statistics decay."""
        average_rates: NumberArray = NumberArray(8 * _AGE_GROUP_COUNT)
        group: int
        cell: int
        hits: float
        exposure: float
        for group in range(_FIRST_RANKED_AGE_GROUP, _AGE_GROUP_COUNT):
            hits = 0
            exposure = 0
            for cell in range(group, _USE_COUNT_LEVELS * _AGE_GROUP_COUNT, _AGE_GROUP_COUNT):
                hits += self._hits_by_cell.floats[cell]
                exposure += self._exposure_by_cell.floats[cell]
            # Without data, assume that the request rate falls with age, as LRU does.
            guess = 0.1 / (
                (_lowest_age_of_group(group) + _lowest_age_of_group(group + 1)) / 2
                + _YOUNG_AGE_TICKS
            )
            average_rates.floats[group] = _estimate_hit_rate(hits, exposure, guess)
        for cell in range(0, _USE_COUNT_LEVELS * _AGE_GROUP_COUNT, _AGE_GROUP_COUNT):
            self._compute_hit_rates(cell, average_rates)
        for cell in range(_USE_COUNT_LEVELS * _AGE_GROUP_COUNT):
            self._hits_by_cell.floats[cell] *= 0.99
            self._exposure_by_cell.floats[cell] *= 0.99
        self._last_rank_update_tick = self.clock_ticks
        self._evictions_since_ranking = 0
        self.rank_version += 1

    def _compute_hit_rates(self, row: int, average_rates: NumberArray) -> None:
        """Compute the expected hit rate for each age group of one use count.

        This is the best average rate achievable by keeping a key until any later age.
        """
        rates: NumberArray = self._request_rates(row, average_rates)
        # The time that an average key spends in each age group without having been requested.
        waiting_ticks: NumberArray = NumberArray(8 * _AGE_GROUP_COUNT)
        unrequested_fraction: float = 1
        group: int
        last_group: int
        hits: float
        ticks: float
        best_rate: float
        for group in range(_FIRST_RANKED_AGE_GROUP, _AGE_GROUP_COUNT):
            width = _lowest_age_of_group(group + 1) - _lowest_age_of_group(group)
            unrequested_fraction /= 1 + rates.floats[group] * width
            waiting_ticks.floats[group] = unrequested_fraction * width
        for group in range(_FIRST_RANKED_AGE_GROUP, _AGE_GROUP_COUNT):
            hits = 0
            ticks = 0
            best_rate = 0
            for last_group in range(group, _AGE_GROUP_COUNT):
                hits += waiting_ticks.floats[last_group] * rates.floats[last_group]
                ticks += waiting_ticks.floats[last_group]
                best_rate = max(best_rate, hits / ticks)
            self._expected_hit_rates.floats[row + group] = best_rate

    def _request_rates(self, row: int, average_rates: NumberArray) -> NumberArray:
        """Estimate how often a key of one use count is requested in each age group.

        The prior is the average of all use counts, scaled by how popular this one has been.
        """
        rates: NumberArray = NumberArray(8 * _AGE_GROUP_COUNT)
        actual_hits: float = _PRIOR_WEIGHT_IN_HITS
        average_hits: float = _PRIOR_WEIGHT_IN_HITS
        group: int
        for group in range(_FIRST_RANKED_AGE_GROUP, _AGE_GROUP_COUNT):
            actual_hits += self._hits_by_cell.floats[row + group]
            average_hits += self._exposure_by_cell.floats[row + group] * average_rates.floats[group]
        for group in range(_FIRST_RANKED_AGE_GROUP, _AGE_GROUP_COUNT):
            rates.floats[group] = _estimate_hit_rate(
                self._hits_by_cell.floats[row + group],
                self._exposure_by_cell.floats[row + group],
                average_rates.floats[group] * actual_hits / average_hits,
            )
        return rates


def _estimate_hit_rate(hits: float, exposure: float, guess: float) -> float:
    """Estimate a request rate. The result stays close to `guess` while there are few hits."""
    return (hits + _PRIOR_WEIGHT_IN_HITS) / (exposure + _PRIOR_WEIGHT_IN_HITS / guess)


def _ghost_fingerprint_of(identity: int) -> int:
    """Return 12 bits that recognize a key within its bucket. The result is never 0."""
    return (identity & 0xFFFFFF) % 4095 + 1


def _pack_ghost(fingerprint: int, stamp: int) -> int:
    """Return a ghost: the fingerprint, the upper 16 bits of the tick, and the use count."""
    return fingerprint << _GHOST_FINGERPRINT_SHIFT | stamp >> 4 & 0xFFFF0 | stamp & _USE_COUNT_MASK


def _stamp_of_ghost(ghost: int) -> int:
    """Return a ghost's stamp, whose tick is rounded down to a multiple of 16."""
    return (ghost & 0xFFFF0) << 4 | ghost & _USE_COUNT_MASK
