"""Commands that select series by label across all nodes of a cluster."""

from array import array
from collections.abc import Generator, Iterable, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

from ....extension import (
    Change,
    Error,
    SetReply,
    budget,
    call_all_shards,
    can_access_prefix,
    can_read_key,
    command,
    is_clustered,
    require_access_to_all_keys,
    resp_version,
    scratch,
    watches,
)
from ....extension.unstable import (
    coverage_error,
    covered_slots,
    encode_coverage,
    filter_expired_keys,
)
from .aggregations import Samples, aggregate_across_series
from .options import (
    LabelFilter,
    RangeQuery,
    SeriesSelection,
    parse_label_filters,
    parse_series_selection,
)
from .reading import (
    BUCKET_SYNTAX,
    RANGE_SYNTAX,
    encode_samples,
    encode_single_sample,
    label_reply,
    latest_sample,
    query_samples,
    series_at_other_key,
)
from .series import Series

#: The number of attempts to make while slots are migrating.
_FANOUT_ATTEMPTS_MAX: Final = 5
_NO_PERMISSION_ERROR: Final = (
    "TSDB: current user doesn't have read permission to one or more keys that match the specified "
    "filter"
)


class LabelIndex:
    """An index of series by label."""

    def __init__(self) -> None:
        self._labels_by_key: dict[bytes, dict[bytes, bytes]] = {}
        self._keys_by_label: dict[tuple[bytes, bytes], set[bytes]] = {}

    def clear(self) -> None:
        self._labels_by_key.clear()
        self._keys_by_label.clear()

    def update(self, key: bytes, labels: dict[bytes, bytes]) -> None:
        """Record a key's labels. Pass an empty dict if the key was deleted."""
        known = self._labels_by_key.get(key)
        if known is labels or not (known or labels):
            return  # Most changes are new samples.
        for label in (known or {}).items():
            keys = self._keys_by_label[label]
            keys.discard(key)
            if not keys:
                del self._keys_by_label[label]
        self._labels_by_key.pop(key, None)
        if labels:
            self._labels_by_key[key] = labels
            for label in labels.items():
                self._keys_by_label.setdefault(label, set()).add(key)

    def find(self, conditions: Sequence[LabelFilter]) -> list[bytes]:
        """Return the keys that satisfy all conditions. At least one must require a value."""
        candidates = [
            [self._keys_by_label.get((condition.label, value), ()) for value in condition.values]
            for condition in conditions
            if condition.is_equality_filter and condition.values
        ]
        fewest = min(candidates, key=lambda sets: sum(map(len, sets)))
        budget().spend(sum(map(len, fewest)) * len(conditions))
        return [
            key
            for keys in fewest
            for key in keys
            if all(condition.matches(self._labels_by_key[key]) for condition in conditions)
        ]


def _get_label_index(database_scratch: dict[Any, Any]) -> LabelIndex:
    index = database_scratch.get(LabelIndex)
    if index is None:
        index = LabelIndex()
        database_scratch[LabelIndex] = index
    return index


@watches(Series)
def update_label_index(change: Change) -> None:
    """Keep the index up to date."""
    index = _get_label_index(change.scratch)
    if change.key is None:
        index.clear()
    elif isinstance(change.stored, Series):
        change.stored.rename(change.key)
        index.update(change.key, change.stored.settings.labels)
    else:
        index.update(change.key, {})


# --- querying all nodes ---------------------------------------------------------------------------


class SeriesResult(NamedTuple):
    """A series with the requested samples."""

    key: bytes
    labels: dict[bytes, bytes]
    samples: Samples


_QUERYINDEX_SUBCOMMAND: Final = b"NAMES"
_LAST_SAMPLE_SUBCOMMAND: Final = b"LAST"
_RANGE_SUBCOMMAND: Final = b"RANGE"
_REVRANGE_SUBCOMMAND: Final = b"REVRANGE"
#: A prefix for the verbs above that returns only the keys the request would read.
_KEYS_ONLY_SUBCOMMAND_PREFIX: Final = b"KEYS"


def _parse_request(subcommand: bytes, args: Sequence[bytes]) -> tuple[SeriesSelection, RangeQuery]:
    if subcommand == _QUERYINDEX_SUBCOMMAND:
        selection = SeriesSelection()
        selection.label_filters = parse_label_filters(args)
        return selection, RangeQuery(b"-", b"+")
    if len(args) < 2:
        raise Error("TSDB: missing FILTER argument")
    if subcommand == _LAST_SAMPLE_SUBCOMMAND:
        return parse_series_selection(args, RangeQuery(b"-", b"+"), is_range=False)
    return parse_series_selection(args[2:], RangeQuery(*args[:2]), is_range=True)


def _read_local_series(
    subcommand: bytes, selection: SeriesSelection, range_query: RangeQuery
) -> Generator[SeriesResult]:
    """Yield the matching series on this node."""
    for key in _local_matching_keys(selection):
        series = series_at_other_key(key)
        if series is None:
            continue  # It has expired.
        if subcommand == _QUERYINDEX_SUBCOMMAND:
            samples = Samples(array("q"), array("d"))
        elif subcommand == _LAST_SAMPLE_SUBCOMMAND:
            samples = latest_sample(key, series, is_latest=range_query.includes_latest_bucket)
        else:
            samples = query_samples(key, series, range_query)
            if selection.reducer is None:
                samples = samples.limit(
                    range_query.count, is_reversed=subcommand == _REVRANGE_SUBCOMMAND
                )
        yield SeriesResult(key, series.settings.labels, samples)


def _local_matching_keys(selection: SeriesSelection) -> list[bytes]:
    found = _get_label_index(scratch()).find(selection.label_filters)
    gone = {*filter_expired_keys(found)}
    return [key for key in found if key not in gone]


def _check_read_permissions(keys: Iterable[bytes]) -> None:
    if not all(map(can_read_key, keys)):
        raise Error(_NO_PERMISSION_ERROR, "NOPERM")


@command(
    "_TS.READ part:string [argument...]",
    "readonly touches_arbitrary_keys -@read -@timeseries @admin @dangerous",
    complexity="O(N), N samples",
)
def ts_internal_read(part: bytes, *args: bytes) -> list[Any]:
    """Returns only this node's matching series, on behalf of another node."""
    require_access_to_all_keys()
    coverage = encode_coverage(covered_slots())
    if part == _KEYS_ONLY_SUBCOMMAND_PREFIX and args:
        return [coverage, _local_matching_keys(_parse_request(args[0], args[1:])[0])]
    if part not in (
        _QUERYINDEX_SUBCOMMAND,
        _LAST_SAMPLE_SUBCOMMAND,
        _RANGE_SUBCOMMAND,
        _REVRANGE_SUBCOMMAND,
    ):
        raise Error("this command is only for internal use between nodes")
    rows = [
        [key, [*labels], [*labels.values()], times.tobytes(), values.tobytes()]
        for key, labels, (times, values) in _read_local_series(part, *_parse_request(part, args))
    ]
    return [coverage, rows]


def _read_until_all_slots_covered(*args: bytes) -> Generator[Any, Any, list[Any]]:
    """Return the items of all shards' replies to `_TS.READ`. Raise Error if slots stay missing."""
    for _ in range(_FANOUT_ATTEMPTS_MAX):
        answers = yield call_all_shards("_TS.READ", *args)
        if (error := coverage_error(coverage for coverage, _ in answers)) is None:
            return [*chain.from_iterable(items for _, items in answers)]
    assert error is not None
    raise error


def _read_all_shards(
    subcommand: bytes, args: Sequence[bytes], selection: SeriesSelection, range_query: RangeQuery
) -> Generator[Any, Any, list[SeriesResult]]:
    """Return the matching series from all nodes, sorted by key."""
    if subcommand != _QUERYINDEX_SUBCOMMAND and not can_access_prefix(b""):
        # Other nodes can't check the client's permissions, and their errors could leak samples.
        if is_clustered():
            request = (_KEYS_ONLY_SUBCOMMAND_PREFIX, subcommand, *args)
            _check_read_permissions((yield from _read_until_all_slots_covered(*request)))
        else:
            _check_read_permissions(_local_matching_keys(selection))
    if is_clustered():
        rows = yield from _read_until_all_slots_covered(subcommand, *args)
        # A key that is being migrated may be on two nodes.
        rows_by_key = {row[0]: row for row in rows}
        found = [
            SeriesResult(
                key,
                dict(zip(labels, label_values, strict=True)),
                Samples(array("q", times), array("d", values)),
            )
            for key, labels, label_values, times, values in rows_by_key.values()
        ]
    else:
        found = [*_read_local_series(subcommand, selection, range_query)]
    if subcommand != _QUERYINDEX_SUBCOMMAND:
        _check_read_permissions(each.key for each in found)  # New keys may have appeared since.
    return sorted((each for each in found if can_read_key(each.key)), key=lambda each: each.key)


# --- replies -------------------------------------------------------------------------------------


def _format_requested_labels(selection: SeriesSelection, labels: dict[bytes, bytes]) -> Any:
    """Return the requested labels, formatted for the reply."""
    if selection.selected_labels:
        budget().spend(len(labels) + len(selection.selected_labels))
        names = {name.lower(): name for name in labels}
        requested_labels = [names.get(name.lower(), name) for name in selection.selected_labels]
        return label_reply({name: labels.get(name) for name in requested_labels})
    return label_reply(labels if selection.with_labels else {})


def _entries_as_map_or_list(entries: Sequence[tuple[bytes, list[Any]]]) -> Any:
    """Format entries as a map in RESP3, or as a list in RESP2."""
    return dict(entries) if resp_version() == 3 else [[key, *parts] for key, parts in entries]


def _groupby_reply(
    found: Sequence[SeriesResult],
    selection: SeriesSelection,
    range_query: RangeQuery,
    *,
    is_reversed: bool,
) -> Any:
    """Build the GROUPBY reply, with one entry per value of the label."""
    groups: dict[bytes, list[SeriesResult]] = {}
    reducer = selection.reducer
    assert reducer is not None
    for each in found:
        if selection.groupby_label in each.labels:
            groups.setdefault(each.labels[selection.groupby_label], []).append(each)
    entries: list[tuple[bytes, list[Any]]] = []
    for value, group in sorted(groups.items()):
        samples = aggregate_across_series([each.samples for each in group], reducer)
        labels = {selection.groupby_label: value}
        keys = [each.key for each in group]
        extra_fields: list[Any] = [{"reducers": [reducer.name]}, {"sources": keys}]
        if resp_version() == 2:
            labels |= {b"__reducer__": reducer.name.encode(), b"__source__": b",".join(keys)}
            extra_fields = []
        parts = [
            _format_requested_labels(selection, labels),
            *extra_fields,
            encode_samples(samples, range_query.count, is_reversed=is_reversed),
        ]
        entries.append((selection.groupby_label + b"=" + value, parts))
    return _entries_as_map_or_list(entries)


def _run_mrange(subcommand: bytes, args: Sequence[bytes]) -> Generator[Any, Any, Any]:
    selection, range_query = _parse_request(subcommand, args)
    found = yield from _read_all_shards(subcommand, args, selection, range_query)
    is_reversed = subcommand == _REVRANGE_SUBCOMMAND
    if selection.reducer is not None:
        return _groupby_reply(found, selection, range_query, is_reversed=is_reversed)
    names = [each.name for each in range_query.aggregations]
    extra_fields = [{"aggregators": names}] if resp_version() == 3 else []
    return _entries_as_map_or_list(
        [
            (
                each.key,
                [
                    _format_requested_labels(selection, each.labels),
                    *extra_fields,
                    encode_samples(each.samples, is_reversed=is_reversed),
                ],
            )
            for each in found
        ]
    )


_LABEL_FILTER_SYNTAX: Final = (
    "[WITHLABELS|SELECTED_LABELS label...] FILTER filterexpr... [GROUPBY grouplabel REDUCE reducer]"
)
_MRANGE_SYNTAX: Final = (
    f"fromtimestamp:integer totimestamp:integer {RANGE_SYNTAX}{BUCKET_SYNTAX} "
    f"{_LABEL_FILTER_SYNTAX}"
)


@command(f"TS.MRANGE {_MRANGE_SYNTAX}", "readonly", complexity="O(N), N samples")
def ts_mrange(*args: bytes):  # type: ignore[no-untyped-def]
    """Returns the samples in a time range for all series that match a label filter."""
    return (yield from _run_mrange(_RANGE_SUBCOMMAND, args))


@command(f"TS.MREVRANGE {_MRANGE_SYNTAX}", "readonly", complexity="O(N), N samples")
def ts_mrevrange(*args: bytes):  # type: ignore[no-untyped-def]
    """Returns the samples in a time range for all matching series, newest first."""
    return (yield from _run_mrange(_REVRANGE_SUBCOMMAND, args))


@command(
    "TS.MGET [LATEST] [WITHLABELS|SELECTED_LABELS label...] FILTER filterexpr...",
    "readonly",
    complexity="O(N), N series",
)
def ts_mget(*args: bytes):  # type: ignore[no-untyped-def]
    """Returns the latest sample of each series that matches a label filter."""
    selection, range_query = _parse_request(_LAST_SAMPLE_SUBCOMMAND, args)
    found = yield from _read_all_shards(_LAST_SAMPLE_SUBCOMMAND, args, selection, range_query)
    return _entries_as_map_or_list(
        [
            (
                each.key,
                [
                    _format_requested_labels(selection, each.labels),
                    encode_single_sample(each.samples),
                ],
            )
            for each in found
        ]
    )


@command("TS.QUERYINDEX filterexpr...", "readonly", complexity="O(N), N series")
def ts_queryindex(*args: bytes):  # type: ignore[no-untyped-def]
    """Returns the keys of all series that match a label filter."""
    found = yield from _read_all_shards(
        _QUERYINDEX_SUBCOMMAND, args, *_parse_request(_QUERYINDEX_SUBCOMMAND, args)
    )
    return SetReply([each.key for each in found])
