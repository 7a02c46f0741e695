"""Commands that modify time series.

A series can have compaction rules, which write a value for each completed bucket to another series
in the same slot. Replicas replay these commands, so compaction depends only on the samples, and `*`
timestamps are replaced by the primary's time.
"""

from math import isnan
from typing import Final

from ....extension import (
    OK,
    Error,
    Key,
    Status,
    command,
    now_ms,
    parse_float,
    parse_integer,
    propagate,
    unchanged,
    wrong_arity,
)
from .aggregations import TIMESTAMP_MAX, BucketGrid, parse_aggregation
from .options import (
    apply_series_options,
    parse_range_query,
    parse_sample_value,
    parse_series_options,
    parse_timestamp,
)
from .reading import (
    AGGREGATOR_SYNTAX,
    active_compaction_rules,
    compaction_source_of,
    require_series,
    series_at_other_key,
)
from .samples import CompactionRule, SeriesSettings
from .series import DUPLICATE_POLICY_LAST, Series

_SETTINGS_SYNTAX: Final = (
    "[RETENTION retentionperiod:integer] [ENCODING encoding:oneof(UNCOMPRESSED|COMPRESSED)] "
    "[CHUNK_SIZE size:integer] [DUPLICATE_POLICY policy:oneof(BLOCK|FIRST|LAST|MIN|MAX|SUM)] "
)
_IGNORE_AND_LABELS_SYNTAX: Final = (
    "[IGNORE ignoremaxtimediff:integer ignoremaxvaldiff:double] [LABELS (label value)...]"
)
_AUTO_TIMESTAMP: Final = b"*"


# --- series --------------------------------------------------------------------------------------


@command(
    f"TS.CREATE key {_SETTINGS_SYNTAX}{_IGNORE_AND_LABELS_SYNTAX}",
    "write denyoom",
    complexity="O(1)",
)
def ts_create(key: Key[Series], *options: bytes) -> Status:
    """Creates a time series."""
    settings = apply_series_options(parse_series_options(options), SeriesSettings())
    if key.exists:
        raise Error("TSDB: key already exists")
    key.value = Series(settings, key.name)
    return OK


@command(
    f"TS.ALTER key {_SETTINGS_SYNTAX}{_IGNORE_AND_LABELS_SYNTAX}",
    "write denyoom",
    complexity="O(1)",
)
def ts_alter(key: Key[Series], *options: bytes) -> Status:
    """Changes the settings of a time series."""
    parsed_options = parse_series_options(options)
    apply_series_options(parsed_options, require_series(key).settings)
    return OK


# --- samples -------------------------------------------------------------------------------------


def _rule_destination(key: Key[Series], rule: CompactionRule) -> Series | None:
    """Return a rule's destination series, or None if its source has changed."""
    target = series_at_other_key(rule.destination_key)
    if target is None or target.compaction_source_key != key.name:
        return None
    return key.sibling(rule.destination_key, is_write=True).value


def _write_compacted_bucket(
    key: Key[Series], series: Series, rule: CompactionRule, bucket_start: int
) -> None:
    """Write a completed bucket's value to a rule's destination."""
    value = series.compute_bucket_value(rule, bucket_start)
    target = _rule_destination(key, rule)
    if value is not None and target is not None:
        target.overwrite_sample(max(bucket_start, 0), value)
        target.trim_to_retention()


def _add_and_compact(
    key: Key[Series], series: Series, time: int, value: float, policy: bytes = b""
) -> bool:
    """Add a sample and apply the compaction rules. Return False if it is ignored."""
    before = series.last_sample_time
    if not series.add_sample(time, value, policy):
        return False
    for rule in series.compaction_rules:
        bucket_start = rule.bucket_grid.bucket_start(time)
        last_bucket_start = rule.bucket_grid.bucket_start(before)
        if before >= 0 and bucket_start != last_bucket_start:
            # Either the previous bucket is now complete, or an older one has changed.
            _write_compacted_bucket(key, series, rule, min(bucket_start, last_bucket_start))
    series.trim_to_retention()
    return True


def _resolve_timestamp(arg: bytes) -> int:
    if arg == _AUTO_TIMESTAMP:
        return now_ms()
    time = parse_timestamp(arg)
    if time is None:
        negative = ", must be a nonnegative integer" if parse_integer(arg) is not None else ""
        raise Error(f"TSDB: invalid timestamp{negative}")
    return time


@command(
    "TS.ADD key timestamp:integer value:double "
    f"{_SETTINGS_SYNTAX}[ON_DUPLICATE policy_ovr:oneof(BLOCK|FIRST|LAST|MIN|MAX|SUM)] "
    f"{_IGNORE_AND_LABELS_SYNTAX}",
    "write denyoom",
    complexity="O(M), M rules",
)
def ts_add(key: Key[Series], timestamp: bytes, value: bytes, *options: bytes) -> int:
    """Adds a sample to a time series, creating the series if necessary."""
    number = parse_sample_value(value)
    time = _resolve_timestamp(timestamp)
    if not key.has_expected_type:
        raise Error("TSDB: the key is not a TSDB key")
    parsed_options = parse_series_options(options, b"ON_DUPLICATE")
    series = key.value
    is_new = key.value is None
    if series is None:
        series = Series(apply_series_options(parsed_options, SeriesSettings()), key.name)
    if not _add_and_compact(key, series, time, number, parsed_options.get(b"ON_DUPLICATE", b"")):
        return unchanged(series.last_sample_time)
    if is_new:
        key.value = series
    if timestamp == _AUTO_TIMESTAMP:
        propagate(b"TS.ADD", key.name, b"%d" % time, value, *options)
    return time


@command(
    "TS.MADD (key timestamp:integer value:double)...",
    "write denyoom",
    complexity="O(N*M), N samples and M rules",
)
def ts_madd(samples: list[tuple[Key[Series], bytes, bytes]]) -> list[int | Error]:
    """Adds samples to one or more time series."""
    replies: list[int | Error] = []
    has_changed = False
    propagated_args = [b"TS.MADD"]
    for key, timestamp, value in samples:
        try:
            number = parse_sample_value(value)
            time = _resolve_timestamp(timestamp)
            if not key.has_expected_type or key.value is None:
                raise Error("TSDB: the key is not a TSDB key")
            is_added = _add_and_compact(key, key.value, time, number)
        except Error as failure:
            replies.append(failure)
            continue
        has_changed = has_changed or is_added
        replies.append(time if is_added else key.value.last_sample_time)
        propagated_args += (key.name, b"%d" % time, value)
    if not has_changed:
        return unchanged(replies)
    propagate(*propagated_args)
    return replies


def _increment_by(
    name: bytes, sign: int, key: Key[Series], addend: bytes, options: tuple[bytes, ...]
) -> int:
    amount = parse_float(addend)
    if amount is None:
        raise Error("TSDB: invalid increase/decrease value")
    parsed_options = parse_series_options(options, b"TIMESTAMP")
    given = parsed_options.pop(b"TIMESTAMP", _AUTO_TIMESTAMP)
    time = _resolve_timestamp(given)
    series = key.value
    is_new = key.value is None
    if series is None:
        series = Series(apply_series_options(parsed_options, SeriesSettings()), key.name)
    if time < series.last_sample_time:
        text = "timestamp must be equal to or higher than the maximum existing timestamp"
        raise Error(text, code="TSDB:")
    value = series.values[-1] if series.values else 0.0
    if isnan(value):
        raise Error("TSDB: cannot increment/decrement NaN value")
    value += sign * amount
    if isnan(value):
        raise Error("TSDB: the result is not a number")
    if not _add_and_compact(key, series, time, value, DUPLICATE_POLICY_LAST):
        return unchanged(series.last_sample_time)
    if is_new:
        key.value = series
    if given == _AUTO_TIMESTAMP:
        # If TIMESTAMP appears twice, the first one wins.
        propagate(name, key.name, addend, b"TIMESTAMP", b"%d" % time, *options)
    return time


_INCRBY_SYNTAX: Final = (
    f"key value:double [TIMESTAMP timestamp:integer] {_SETTINGS_SYNTAX}{_IGNORE_AND_LABELS_SYNTAX}"
)


@command(f"TS.INCRBY {_INCRBY_SYNTAX}", "write denyoom", complexity="O(M), M rules")
def ts_incrby(key: Key[Series], value: bytes, *options: bytes) -> int:
    """Adds a sample whose value is the latest value plus a number."""
    return _increment_by(b"TS.INCRBY", 1, key, value, options)


@command(f"TS.DECRBY {_INCRBY_SYNTAX}", "write denyoom", complexity="O(M), M rules")
def ts_decrby(key: Key[Series], value: bytes, *options: bytes) -> int:
    """Adds a sample whose value is the latest value minus a number."""
    return _increment_by(b"TS.DECRBY", -1, key, value, options)


@command(
    "TS.DEL key from_timestamp:integer to_timestamp:integer", "write", complexity="O(N), N samples"
)
def ts_del(key: Key[Series], start: bytes, end: bytes) -> int:
    """Deletes the samples in a time range."""
    time_range = parse_range_query(start, end)
    series = require_series(key)
    retention_ms = series.settings.retention_ms
    last = series.last_sample_time
    if retention_ms and last > retention_ms:
        bucket_starts = [
            max(rule.bucket_grid.bucket_start(time_range.start), 0)
            for rule in series.compaction_rules
        ]
        if min(bucket_starts, default=last) < last - retention_ms:
            raise Error(
                "TSDB: When a series has compactions, deleting samples or compaction buckets "
                "beyond the series retention period is not possible"
            )
    stored = len(series.times)
    count = series.delete(time_range.start, time_range.end)
    if not count:
        # Deleting expired samples is still a change: a longer retention would reveal them.
        return unchanged(0) if len(series.times) == stored else 0
    for rule in series.compaction_rules:
        _recompact_after_delete(key, series, rule, time_range.start, min(time_range.end, last))
    return count


def _recompact_after_delete(
    key: Key[Series], series: Series, rule: CompactionRule, start: int, end: int
) -> None:
    """Update a rule's destination after samples were deleted from its source."""
    target = _rule_destination(key, rule)
    if target is None:
        return
    first, last = rule.bucket_grid.bucket_start(start), rule.bucket_grid.bucket_start(end)
    target.delete(max(first, 0), max(last, 0))
    # This bucket is open again, and will be written when it is complete.
    open_bucket_start = (
        rule.bucket_grid.bucket_start(series.last_sample_time) if series.times else first
    )
    target.delete(max(open_bucket_start, 0), TIMESTAMP_MAX)
    for bucket_start in {first, last}:
        if bucket_start < open_bucket_start:
            _write_compacted_bucket(key, series, rule, bucket_start)


# --- rules ---------------------------------------------------------------------------------------


@command(
    f"TS.CREATERULE sourcekey:key destkey:key AGGREGATION {AGGREGATOR_SYNTAX} "
    "bucketduration:integer [aligntimestamp:integer]",
    "write denyoom",
    complexity="O(1)",
    keys="1:1:1",
)
def ts_createrule(key: Key[Series], name: bytes, *args: bytes) -> Status:
    """Creates a compaction rule that aggregates a time series into another one."""
    if len(args) not in (3, 4) or args[0].upper() != b"AGGREGATION":
        raise wrong_arity("ts.createrule")
    aggregation = parse_aggregation(args[1])
    duration = parse_integer(args[2])
    if duration is None:
        raise Error("TSDB: Couldn't parse AGGREGATION")
    if duration <= 0:
        raise Error("TSDB: bucketDuration must be greater than zero")
    alignment = parse_timestamp(args[3]) if len(args) == 4 else 0
    if alignment is None:
        raise Error("TSDB: Couldn't parse alignTimestamp")
    if key.name == name:
        raise Error("TSDB: the source key and destination key should be different")
    source = require_series(key)
    target = require_series(key.sibling(name, is_write=True))
    if compaction_source_of(key.name, source) is not None:
        raise Error("TSDB: the source key already has a source rule")
    if active_compaction_rules(name, target):
        raise Error("TSDB: the destination key already has a dst rule")
    if compaction_source_of(name, target) is not None:
        raise Error("TSDB: the destination key already has a src rule")
    rules = [
        rule for rule in active_compaction_rules(key.name, source) if rule.destination_key != name
    ]
    source.compaction_rules = (
        *rules,
        CompactionRule(name, aggregation, BucketGrid(duration, alignment)),
    )
    target.set_compaction_source(key.name)
    return OK


@command("TS.DELETERULE sourcekey:key destkey:key", "write", complexity="O(1)", keys="1:1:1")
def ts_deleterule(key: Key[Series], name: bytes) -> Status:
    """Deletes a compaction rule."""
    source = require_series(key)
    rules = active_compaction_rules(key.name, source)
    if name not in [rule.destination_key for rule in rules]:
        raise Error("TSDB: compaction rule does not exist")
    source.compaction_rules = tuple(rule for rule in rules if rule.destination_key != name)
    require_series(key.sibling(name, is_write=True)).set_compaction_source(None)
    return OK
