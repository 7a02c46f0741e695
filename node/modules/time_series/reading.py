"""Commands that read a single time series."""

from math import isnan
from typing import Any, Final

from ....extension import Error, Key, RawReply, Status, command, peek, resp_version
from .aggregations import Aggregation, Samples, aggregate_into_buckets, join_aggregation_columns
from .options import RangeQuery, parse_range_query
from .samples import CompactionRule
from .series import Series

MISSING_KEY_ERROR: Final = "TSDB: the key does not exist"
#: Larger numbers are formatted with an exponent.
_EXPONENT_FORMAT_THRESHOLD: Final = 1e15
RANGE_SYNTAX: Final = (
    "[LATEST] [FILTER_BY_TS timestamp:integer...] [FILTER_BY_VALUE min:double max:double] "
)
AGGREGATOR_SYNTAX: Final = (
    "aggregator:oneof(AVG|FIRST|LAST|MIN|MAX|SUM|RANGE|COUNT|STD.P|STD.S|VAR.P|VAR.S|TWA|"
    "COUNTNAN|COUNTALL)"
)
BUCKET_SYNTAX: Final = (
    f"[COUNT count] [ALIGN align] [AGGREGATION {AGGREGATOR_SYNTAX} bucketduration:integer] "
    "[BUCKETTIMESTAMP buckettimestamp] [EMPTY]"
)


def require_series(key: Key[Series]) -> Series:
    """Return a key's series. Raise an error if it doesn't exist."""
    if key.value is None:
        raise Error(MISSING_KEY_ERROR)
    return key.value


def series_at_other_key(name: bytes | None) -> Series | None:
    """Return the series stored at another key in the same slot, or None."""
    value = None if name is None else peek(name)
    return value if isinstance(value, Series) else None


# --- compaction rules -----------------------------------------------------------------------------


def active_compaction_rules(name: bytes, series: Series) -> list[CompactionRule]:
    """Return the rules whose destinations still have this series as their source."""
    return [
        rule
        for rule in series.compaction_rules
        if (target := series_at_other_key(rule.destination_key)) is not None
        and target.compaction_source_key == name
    ]


def compaction_source_of(name: bytes, series: Series) -> tuple[Series, CompactionRule] | None:
    """Return the source series and the rule that write to this series, if any."""
    source = series_at_other_key(series.compaction_source_key)
    for rule in () if source is None else source.compaction_rules:
        if rule.destination_key == name:
            assert source is not None
            return source, rule
    return None


def _open_bucket_sample(name: bytes, series: Series) -> tuple[int, float] | None:
    """Return the timestamp and current value of the source's open compaction bucket."""
    found = compaction_source_of(name, series)
    if found is None or not found[0].times:
        return None
    source, rule = found
    bucket_start = rule.bucket_grid.bucket_start(source.last_sample_time)
    value = source.compute_bucket_value(rule, bucket_start)
    return None if value is None else (max(bucket_start, 0), value)


# --- samples -------------------------------------------------------------------------------------


def query_samples(name: bytes, series: Series, query: RangeQuery) -> Samples:
    """Return the requested samples, ignoring COUNT."""
    if not query.aggregations:
        return _query_column(name, series, query, aggregation=None)
    if len(query.aggregations) == 1:
        return _query_column(name, series, query, query.aggregations[0])
    columns = [_query_column(name, series, query, each) for each in query.aggregations]
    return join_aggregation_columns(columns, query.aggregations)


def _query_column(
    name: bytes, series: Series, query: RangeQuery, aggregation: Aggregation | None
) -> Samples:
    """Return the results of one of the query's aggregations, or the samples themselves."""
    start = query.start
    end = query.end
    needs_neighbors = aggregation is not None and (
        query.includes_empty_buckets or aggregation.name == "twa"
    )
    samples = None
    if not query.is_filtered and (aggregation is None or aggregation.includes_non_nan):
        samples = series.range_with_neighbors(start, end, int(needs_neighbors))
    if samples is None:
        samples = series.filtered_range_with_neighbors(
            start, end, query.make_sample_filter(aggregation)
        )
        if not needs_neighbors:
            samples = samples.between(start, end)
    if query.includes_latest_bucket and end > series.last_sample_time:
        latest = _open_bucket_sample(name, series)
        if latest is not None and max(series.last_sample_time + 1, start) <= latest[0] <= end:
            samples.times.append(latest[0])
            samples.values.append(latest[1])
    if aggregation is None:
        return samples
    return aggregate_into_buckets(
        samples,
        start,
        end,
        aggregation,
        query.bucket_grid,
        shift=query.bucket_timestamp_offset,
        with_empty=query.includes_empty_buckets,
    )


def latest_sample(name: bytes, series: Series, *, is_latest: bool) -> Samples:
    """Return the latest sample, if there is one."""
    if is_latest:
        query = RangeQuery(b"-", b"+")
        query.start = max(series.last_sample_time, 0)
        query.includes_latest_bucket = True
        return query_samples(name, series, query).limit(1, is_reversed=True)
    return Samples(series.times[-1:], series.values[-1:])


def _format_sample_value(value: float) -> bytes:
    if value.is_integer() and abs(value) < _EXPONENT_FORMAT_THRESHOLD:
        return b"%d" % value
    return b"NaN" if isnan(value) and resp_version() == 2 else repr(value).encode()


def encode_samples(
    samples: Samples, count: int | None = None, *, is_reversed: bool = False
) -> RawReply:
    """Encode up to `count` samples as a reply. In RESP2, values are simple strings.

    There may be many samples, so they are encoded directly in one pass.
    """
    (times, values) = samples.limit(count, is_reversed=is_reversed)
    width = samples.values_per_timestamp
    field = b",%b\r\n" if resp_version() == 3 else b"+%b\r\n"
    template = b"*%d\r\n:%%d\r\n" % (1 + width) + field * width
    columns = [map(_format_sample_value, values[index::width]) for index in range(width)]
    lines = [template % each for each in zip(times, *columns, strict=True)]
    if is_reversed:
        lines.reverse()
    return RawReply(b"*%d\r\n%b" % (len(lines), b"".join(lines)))


def encode_single_sample(samples: Samples) -> RawReply | list[int]:
    """Encode a single sample as a reply, or return an empty list if there is none."""
    return RawReply(encode_samples(samples).partition(b"\r\n")[2]) if samples.times else []


@command(
    f"TS.RANGE key fromtimestamp:integer totimestamp:integer {RANGE_SYNTAX}{BUCKET_SYNTAX}",
    "readonly",
    complexity="O(N), N samples",
)
def ts_range(key: Key[Series], start: bytes, end: bytes, *options: bytes) -> RawReply:
    """Returns the samples in a time range, optionally aggregated into buckets."""
    query = parse_range_query(start, end, options)
    return encode_samples(query_samples(key.name, require_series(key), query), query.count)


@command(
    f"TS.REVRANGE key fromtimestamp:integer totimestamp:integer {RANGE_SYNTAX}{BUCKET_SYNTAX}",
    "readonly",
    complexity="O(N), N samples",
)
def ts_revrange(key: Key[Series], start: bytes, end: bytes, *options: bytes) -> RawReply:
    """Returns the samples in a time range, optionally aggregated, newest first."""
    query = parse_range_query(start, end, options)
    return encode_samples(
        query_samples(key.name, require_series(key), query), query.count, is_reversed=True
    )


@command("TS.GET key [LATEST]", "readonly fast", complexity="O(1)")
def ts_get(key: Key[Series], is_latest: bool = False) -> RawReply | list[int]:
    """Returns the newest sample."""
    return encode_single_sample(latest_sample(key.name, require_series(key), is_latest=is_latest))


# --- properties ----------------------------------------------------------------------------------


def label_reply(labels: dict[Any, Any]) -> Any:
    """Format labels as a map in RESP3, or as a list of pairs in RESP2."""
    return labels if resp_version() == 3 else [[*each] for each in labels.items()]


def _compaction_rules_reply(rules: list[CompactionRule]) -> Any:
    found = {
        rule.destination_key: [
            rule.bucket_grid.duration,
            Status(rule.aggregation.name.upper().encode()),
            rule.bucket_grid.alignment,
        ]
        for rule in rules
    }
    return found if resp_version() == 3 else [[name, *rule] for name, rule in found.items()]


@command("TS.INFO key [DEBUG]", "readonly", complexity="O(1)")
def ts_info(key: Key[Series], is_debug: bool = False) -> dict[Status, Any]:
    """Returns the properties of a time series."""
    if is_debug:
        raise Error("TSDB: DEBUG is not supported, because samples are not stored in chunks")
    series = require_series(key)
    settings = series.settings
    oldest = series.first_retained_index()
    count = len(series.times)
    source = compaction_source_of(key.name, series)
    fields = {
        "totalSamples": count - oldest,
        "memoryUsage": series.estimate_bytes(0),
        "firstTimestamp": series.times[oldest] if count else 0,
        "lastTimestamp": max(series.last_sample_time, 0),
        "retentionTime": settings.retention_ms,
        "chunkCount": max(-(-16 * count // settings.chunk_bytes), 1),
        "chunkSize": settings.chunk_bytes,
        "chunkType": Status(b"compressed" if settings.is_compressed else b"uncompressed"),
        "duplicatePolicy": Status(settings.duplicate_policy or b"block"),
        "labels": label_reply(settings.labels),
        "sourceKey": None if source is None else series.compaction_source_key,
        "rules": _compaction_rules_reply(active_compaction_rules(key.name, series)),
        "ignoreMaxTimeDiff": settings.ignore_max_time_diff_ms,
        "ignoreMaxValDiff": settings.ignore_max_value_diff,
    }
    return {Status(name.encode()): value for name, value in fields.items()}
