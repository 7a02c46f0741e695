"""The t-digest quantile estimator, with the same snapshot format as Redis.

A t-digest consists of centroids, each holding the mean and count of some neighboring values.
Centroids near either end represent fewer values, so extreme quantiles are the most accurate. New
values are buffered at the end of the list until it is full or an estimate is requested.

As in Redis, reading an estimate merges the buffered values, so a replica's centroids can differ
slightly from its primary's. Centroids with equal means may be merged in a different order than in
Redis.
"""

from array import array
from collections.abc import Iterator, Sequence
from math import ceil, floor, inf, isfinite, log, nan, pi
from sys import getsizeof
from typing import Final

from ....extension import Error, SavedParts, Value

_DOUBLE_MAX: Final = 1.7976931348623157e308
_OBJECT_OVERHEAD_BYTES: Final = 260
#: Snapshots store weights as doubles, which would round larger numbers.
_WEIGHT_MAX: Final = 1 << 53
CENTROID_BYTES: Final = 16
_CAPACITY_MAX: Final = (1 << 31) - 1
#: RESTORE can set the counter of compressions to this value, and a larger one couldn't be loaded.
_COMPRESS_COUNT_MAX: Final = (1 << 63) - 1


def tdigest_error(text: str) -> Error:
    return Error(f"T-Digest: {text}")


def check_total_weight_fits(total: int) -> None:
    """Raise an error if a digest can't represent this many values."""
    if total > _WEIGHT_MAX:
        raise tdigest_error("overflow detected")


def _interpolate(one: float, other: float, weight: float, total: float) -> float:
    """Interpolate `weight / total` of the way from `one` to `other`."""
    found = one + (other - one) * weight / total
    fraction = weight / total
    return (
        found if isfinite(found) else _clamped_weighted_average(one, 1 - fraction, other, fraction)
    )


def _relative_position(value: float, start: float, end: float) -> float:
    """Return a value's relative position between `start` and `end`, avoiding overflow."""
    if isfinite(end - start):
        return (value - start) / (end - start)
    return (value / 2 - start / 2) / (end / 2 - start / 2)


def _clamped_weighted_average(
    one: float, weight: float, other: float, other_weight: float
) -> float:
    """Return the weighted average of two values, clamped to lie between them."""
    average = (one * weight + other * other_weight) / (weight + other_weight)
    return max(min(one, other), min(average, max(one, other)))


def _merge_centroids(
    values: Sequence[tuple[float, int]], total: int, scale: float
) -> tuple[list[float], list[int]]:
    """Merge sorted centroids and return their means and weights. A lower scale merges more."""
    means = [values[0][0]]
    weights = [values[0][1]]
    before = 0
    for mean, weight in values[1:]:
        proposed = weights[-1] + weight
        fraction = before / total
        after = (before + proposed) / total
        if proposed * scale <= min(fraction * (1 - fraction), after * (1 - after)):
            weights[-1] = proposed
            means[-1] = _interpolate(means[-1], mean, weight, proposed)
        else:
            before += weights[-1]
            means.append(mean)
            weights.append(weight)
    return means, weights


class TDigest(Value, name="TDIS-TYPE"):
    """A t-digest: sorted centroids, followed by unmerged values."""

    __slots__ = (
        "compress_count",
        "compression",
        "max_value",
        "means",
        "merged_centroid_count",
        "merged_weight",
        "min_value",
        "unmerged_weight",
        "weights",
    )

    def __init__(self, compression: float = 100) -> None:
        if 6 * compression + 10 > _CAPACITY_MAX:
            raise tdigest_error("allocation failed")
        self.compression = compression
        self.reset()

    @property
    def capacity(self) -> int:
        """The maximum number of centroids and unmerged values."""
        return 6 * int(self.compression) + 10

    @property
    def observation_count(self) -> int:
        """The total number of observations."""
        return self.merged_weight + self.unmerged_weight

    def reset(self) -> None:
        """Remove all values."""
        self.min_value = _DOUBLE_MAX
        self.max_value = -_DOUBLE_MAX
        self.means = array("d")
        self.weights = array("q")
        self.merged_centroid_count = 0
        self.merged_weight = 0
        self.unmerged_weight = 0
        self.compress_count = 0

    def add(self, value: float, weight: int = 1) -> None:
        """Add a value."""
        if len(self.means) >= self.capacity - 1:
            self.compress()
        self.min_value = min(self.min_value, value)
        self.max_value = max(self.max_value, value)
        self.means.append(value)
        self.weights.append(weight)
        self.unmerged_weight += weight

    def merge_from(self, other: TDigest) -> None:
        """Add the centroids of another digest."""
        self.compress()
        other.compress()
        for mean, weight in zip([*other.means], [*other.weights], strict=True):
            self.add(mean, weight)

    def compress(self) -> None:
        """Merge neighboring centroids while they represent a small fraction of all values."""
        if self.merged_centroid_count == len(self.means):
            return
        total = self.observation_count
        order = sorted(range(len(self.means)), key=self.means.__getitem__)
        values = [
            (self.means[centroid_index], self.weights[centroid_index]) for centroid_index in order
        ]
        scale = self.compression / (2 * pi * total * log(total)) if total > 1 else inf
        means, weights = _merge_centroids(values, total, scale)
        while len(means) >= self.capacity - 1:  # Only with a tiny compression and huge weights.
            scale /= 2
            means, weights = _merge_centroids(values, total, scale)
        self.means = array("d", means)
        self.weights = array("q", weights)
        self.merged_centroid_count = len(means)
        self.merged_weight = total
        self.unmerged_weight = 0
        self.compress_count = min(self.compress_count + 1, _COMPRESS_COUNT_MAX)

    # --- estimates -------------------------------------------------------------------------------

    def cdf(self, value: float) -> float:
        """Return the fraction of observations below a value, counting equal ones as half."""
        self.compress()
        if not self.means:
            return nan
        if value < self.min_value:
            return 0.0
        if value > self.max_value:
            return 1.0
        if len(self.means) == 1:
            return 0.5
        if value < self.means[0]:
            return self._cdf_in_tail(value, self.min_value, 0)
        if value > self.means[-1]:
            return 1 - self._cdf_in_tail(value, self.max_value, -1)
        return self._cdf_between_centroids(value)

    def _cdf_in_tail(self, value: float, end: float, centroid_index: int) -> float:
        """Like `cdf`, but measured from an extreme, up to its adjacent centroid."""
        if value == end:
            return 0.5 / self.merged_weight
        fraction = _relative_position(value, end, self.means[centroid_index])
        return (1 + fraction * (self.weights[centroid_index] / 2 - 1)) / self.merged_weight

    def _cdf_between_centroids(self, value: float) -> float:
        before = 0
        means = self.means
        weights = self.weights
        for centroid_index in range(len(means) - 1):
            if means[centroid_index] == value:
                equal = 0
                while centroid_index < len(means) and means[centroid_index] == value:
                    equal += weights[centroid_index]
                    centroid_index += 1
                return (before + equal / 2) / self.merged_weight
            if value < means[centroid_index + 1]:
                one, other = weights[centroid_index], weights[centroid_index + 1]
                # A centroid of weight 1 is an exact value.
                left = 0.5 if one == 1 else 0
                right = 0.5 if other == 1 else 0
                if left and right:
                    return (before + 1) / self.merged_weight
                middle = (one + other) / 2 - left - right
                base = before + one / 2 + left
                fraction = _relative_position(
                    value, means[centroid_index], means[centroid_index + 1]
                )
                return (base + middle * fraction) / self.merged_weight
            before += weights[centroid_index]
        return 1 - 0.5 / self.merged_weight

    def quantiles(self, fractions: Sequence[float]) -> Iterator[float]:
        """Yield the values at the given quantiles, which must be in ascending order."""
        self.compress()
        if len(self.means) < 2:
            yield from [self.means[0] if self.means else nan] * len(fractions)
            return
        centroid_index = 0
        before = self.weights[0] / 2
        for fraction in fractions:
            rank = fraction * self.merged_weight
            found = self._value_in_tail(rank)
            while found is None and centroid_index < len(self.means) - 1:
                middle = (self.weights[centroid_index] + self.weights[centroid_index + 1]) / 2
                if before + middle > rank:
                    found = self._interpolate_centroids(
                        centroid_index, rank - before, before + middle - rank
                    )
                else:
                    before += middle
                    centroid_index += 1
            if found is None:
                half = self.weights[-1] / 2
                left = rank - self.merged_weight - half
                found = _clamped_weighted_average(self.means[-1], left, self.max_value, half - left)
            yield found

    def _value_in_tail(self, rank: float) -> float | None:
        """Return the value at a rank within the first or last centroid, or else None."""
        first, last = self.weights[0], self.weights[-1]
        if first == 2 and rank < 1:
            return self.min_value
        if first > 2 and rank < first / 2:
            return self.min_value + (rank - 1) / (first / 2 - 1) * (self.means[0] - self.min_value)
        if rank > self.merged_weight - 1:
            return self.max_value
        rest = self.merged_weight - rank
        if last > 2 and rest <= last / 2:
            return self.max_value - (rest - 1) / (last / 2 - 1) * (self.max_value - self.means[-1])
        return None

    def _interpolate_centroids(self, centroid_index: int, behind: float, ahead: float) -> float:
        """Interpolate between two adjacent centroids, given the distance to each."""
        one, other = self.means[centroid_index], self.means[centroid_index + 1]
        if self.weights[centroid_index] == 1:
            if behind < 0.5:
                return one
            behind -= 0.5
        if self.weights[centroid_index + 1] == 1:
            if ahead <= 0.5:
                return other
            ahead -= 0.5
        return _clamped_weighted_average(one, ahead, other, behind)

    def value_at_rank(self, rank: int) -> float:
        """Return the estimated value at a rank."""
        fraction = rank / self.observation_count
        self.compress()
        if len(self.means) > 1 and fraction * self.merged_weight < 1:
            return self.min_value
        return next(self.quantiles([fraction]))

    def trimmed_mean(self, low: float, high: float) -> float:
        """Return the mean of the values between two quantiles."""
        self.compress()
        if len(self.means) < 2:
            return self.means[0] if self.means else nan
        first, last = floor(self.merged_weight * low), ceil(self.merged_weight * high)
        total = 0.0
        count = 0.0
        before = 0.0
        for mean, weight in zip(self.means, self.weights, strict=True):
            taken = weight - min(max(0, first - before), weight)
            taken = min(max(0, last - before), taken)
            before += weight
            total += mean * taken
            count += taken
            if before >= last:
                break
        return total / count if count else nan

    # --- snapshots -------------------------------------------------------------------------------

    def save(self) -> Iterator[float]:
        self.compress()
        yield from (float(self.compression), self.min_value, self.max_value)
        yield from (self.capacity, self.merged_centroid_count, 0, self.compress_count)
        yield from (float(self.merged_weight), 0.0)
        yield from self.means
        yield from map(float, self.weights)

    @classmethod
    def load(cls, parts: SavedParts, version: int) -> TDigest:
        compression = parts.double()
        min_value = parts.double()
        max_value = parts.double()
        if (
            version
            or not all(map(isfinite, (compression, min_value, max_value)))
            or compression <= 0
        ):
            raise ValueError("a digest with inconsistent parameters")
        self = cls(compression)
        capacity, merged, _, self.compress_count = [parts.integer() for _ in range(4)]
        weight = parts.double()
        _ = parts.double()
        if capacity != self.capacity or merged > capacity:
            raise ValueError("a digest with the wrong size")
        for _ in range(merged):
            self.means.append(parts.double())
        for _ in range(merged):
            self.weights.append(int(parts.double()))
        self.merged_centroid_count = merged
        self.merged_weight = int(weight)
        self.min_value = min_value
        self.max_value = max_value
        is_valid = all(map(isfinite, self.means)) and all(each > 0 for each in self.weights)
        if not is_valid or sum(self.weights) != self.merged_weight:
            raise ValueError("a digest with inconsistent centroids")
        return self

    def estimate_bytes(self, samples: int) -> int:
        return _OBJECT_OVERHEAD_BYTES + getsizeof(self.means) + getsizeof(self.weights)
