"""Option parsing for time series commands. As in Redis, options can appear in any order."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from ....extension import Error, parse_float, parse_integer
from .aggregations import TIMESTAMP_MAX, Aggregation, BucketGrid, parse_aggregation
from .samples import DUPLICATE_POLICIES, SeriesSettings

_AGGREGATORS_MAX: Final = 16
_CHUNK_BYTES_MAX: Final = 1 << 20
_INVALID_CHUNK_SIZE_ERROR: Final = (
    "TSDB: CHUNK_SIZE value must be a multiple of 8 in the range [48 .. 1048576]"
)


def parse_timestamp(arg: bytes) -> int | None:
    """Parse a Unix timestamp in milliseconds, or return None if it is invalid."""
    time = parse_integer(arg)
    return time if time is not None and time >= 0 else None


def parse_sample_value(arg: bytes) -> float:
    """Parse a sample's value."""
    value = float("nan") if arg.lower() == b"nan" else parse_float(arg)
    if value is None:
        raise Error("TSDB: invalid value")
    return value


class ArgReader:
    """A reader that consumes a request's arguments in order."""

    def __init__(self, args: Sequence[bytes]) -> None:
        self._args = args
        self._position = 0

    def __bool__(self) -> bool:
        return self._position < len(self._args)

    def take(self, error_message: str) -> bytes:
        """Consume the next argument. Raise an error if there is none."""
        if not self:
            raise Error(f"TSDB: {error_message}")
        self._position += 1
        return self._args[self._position - 1]

    def take_until(self, is_terminator: Callable[[bytes], bool]) -> list[bytes]:
        """Consume and return the arguments before the first terminator."""
        first = self._position
        while self and not is_terminator(self._args[self._position]):
            self._position += 1
        return [*self._args[first : self._position]]

    def take_integer(self, error_message: str, minimum: int = 0) -> int:
        """Consume an integer, which must not be less than `minimum`."""
        number = parse_integer(self.take(error_message))
        if number is None or number < minimum:
            raise Error(f"TSDB: {error_message}")
        return number


def _unsupported_option_error(name: bytes) -> Error:
    return Error(f"TSDB: the option {name.decode('utf-8', 'replace')!r} is not supported")


# --- commands that can create a series ------------------------------------------------------------


def _parse_labels(args: ArgReader) -> dict[bytes, bytes]:
    pairs = args.take_until(lambda arg: False)
    labels = dict(zip(pairs[::2], pairs[1::2], strict=False))
    is_malformed = len(pairs) % 2 or not all(pairs)
    if is_malformed or any(set(b"(),").intersection(value) for value in labels.values()):
        raise Error("TSDB: Couldn't parse LABELS")
    return labels


def _parse_duplicate_policy(args: ArgReader) -> bytes:
    policy = args.take("Couldn't parse DUPLICATE_POLICY").lower()
    if policy not in DUPLICATE_POLICIES[1:]:
        raise Error("TSDB: Unknown DUPLICATE_POLICY")
    return policy


def _parse_ignore_option(args: ArgReader) -> tuple[int, float]:
    error_message = "Couldn't parse IGNORE"
    time = parse_integer(args.take(error_message))
    difference = parse_float(args.take(error_message))
    if time is None or difference is None:
        raise Error(f"TSDB: {error_message}")
    if time < 0 or difference < 0:
        raise Error("TSDB: IGNORE arguments cannot be negative")
    return time, difference


def _parse_is_compressed(args: ArgReader) -> bool:
    encoding = args.take("unknown ENCODING parameter").lower()
    if encoding not in (b"compressed", b"uncompressed"):
        raise Error("TSDB: unknown ENCODING parameter")
    return encoding == b"compressed"


def _parse_chunk_size(args: ArgReader) -> int:
    size = args.take_integer("Couldn't parse CHUNK_SIZE")
    if size % 8 or not 48 <= size <= _CHUNK_BYTES_MAX:
        raise Error(_INVALID_CHUNK_SIZE_ERROR)
    return size


_OPTION_PARSERS: Final[Mapping[bytes, Callable[[ArgReader], Any]]] = {
    b"RETENTION": lambda args: args.take_integer("Couldn't parse RETENTION"),
    b"ENCODING": _parse_is_compressed,
    b"UNCOMPRESSED": lambda args: False,
    b"COMPRESSED": lambda args: True,
    b"CHUNK_SIZE": _parse_chunk_size,
    b"DUPLICATE_POLICY": _parse_duplicate_policy,
    b"ON_DUPLICATE": _parse_duplicate_policy,
    b"IGNORE": _parse_ignore_option,
    b"LABELS": _parse_labels,
    b"TIMESTAMP": lambda args: args.take("invalid timestamp"),
}


def parse_series_options(arguments: Sequence[bytes], *extra_options: bytes) -> dict[bytes, Any]:
    """Parse the options for a new series, plus those named in `extra_options`, into a dict.

    If an option is repeated, the first occurrence wins. Everything after LABELS is a label.
    """
    args = ArgReader(arguments)
    found: dict[bytes, Any] = {}
    while args:
        name = args.take("").upper()
        if name not in _OPTION_PARSERS or (
            name in (b"ON_DUPLICATE", b"TIMESTAMP") and name not in extra_options
        ):
            raise _unsupported_option_error(name)
        found.setdefault(name, _OPTION_PARSERS[name](args))
    return found


def apply_series_options(options: Mapping[bytes, Any], settings: SeriesSettings) -> SeriesSettings:
    """Apply parsed options to `settings` and return it."""
    for name, value in options.items():
        match name:
            case b"RETENTION":
                settings.retention_ms = value
            case b"ENCODING" | b"UNCOMPRESSED" | b"COMPRESSED":
                settings.is_compressed = value
            case b"CHUNK_SIZE":
                settings.chunk_bytes = value
            case b"DUPLICATE_POLICY":
                settings.duplicate_policy = value
            case b"IGNORE":
                settings.ignore_max_time_diff_ms, settings.ignore_max_value_diff = value
            case b"LABELS":
                settings.labels = value
    return settings


# --- filters -------------------------------------------------------------------------------------


class LabelFilter(NamedTuple):
    """A label filter such as `label=value` or `label!=(a,b)`. `label=` tests for absence."""

    label: bytes
    is_equality_filter: bool
    values: frozenset[bytes]

    def matches(self, labels: Mapping[bytes, bytes]) -> bool:
        """Return whether a series with these labels matches."""
        value = labels.get(self.label)
        if not self.values:
            return (value is None) == self.is_equality_filter
        return (value in self.values) == self.is_equality_filter


def parse_label_filters(args: Sequence[bytes]) -> list[LabelFilter]:
    """Parse the arguments that follow FILTER."""
    conditions = []
    for arg in args:
        label, sign, value = arg.partition(b"=")
        is_equal = not label.endswith(b"!")
        label = label.removesuffix(b"!")
        is_list = value.startswith(b"(")
        is_unclosed_list = is_list and not value.endswith(b")")
        if not label or not sign or is_unclosed_list:
            raise Error("TSDB: failed parsing labels")
        values = value[1:-1].split(b",") if is_list else [value]
        conditions.append(LabelFilter(label, is_equal, frozenset(filter(None, values))))
    if not any(condition.is_equality_filter and condition.values for condition in conditions):
        raise Error("TSDB: please provide at least one matcher")
    return conditions


# --- ranges --------------------------------------------------------------------------------------

#: The values of ALIGN and BUCKETTIMESTAMP.
_START_KEYWORDS: Final = (b"START", b"-")
_MIDDLE_KEYWORDS: Final = (b"MID", b"~")
_END_KEYWORDS: Final = (b"END", b"+")
_RANGE_OPTIONS: Final = frozenset(
    b"LATEST FILTER_BY_TS FILTER_BY_VALUE COUNT ALIGN AGGREGATION BUCKETTIMESTAMP EMPTY".split()
)
_MULTI_SERIES_OPTIONS: Final = frozenset((b"WITHLABELS", b"SELECTED_LABELS", b"FILTER", b"GROUPBY"))


class RangeQuery:
    """A parsed range query, as used by TS.RANGE and similar commands."""

    def __init__(self, start: bytes, end: bytes) -> None:
        first = 0 if start == b"-" else parse_timestamp(start)
        last = TIMESTAMP_MAX if end == b"+" else parse_timestamp(end)
        if first is None:
            raise Error("TSDB: wrong fromTimestamp")
        if last is None:
            raise Error("TSDB: wrong toTimestamp")
        self.start = first
        self.end = last
        self.has_explicit_start = start != b"-"
        self.has_explicit_end = end != b"+"
        self.count: int | None = None
        self.includes_latest_bucket = False
        self.includes_empty_buckets = False
        self.allowed_timestamps: frozenset[int] | None = None
        self.value_bounds: tuple[float, float] | None = None
        self.aggregations: list[Aggregation] = []
        self.bucket_grid = BucketGrid(1)
        #: The offset added to each bucket's start time.
        self.bucket_timestamp_offset = 0

    def make_sample_filter(self, aggregation: Aggregation | None) -> Callable[[int, float], bool]:
        """Return a test for the samples that pass the filters and count for the aggregation."""
        timestamps = self.allowed_timestamps
        bounds = self.value_bounds
        return lambda time, value: (
            (timestamps is None or time in timestamps)
            and (bounds is None or bounds[0] <= value <= bounds[1])
            and (aggregation is None or aggregation.includes_value(value))
        )

    @property
    def is_filtered(self) -> bool:
        return self.allowed_timestamps is not None or self.value_bounds is not None


class _RangeOptionParser:
    """The parser for range options, some of which depend on others that may come later."""

    def __init__(self, query: RangeQuery) -> None:
        self._range_query = query
        self._alignment: bytes | None = None
        self._bucket_timestamp_option: bytes | None = None
        self._bucket_duration = 0

    def parse_option(self, name: bytes, args: ArgReader) -> None:
        """Parse an option's arguments."""
        query = self._range_query
        match name:
            case b"LATEST":
                query.includes_latest_bucket = True
            case b"EMPTY":
                query.includes_empty_buckets = True
            case b"COUNT":
                query.count = args.take_integer("Invalid COUNT value", 1)
            case b"FILTER_BY_TS":
                given = args.take_until(lambda arg: parse_timestamp(arg) is None)
                if not given:
                    raise Error("TSDB: FILTER_BY_TS one or more arguments are missing")
                query.allowed_timestamps = frozenset(map(int, given))
            case b"FILTER_BY_VALUE":
                error_message = "FILTER_BY_VALUE one or more arguments are missing"
                low = parse_float(args.take(error_message))
                high = parse_float(args.take(error_message))
                if low is None or high is None:
                    raise Error(f"TSDB: Couldn't parse {'MIN' if low is None else 'MAX'}")
                query.value_bounds = low, high
            case b"ALIGN":
                self._alignment = args.take("unknown ALIGN parameter").upper()
            case b"BUCKETTIMESTAMP":
                keyword = args.take("unknown BUCKETTIMESTAMP parameter").upper()
                if keyword not in (*_START_KEYWORDS, *_MIDDLE_KEYWORDS, *_END_KEYWORDS):
                    raise Error("TSDB: unknown BUCKETTIMESTAMP parameter")
                self._bucket_timestamp_option = keyword
            case b"AGGREGATION":
                error_message = "Couldn't parse AGGREGATION"
                names = args.take(error_message).split(b",", _AGGREGATORS_MAX)
                if len(names) > _AGGREGATORS_MAX:
                    raise Error(f"TSDB: there can be at most {_AGGREGATORS_MAX} aggregators")
                query.aggregations = [*map(parse_aggregation, names)]
                duration = parse_integer(args.take(error_message))
                if duration is None:
                    raise Error(f"TSDB: {error_message}")
                if duration <= 0:
                    raise Error("TSDB: bucketDuration must be greater than zero")
                self._bucket_duration = duration

    def finish(self) -> None:
        """Validate and apply the options that depend on each other."""
        query = self._range_query
        if not query.aggregations:
            if self._alignment is not None:
                raise Error("TSDB: ALIGN parameter can only be used with AGGREGATION")
            if query.includes_empty_buckets or self._bucket_timestamp_option is not None:
                raise Error("TSDB: EMPTY and BUCKETTIMESTAMP can only be used with AGGREGATION")
            return
        query.bucket_grid = BucketGrid(self._bucket_duration, self._parse_alignment())
        if self._bucket_timestamp_option in _MIDDLE_KEYWORDS:
            query.bucket_timestamp_offset = self._bucket_duration // 2
        elif self._bucket_timestamp_option in _END_KEYWORDS:
            query.bucket_timestamp_offset = self._bucket_duration

    def _parse_alignment(self) -> int:
        query = self._range_query
        if self._alignment is None:
            return 0
        if self._alignment in _START_KEYWORDS:
            if not query.has_explicit_start:
                raise Error("TSDB: start alignment can only be used with explicit start timestamp")
            return query.start
        if self._alignment in _END_KEYWORDS:
            if not query.has_explicit_end:
                raise Error("TSDB: end alignment can only be used with explicit end timestamp")
            return query.end
        time = parse_timestamp(self._alignment)
        if time is None:
            raise Error("TSDB: unknown ALIGN parameter")
        return time


def parse_range_query(start: bytes, end: bytes, arguments: Sequence[bytes] = ()) -> RangeQuery:
    """Parse the TS.RANGE arguments that follow the key."""
    query = RangeQuery(start, end)
    args = ArgReader(arguments)
    reader = _RangeOptionParser(query)
    while args:
        name = args.take("").upper()
        if name not in _RANGE_OPTIONS:
            raise _unsupported_option_error(name)
        reader.parse_option(name, args)
    reader.finish()
    return query


class SeriesSelection:
    """The options of TS.MGET and TS.MRANGE that select series and labels."""

    def __init__(self) -> None:
        self.label_filters: list[LabelFilter] = []
        self.with_labels = False
        self.selected_labels: list[bytes] = []
        self.groupby_label = b""
        self.reducer: Aggregation | None = None

    def parse_option(self, name: bytes, args: ArgReader) -> None:
        """Parse an option's arguments."""
        match name:
            case b"WITHLABELS":
                self.with_labels = True
            case b"SELECTED_LABELS":
                names = _RANGE_OPTIONS | _MULTI_SERIES_OPTIONS
                self.selected_labels = args.take_until(lambda arg: arg.upper() in names)
                if not self.selected_labels:
                    raise Error("TSDB: SELECT_LABELS should have at least 1 parameter")
            case b"FILTER":
                given = args.take_until(lambda arg: arg.upper() == b"GROUPBY")
                if not given:
                    raise Error("TSDB: missing labels for filter argument")
                self.label_filters = parse_label_filters(given)
            case b"GROUPBY":
                error_message = "GROUPBY needs a label, REDUCE and a reducer"
                self.groupby_label = args.take(error_message)
                if args.take(error_message).upper() != b"REDUCE":
                    raise Error(f"TSDB: {error_message}")
                self.reducer = parse_aggregation(args.take(error_message))
                if self.reducer.name in ("first", "last", "twa"):
                    raise Error("TSDB: Invalid reducer type")
        if self.with_labels and self.selected_labels:
            raise Error("TSDB: cannot accept WITHLABELS and SELECT_LABELS together")


def parse_series_selection(
    arguments: Sequence[bytes], query: RangeQuery, *, is_range: bool
) -> tuple[SeriesSelection, RangeQuery]:
    """Parse the options of TS.MRANGE or TS.MGET."""
    selection = SeriesSelection()
    args = ArgReader(arguments)
    reader = _RangeOptionParser(query)
    while args:
        name = args.take("").upper()
        if name in _MULTI_SERIES_OPTIONS and (is_range or name != b"GROUPBY"):
            selection.parse_option(name, args)
        elif name == b"LATEST" or (is_range and name in _RANGE_OPTIONS):
            reader.parse_option(name, args)
        else:
            raise _unsupported_option_error(name)
    reader.finish()
    if selection.reducer is not None and len(query.aggregations) > 1:
        raise Error("TSDB: GROUPBY is not allowed when multiple aggregators are specified")
    if not selection.label_filters:
        raise Error("TSDB: missing FILTER argument")
    return selection, query
