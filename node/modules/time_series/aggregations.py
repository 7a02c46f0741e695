"""Aggregations, which compute one value from the samples in a time bucket.

The functions operate on a slice of parallel arrays of timestamps and values. The arrays may hold
one extra sample on either side, for time-weighted averages and empty buckets.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from itertools import pairwise
from math import isfinite, nan, sqrt
from typing import Final, NamedTuple

from ....extension import Error, budget

TIMESTAMP_MAX: Final = (1 << 63) - 1
#: Memory used per bucket until the reply is complete.
_REPLY_BYTES_PER_BUCKET: Final = 100


def _average(values: Sequence[float]) -> float:
    total = sum(values)
    count = len(values)
    if not isfinite(total) and all(map(isfinite, values)):
        return sum(value / count for value in values)
    return total / count


def _variance(values: Sequence[float]) -> float:
    average = _average(values)
    # Multiply, because `**` raises OverflowError for large numbers.
    return sum((value - average) * (value - average) for value in values) / len(values)


def _sample_variance(values: Sequence[float]) -> float:
    count = len(values)
    return _variance(values) * count / (count - 1) if count > 1 else 0.0


class SampleSlice(NamedTuple):
    """A slice of sample arrays, and the time span that it covers."""

    times: Sequence[int]
    values: Sequence[float]
    #: The bounds of the slice. `stop_index` is exclusive.
    start_index: int
    stop_index: int
    start_time: int
    end_time: int

    def _interpolate_at(self, time: int, index: int) -> float:
        """Interpolate linearly between the sample at `index` and the next one."""
        before, after = self.times[index : index + 2]
        low, high = self.values[index : index + 2]
        return low + (time - before) * (high - low) / (after - before)

    def points_with_interpolated_ends(self) -> list[tuple[int, float]]:
        """Return the samples, plus interpolated endpoints where there are samples beyond them."""
        first, last = self.start_index, self.stop_index
        points = [*zip(self.times[first:last], self.values[first:last], strict=True)]
        if first:
            points.insert(0, (self.start_time, self._interpolate_at(self.start_time, first - 1)))
        if last < len(self.times):
            points.append((self.end_time, self._interpolate_at(self.end_time, last - 1)))
        return points

    def empty_bucket_average(self) -> float:
        """Return an empty bucket's time-weighted average, or NaN unless it has two neighbors."""
        if not 0 < self.start_index < len(self.times):
            return nan
        index = self.start_index - 1
        return (
            self._interpolate_at(self.start_time, index)
            + self._interpolate_at(self.end_time, index)
        ) / 2


def area_under_curve(points: Sequence[tuple[int, float]]) -> float:
    """Return the area under a piecewise linear curve."""
    return sum(
        (after - before) * (low + high) / 2 for (before, low), (after, high) in pairwise(points)
    )


def _time_weighted_average(bucket: SampleSlice) -> float:
    points = bucket.points_with_interpolated_ends()
    width = points[-1][0] - points[0][0]
    return area_under_curve(points) / width if width else bucket.values[bucket.stop_index - 1]


class Aggregation(NamedTuple):
    """An aggregation function."""

    name: str
    #: The number that identifies it in snapshots.
    rdb_aggregation_id: int
    compute: Callable[[Sequence[float]], float]
    #: The value of an empty bucket.
    empty_value: float = nan
    #: Whether it includes NaN values, and whether it includes all other values.
    includes_nan: bool = False
    includes_non_nan: bool = True

    def bucket_value(self, bucket: SampleSlice) -> float:
        """Return the value of a non-empty bucket."""
        if self.name == "twa":
            return _time_weighted_average(bucket)
        return float(self.compute(bucket.values[bucket.start_index : bucket.stop_index]))

    def empty_bucket_value(self, bucket: SampleSlice) -> float:
        """Return the value of an empty bucket."""
        if self.name == "twa":
            return bucket.empty_bucket_average()
        if self.name == "last" and bucket.start_index:
            return bucket.values[bucket.start_index - 1]
        return self.empty_value

    def includes_value(self, value: float) -> bool:
        return self.includes_non_nan if value == value else self.includes_nan


_AGGREGATIONS: Final = (
    Aggregation("min", 1, min),
    Aggregation("max", 2, max),
    Aggregation("sum", 3, sum, 0.0),
    Aggregation("avg", 4, _average),
    Aggregation("count", 5, len, 0.0),
    Aggregation("first", 6, lambda values: values[0]),
    Aggregation("last", 7, lambda values: values[-1]),
    Aggregation("range", 8, lambda values: max(values) - min(values)),
    Aggregation("std.p", 9, lambda values: sqrt(_variance(values))),
    Aggregation("std.s", 10, lambda values: sqrt(_sample_variance(values))),
    Aggregation("var.p", 11, _variance),
    Aggregation("var.s", 12, _sample_variance),
    Aggregation("twa", 13, _average),
    Aggregation("countnan", 14, len, 0.0, includes_nan=True, includes_non_nan=False),
    Aggregation("countall", 15, len, 0.0, includes_nan=True),
)
AGGREGATIONS_BY_NAME: Final = {each.name.encode(): each for each in _AGGREGATIONS}
AGGREGATIONS_BY_ID: Final = {each.rdb_aggregation_id: each for each in _AGGREGATIONS}


def parse_aggregation(arg: bytes) -> Aggregation:
    """Look up an aggregation by name."""
    found = AGGREGATIONS_BY_NAME.get(arg.lower())
    if found is None:
        raise Error("TSDB: Unknown aggregation type")
    return found


class BucketGrid(NamedTuple):
    """Buckets of equal duration, one of which starts at `alignment`."""

    duration: int
    alignment: int = 0

    def bucket_start(self, time: int) -> int:
        """Return the start of the bucket that contains a timestamp. It may be negative."""
        return time - (time - self.alignment) % self.duration


class Samples(NamedTuple):
    """Ascending timestamps, each with a value or a row from `join_aggregation_columns`."""

    times: array[int]
    values: array[float]

    @property
    def values_per_timestamp(self) -> int:
        """The number of values per timestamp."""
        return len(self.values) // len(self.times) if self.times else 1

    def between(self, start: int, end: int) -> Samples:
        """Return the samples from `start` to `end` inclusive."""
        low, high = bisect_left(self.times, start), bisect_right(self.times, end)
        return Samples(self.times[low:high], self.values[low:high])

    def limit(self, count: int | None, *, is_reversed: bool) -> Samples:
        """Return the first `count` samples, or the last `count` if `is_reversed` is set."""
        if count is None or count >= len(self.times):
            return self
        if is_reversed:
            return Samples(self.times[-count:], self.values[-count * self.values_per_timestamp :])
        return Samples(self.times[:count], self.values[: count * self.values_per_timestamp])


def join_aggregation_columns(
    columns: Sequence[Samples], aggregations: Sequence[Aggregation]
) -> Samples:
    """Combine several aggregations into one row per bucket, filling in missing values."""
    tables = [dict(zip(*each, strict=True)) for each in columns]
    times = array("q", sorted({time for table in tables for time in table}))
    pairs = [*zip(tables, aggregations, strict=True)]
    values = (table.get(time, each.empty_value) for time in times for table, each in pairs)
    return Samples(times, array("d", values))


def aggregate_into_buckets(
    samples: Samples,
    start: int,
    end: int,
    aggregation: Aggregation,
    grid: BucketGrid,
    *,
    shift: int = 0,
    with_empty: bool = False,
) -> Samples:
    """Aggregate the samples from `start` to `end`. `samples` may extend beyond that range.

    `shift` is added to each bucket's start time. Empty buckets are omitted unless
    `with_empty` is set, and always before the first sample and after the last.
    """
    times, values = samples
    index = bisect_left(times, start)
    stop = bisect_right(times, end)
    found = Samples(array("q"), array("d"))
    has_before = with_empty and index > 0
    has_after = with_empty and stop < len(times)
    is_between_samples = has_before and has_after
    if start > end or (index == stop and not is_between_samples):
        return found
    bucket_start = grid.bucket_start(start if has_before else times[index])
    last = grid.bucket_start(end if has_after else times[stop - 1])
    if with_empty:
        count = (last - bucket_start) // grid.duration + 1
        budget().spend(2 * count, _REPLY_BYTES_PER_BUCKET * count)
    while bucket_start <= last:
        after = bucket_start + grid.duration
        next_index = bisect_left(times, after, index, stop)
        bucket = SampleSlice(
            times, values, index, next_index, max(bucket_start, start), min(after, end)
        )
        is_empty = index == next_index
        found.times.append(min(max(bucket_start, 0) + shift, TIMESTAMP_MAX))
        found.values.append(
            aggregation.empty_bucket_value(bucket) if is_empty else aggregation.bucket_value(bucket)
        )
        index = next_index
        if with_empty:
            bucket_start = after
        elif index < stop:
            bucket_start = grid.bucket_start(times[index])
        else:
            break
    return found


def aggregate_across_series(group: Sequence[Samples], aggregation: Aggregation) -> Samples:
    """Aggregate across series, at each timestamp where any of them has a sample."""
    values_by_time: dict[int, list[float]] = {}
    for times, values in group:
        for time, value in zip(times, values, strict=True):
            values_by_time.setdefault(time, []).append(value)
    found = Samples(array("q", sorted(values_by_time)), array("d"))
    for time in found.times:
        included = [*filter(aggregation.includes_value, values_by_time[time])]
        is_count = aggregation.compute is len
        found.values.append(float(aggregation.compute(included)) if included or is_count else nan)
    return found
