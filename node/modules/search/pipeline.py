"""Pipeline steps of FT.AGGREGATE and FT.HYBRID, which run on the client's node."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import product
from math import prod
from typing import Final

from attrs import define, field

from ....extension import budget
from .cursors import CursorOptions, parse_cursor_options
from .execution import sort_with_none_last
from .expressions import Expression, compile_expression
from .functions import RowValue, is_true
from .pacing import (
    RESULT_ENTRY_OVERHEAD_BYTES,
    Suspendable,
    charge_for_result_entries,
    filter_in_batches,
    map_in_batches,
    run_in_batches,
)
from .reducing import Reducer, parse_reducer, sort_key
from .requests import COMMON_QUERY_OPTION_PARSERS, SearchRequest, parse_limit, parse_option
from .schema import ArgReader

Row = dict[bytes, RowValue]
PipelineStep = Callable[[list[Row]], Suspendable[list[Row]]]
#: The number of rows that SORTBY keeps without LIMIT or MAX.
_DEFAULT_SORTBY_ROWS: Final = 10
#: The number of rows that a reducer processes per budget step.
_REDUCED_ROWS_PER_BUDGET_STEP: Final = 4


@define
class Pipeline:
    """A parsed aggregation pipeline."""

    request: SearchRequest
    #: Maps the names of the fields that the shards load to their paths.
    load_paths_by_field: dict[bytes, bytes] = field(factory=dict)
    loads_all_fields: bool = False
    #: Whether the request includes LOAD and LIMIT.
    has_load_clause: bool = False
    has_limit: bool = False
    steps: list[PipelineStep] = field(factory=list)
    cursor_options: CursorOptions | None = None
    #: The field names produced by earlier steps.
    _produced_fields: set[bytes] = field(factory=set)
    #: The last SORTBY, as long as a following LIMIT can still set how many rows it keeps.
    _last_sort_step: _SortStep | None = None

    def ensure_fields_loaded(self, names: Sequence[bytes]) -> None:
        """Ensure that these fields are loaded, unless an earlier step produces them."""
        for name in names:
            if name not in self._produced_fields:
                self.load_paths_by_field.setdefault(name, name)

    def parse_next_option(self, args: ArgReader) -> None:
        """Parse the next option. Raise Error if it is invalid."""
        arg = args.take("FT.AGGREGATE")
        option = arg.upper()
        if option == b"LOAD":
            self._parse_load(args)
        elif option == b"GROUPBY":
            self._parse_groupby(args)
        elif option == b"SORTBY":
            self._parse_sortby(args)
        elif option in (b"APPLY", b"FILTER"):
            self._parse_apply_or_filter(args, option)
        elif option == b"LIMIT":
            self.add_limit(*parse_limit(args))
        elif option == b"ADDSCORES":
            self.request.returns_scores = True
        elif option == b"WITHCURSOR":
            self.cursor_options = parse_cursor_options(args)
        else:
            parse_option(arg, self.request, args, COMMON_QUERY_OPTION_PARSERS)

    def add_limit(self, offset: int, count: int) -> None:
        """Add a LIMIT step."""
        if self._last_sort_step is not None:
            self._last_sort_step.max_rows = offset + count
        self._last_sort_step = None
        self.has_limit = True
        self.steps.append(_LimitStep(offset, count))

    def _parse_load(self, args: ArgReader) -> None:
        self.has_load_clause = True
        if args.accept(b"*"):
            self.loads_all_fields = True
            return
        names = ArgReader(args.take_counted_list("LOAD"))
        while names:
            path = names.take("LOAD").removeprefix(b"@")
            self.load_paths_by_field[names.take("AS") if names.accept(b"AS") else path] = path

    def _parse_groupby(self, args: ArgReader) -> None:
        names = [name.removeprefix(b"@") for name in args.take_counted_list("GROUPBY")]
        self.ensure_fields_loaded(names)
        reducers: dict[bytes, Reducer] = {}
        while args.accept(b"REDUCE"):
            name = args.take("REDUCE")
            arguments = args.take_counted_list("REDUCE")
            reducer, fields = parse_reducer(name, arguments)
            self.ensure_fields_loaded(fields)
            listed = b",".join(each.removeprefix(b"@") for each in arguments)
            default_alias = (b"__generated_alias" + name + listed).lower()
            reducers[args.take("AS") if args.accept(b"AS") else default_alias] = reducer
        self._produced_fields.update(names, reducers)
        self._last_sort_step = None
        self.steps.append(partial(_run_groupby, names, reducers))

    def _parse_sortby(self, args: ArgReader) -> None:
        parts = ArgReader(args.take_counted_list("SORTBY"))
        keys: list[tuple[bytes, bool]] = []
        while parts:
            name = parts.take("SORTBY").removeprefix(b"@")
            is_descending = parts.accept(b"DESC")
            if not is_descending:
                parts.accept(b"ASC")
            keys.append((name, is_descending))
        self.ensure_fields_loaded([name for name, _ in keys])
        max_rows = args.take_integer("MAX") if args.accept(b"MAX") else 0
        self._last_sort_step = _SortStep(keys, max_rows or _DEFAULT_SORTBY_ROWS)
        self.steps.append(self._last_sort_step)

    def _parse_apply_or_filter(self, args: ArgReader, option: bytes) -> None:
        text = args.take(option.decode())
        calculate, fields = compile_expression(text)
        self.ensure_fields_loaded(fields)
        if option == b"FILTER":
            self.steps.append(
                lambda rows: filter_in_batches(rows, lambda row: is_true(calculate(row)))
            )
            return
        name = args.take("AS") if args.accept(b"AS") else text
        self._produced_fields.add(name)
        self.steps.append(partial(_run_apply, name, calculate))

    def run(self, rows: list[Row]) -> Suspendable[tuple[int, list[Row]]]:
        """Run the pipeline and return the row count before limits, and the resulting rows."""
        budget().start_timeout(self.request.timeout_ms)
        total = len(rows)
        for step in self.steps:
            count = len(rows)
            rows = yield from step(rows)
            if len(rows) != count and not isinstance(step, _LimitStep | _SortStep):
                total = len(rows)
        return total, rows


@define
class _LimitStep:
    """A LIMIT step."""

    offset: int
    count: int

    def __call__(self, rows: list[Row]) -> Suspendable[list[Row]]:
        yield from ()
        return rows[self.offset : self.offset + self.count]


@define
class _SortStep:
    """A SORTBY step."""

    fields_and_directions: list[tuple[bytes, bool]]
    max_rows: int

    def __call__(self, rows: list[Row]) -> Suspendable[list[Row]]:
        top_rows: list[Row] = []

        def add(batch: Sequence[Row]) -> None:
            top_rows.extend(batch)
            if len(top_rows) > 2 * self.max_rows:
                top_rows[:] = self._top_rows(top_rows)

        yield from run_in_batches(rows, add)
        return self._top_rows(top_rows)

    def _top_rows(self, rows: list[Row]) -> list[Row]:
        budget().spend(len(rows) * len(self.fields_and_directions))
        for name, is_descending in reversed(self.fields_and_directions):
            rows = sort_with_none_last(rows, partial(_row_sort_key, name), is_descending)
        return rows[: self.max_rows]


def _row_sort_key(name: bytes, row: Row) -> object:
    value = row.get(name)
    return None if value is None else sort_key(value)


def estimate_values_bytes(values: Iterable[RowValue]) -> int:
    """Estimate the memory used by a row's values."""
    size = 0
    for value in values:
        size += RESULT_ENTRY_OVERHEAD_BYTES + (len(value) if type(value) is bytes else 0)
        if type(value) is list:
            size += estimate_values_bytes(value)
    return size


def _run_apply(name: bytes, calculate: Expression, rows: list[Row]) -> Suspendable[list[Row]]:
    def apply(row: Row) -> Row:
        value = calculate(row)
        row[name] = value
        charge_for_result_entries(0, estimate_values_bytes((value,)))
        return row

    return (yield from map_in_batches(rows, apply))


def _run_groupby(
    names: Sequence[bytes], reducers: dict[bytes, Reducer], rows: list[Row]
) -> Suspendable[list[Row]]:
    groups: dict[tuple[RowValue, ...], list[Row]] = {}

    def add(row: Row) -> None:
        for values in _group_keys([*map(row.get, names)]):
            groups.setdefault(values, []).append(row)

    def reduced(values: tuple[RowValue, ...]) -> Row:
        row = dict(zip(names, values, strict=True))
        group = groups[values]
        budget().spend(
            len(group) * len(reducers) / _REDUCED_ROWS_PER_BUDGET_STEP, RESULT_ENTRY_OVERHEAD_BYTES
        )
        for name, reduce in reducers.items():
            row[name] = reduce(group)
            charge_for_result_entries(0, estimate_values_bytes((row[name],)))
        return row

    yield from map_in_batches(rows, add)
    return (yield from map_in_batches([*groups], reduced))


def _group_keys(values: list[RowValue]) -> Iterable[tuple[RowValue, ...]]:
    """Return a row's group keys: one for each combination of its list values' elements."""
    if list not in map(type, values):
        charge_for_result_entries(len(values))
        return (tuple(values),)
    choices = [(value or [None]) if type(value) is list else [value] for value in values]
    count = prod(map(len, choices))
    charge_for_result_entries(count * len(values))
    budget().spend(count)
    return product(*choices)
