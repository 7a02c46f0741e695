"""Snapshot serialization in the format of RedisTimeSeries 1.12.

Redis compresses samples unless a series is UNCOMPRESSED. Both forms can be read. Samples are always
written uncompressed, which Redis accepts for any series.
"""

from array import array
from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice
from operator import lt
from typing import Final

from ....extension import SavedParts
from .aggregations import AGGREGATIONS_BY_ID, Aggregation, BucketGrid, SampleSlice, area_under_curve
from .samples import DUPLICATE_POLICIES, CompactionRule, SeriesData

ENCODING_VERSION: Final = 8
#: The first version that stores the alignment of rules.
_OLDEST_SUPPORTED_VERSION: Final = 6
_IGNORE_OPTION_SINCE_VERSION: Final = 8
_NEWEST_SUPPORTED_VERSION: Final = 9
_UNCOMPRESSED_FLAG: Final = 1
_COMPRESSED_FLAG: Final = 2
_SAMPLE_BYTES: Final = 16
_CHUNK_BYTES_MAX: Final = 1 << 20
_UINT64_MASK: Final = (1 << 64) - 1
#: Marks a rule that has no open bucket yet.
_NO_OPEN_BUCKET: Final = _UINT64_MASK


# --- writing -------------------------------------------------------------------------------------


def save(series: SeriesData) -> Iterator[int | float | bytes]:
    """Yield the serialized parts of a series."""
    settings = series.settings
    times = series.times
    values = series.values
    yield series.key_name
    yield settings.retention_ms
    yield settings.chunk_bytes
    yield _UNCOMPRESSED_FLAG | (_COMPRESSED_FLAG if settings.is_compressed else 0)
    yield times[-1] if times else 0
    yield values[-1] if times else 0.0
    yield len(times)
    yield DUPLICATE_POLICIES.index(settings.duplicate_policy)
    yield int(series.compaction_source_key is not None)
    if series.compaction_source_key is not None:
        yield series.compaction_source_key
    yield settings.ignore_max_time_diff_ms
    yield settings.ignore_max_value_diff
    yield len(settings.labels)
    for label in settings.labels.items():
        yield from label
    yield len(series.compaction_rules)
    for rule in series.compaction_rules:
        yield from _save_rule(series, rule)
    per_chunk = settings.chunk_bytes // _SAMPLE_BYTES or 1
    yield max(-(-len(times) // per_chunk), 1)
    if not times:
        yield from (0, 0, settings.chunk_bytes, bytes(settings.chunk_bytes))
    for first in range(0, len(times), per_chunk):
        chunk = array("q", bytes(_SAMPLE_BYTES * len(times[first : first + per_chunk])))
        chunk[::2] = times[first : first + per_chunk]
        chunk[1::2] = array("q", values[first : first + per_chunk].tobytes())
        yield from (times[first], len(chunk) // 2, 8 * len(chunk), chunk.tobytes())


def _save_rule(series: SeriesData, rule: CompactionRule) -> Iterator[int | float | bytes]:
    """Yield a rule and Redis' state for its open bucket, recomputed from the samples."""
    grid = rule.bucket_grid
    aggregation = rule.aggregation
    last = series.last_sample_time
    bucket_start = grid.bucket_start(last)
    yield from (rule.destination_key, grid.duration, grid.alignment, aggregation.rdb_aggregation_id)
    yield max(bucket_start, 0) if last >= 0 else _NO_OPEN_BUCKET
    samples = series.filtered_range_with_neighbors(
        bucket_start,
        last,
        lambda time, value: aggregation.includes_value(value),
        include_expired=True,
    )
    first = bisect_left(samples.times, bucket_start)
    end = bucket_start + grid.duration
    yield from _save_open_bucket_state(
        aggregation, SampleSlice(*samples, first, len(samples.times), max(bucket_start, 0), end)
    )


def _save_open_bucket_state(aggregation: Aggregation, bucket: SampleSlice) -> Iterator[int | float]:
    times = bucket.times[bucket.start_index :]
    values = bucket.values[bucket.start_index :]
    match aggregation.name:
        case "min" | "max" | "range":
            yield from (max(values), min(values)) if values else (-1.7e308, 1.7e308)
        case "avg":
            yield from (float(sum(values)), float(len(values)), 0)
        case "first":
            yield from (values[0], 0) if values else (0.0, 1)
        case "std.p" | "std.s" | "var.p" | "var.s":
            squares = float(sum(value * value for value in values))
            yield from (float(sum(values)), squares, len(values))
        case "twa":
            points = bucket.points_with_interpolated_ends() if values else []
            yield float(area_under_curve(points))
            yield from (times[-1], values[-1]) if values else (0, 0.0)
            yield from (bucket.start_time, bucket.end_time)
            yield from (points[0][0], times[-1]) if values else (0, 0)
            yield from (int(not bucket.start_index), len(values), 0)
        case _:
            yield float(aggregation.compute(values)) if values else aggregation.empty_value


# --- reading -------------------------------------------------------------------------------------


def load(series: SeriesData, parts: SavedParts, version: int) -> None:
    """Populate a new series. Corrupt input may raise any exception."""
    if not _OLDEST_SUPPORTED_VERSION <= version <= _NEWEST_SUPPORTED_VERSION:
        raise ValueError(f"version {version} of time series is not supported")
    settings = series.settings
    series.key_name = parts.string()
    settings.retention_ms = parts.integer()
    settings.chunk_bytes = parts.uint64()
    if settings.chunk_bytes % 8 or not 0 < settings.chunk_bytes <= _CHUNK_BYTES_MAX:
        raise ValueError("a series with an invalid chunk size")
    options = parts.uint64()
    settings.is_compressed = bool(options & _COMPRESSED_FLAG)
    # Skip the last timestamp, last value and sample count, which the samples imply.
    parts.uint64()
    parts.double()
    parts.uint64()
    settings.duplicate_policy = DUPLICATE_POLICIES[parts.integer()]
    series.compaction_source_key = parts.string() if parts.uint64() else None
    if version >= _IGNORE_OPTION_SINCE_VERSION:
        settings.ignore_max_time_diff_ms = parts.integer()
        settings.ignore_max_value_diff = parts.double()
    for _ in range(parts.integer()):
        name = parts.string()
        settings.labels[name] = parts.string()
    series.compaction_rules = tuple([_load_rule(parts, version) for _ in range(parts.integer())])
    for _ in range(parts.integer()):
        _load_chunk(series, parts, is_compressed=not options & _UNCOMPRESSED_FLAG)
    times = series.times
    if times and (times[0] < 0 or not all(map(lt, times, islice(times, 1, None), strict=False))):
        raise ValueError("a series with samples in the wrong order")


def _load_rule(parts: SavedParts, version: int) -> CompactionRule:
    target = parts.string()
    duration = parts.integer()
    alignment = parts.integer()
    if not duration:
        raise ValueError("a rule with an invalid bucket duration")
    aggregation = AGGREGATIONS_BY_ID[parts.uint64()]
    parts.uint64()
    if version >= _NEWEST_SUPPORTED_VERSION:
        parts.uint64()
    # Skip the aggregation state, which has a fixed number of parts.
    for _ in _save_open_bucket_state(aggregation, SampleSlice((), (), 0, 0, 0, 0)):
        next(parts)
    return CompactionRule(target, aggregation, BucketGrid(duration, alignment))


def _load_chunk(series: SeriesData, parts: SavedParts, *, is_compressed: bool) -> None:
    if is_compressed:
        _, count, _, value, time = [parts.uint64() for _ in range(5)]
        for _ in range(5):  # Only needed to append to the chunk.
            next(parts)
        data = parts.string()
        if count:
            _decompress_gorilla_chunk(series, time, value, count, data)
        return
    _, count, size = [parts.integer() for _ in range(3)]
    data = parts.string()
    if size != len(data) or count * _SAMPLE_BYTES > size:
        raise ValueError("a chunk with a wrong length")
    numbers = array("q", data[: count * _SAMPLE_BYTES])
    series.times.extend(numbers[::2])
    series.values.frombytes(numbers[1::2].tobytes())


class _BitReader:
    """A bit reader for a chunk, least significant bit first."""

    def __init__(self, data: bytes) -> None:
        self._words = array("Q", data)
        self._bit_position = 0

    def read_unsigned(self, count: int) -> int:
        """Read `count` bits as an unsigned integer. Raise IndexError at the end of the data."""
        word, shift = divmod(self._bit_position, 64)
        self._bit_position += count
        found = self._words[word] >> shift
        if shift + count > 64:
            found |= self._words[word + 1] << 64 - shift
        return found & (1 << count) - 1

    def read_signed(self, count: int) -> int:
        number = self.read_unsigned(count)
        return number - (1 << count) if number >> count - 1 else number


#: Bit widths of a timestamp's delta-of-delta. Each leading 1 bit selects the next width.
_DELTA_BIT_WIDTHS: Final = (5, 8, 11, 15, 32, 64)


def _decompress_gorilla_chunk(
    series: SeriesData, time: int, value: int, count: int, data: bytes
) -> None:
    """Decode a chunk compressed as in Gorilla, Facebook's time series database.

    Timestamps are stored as deltas of deltas, and values are XORed with the previous value.
    """
    bits = _BitReader(data)
    delta = 0
    width = 0
    trailing = 0
    values = array("Q", [value])
    series.times.append(time)
    for _ in range(count - 1):
        if bits.read_unsigned(1):
            kind = 0
            while kind < 5 and bits.read_unsigned(1):
                kind += 1
            delta += bits.read_signed(_DELTA_BIT_WIDTHS[kind])
        time = (time + delta) & _UINT64_MASK
        series.times.append(time)
        if bits.read_unsigned(1):
            if bits.read_unsigned(1):
                leading = bits.read_unsigned(5)
                width = bits.read_unsigned(6) + 1
                trailing = 64 - leading - width
            value ^= bits.read_unsigned(width) << trailing
        values.append(value)
    series.values.frombytes(values.tobytes())
