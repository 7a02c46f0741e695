"""REDUCE functions, which compute a single value from the rows of a group."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from ....extension import Error, random_generator
from .expressions import Row
from .functions import RowValue, as_integer, as_number, as_text
from .schema import raise_unsupported_option

Reducer = Callable[[Sequence[Row]], RowValue]


def sort_key(value: RowValue) -> tuple[bool, float, bytes]:
    """Return a sort key that orders numbers before strings."""
    if isinstance(value, float):
        return False, value, b""
    return True, 0.0, as_text(value)


def _field_values(rows: Sequence[Row], name: bytes) -> list[RowValue]:
    return [row[name] for row in rows if row.get(name) is not None]


def _numeric_reducer(
    calculate: Callable[[Sequence[float]], float], empty: float
) -> Callable[..., RowValue]:
    def reduce(rows: Sequence[Row], name: bytes) -> RowValue:
        numbers = [
            number
            for value in _field_values(rows, name)
            if (number := as_number(value)) is not None
        ]
        return calculate(numbers) if numbers else empty

    return reduce


def _mean(numbers: Sequence[float]) -> float:
    return sum(numbers) / len(numbers)


def _standard_deviation(numbers: Sequence[float]) -> float:
    mean = _mean(numbers)
    return math.sqrt(
        sum((each - mean) * (each - mean) for each in numbers) / (len(numbers) - 1 or 1)
    )


def _count_distinct(rows: Sequence[Row], name: bytes) -> float:
    return float(len({as_text(value) for value in _field_values(rows, name)}))


def _quantile(rows: Sequence[Row], name: bytes, quantile_arg: bytes) -> RowValue:
    quantile = as_number(quantile_arg)
    if quantile is None or not 0 <= quantile <= 1:
        raise Error("Percentage must be between 0.0 and 1.0", code="")
    numbers = sorted(
        number for value in _field_values(rows, name) if (number := as_number(value)) is not None
    )
    return numbers[max(0, math.ceil(quantile * len(numbers)) - 1)] if numbers else math.nan


def _to_list(rows: Sequence[Row], name: bytes) -> RowValue:
    lists = (value if type(value) is list else [value] for value in _field_values(rows, name))
    return [*{as_text(each): None for values in lists for each in values}]


def _first_value(rows: Sequence[Row], name: bytes, *order: bytes) -> RowValue:
    if order:
        if order[0].upper() != b"BY" or len(order) not in (2, 3):
            raise Error("Unknown arguments for FIRST_VALUE", code="")
        by = order[1].removeprefix(b"@")
        ordered = [row for row in rows if row.get(by) is not None]
        is_descending = order[2:] != () and order[2].upper() == b"DESC"
        rows = sorted(ordered, key=lambda row: sort_key(row[by]), reverse=is_descending)
    return rows[0].get(name) if rows else None


def _random_sample(rows: Sequence[Row], name: bytes, count: bytes) -> RowValue:
    values = [*map(as_text, _field_values(rows, name))]
    sample_size = max(0, min(len(values), as_integer(count)))
    for index in range(sample_size):
        other = index + int(random_generator().random() * (len(values) - index))
        values[index], values[other] = values[other], values[index]
    return values[:sample_size]


_REDUCERS: Final[Mapping[bytes, tuple[Sequence[int], Callable[..., RowValue]]]] = {
    b"COUNT": ((0,), lambda rows: float(len(rows))),
    b"COUNT_DISTINCT": ((1,), _count_distinct),
    b"COUNT_DISTINCTISH": ((1,), _count_distinct),
    b"SUM": ((1,), _numeric_reducer(sum, math.nan)),
    b"MIN": ((1,), _numeric_reducer(min, math.inf)),
    b"MAX": ((1,), _numeric_reducer(max, -math.inf)),
    b"AVG": ((1,), _numeric_reducer(_mean, math.nan)),
    b"STDDEV": ((1,), _numeric_reducer(_standard_deviation, 0.0)),
    b"QUANTILE": ((2,), _quantile),
    b"TOLIST": ((1,), _to_list),
    b"FIRST_VALUE": ((1, 3, 4), _first_value),
    b"RANDOM_SAMPLE": ((2,), _random_sample),
}


def parse_reducer(name: bytes, arguments: Sequence[bytes]) -> tuple[Reducer, list[bytes]]:
    """Return a reducer and the fields it reads. Raise Error if the clause is invalid."""
    found = _REDUCERS.get(name.upper())
    if found is None:
        raise_unsupported_option(b"REDUCE " + name)
    allowed_arg_counts, function = found
    if len(arguments) not in allowed_arg_counts:
        raise Error(f"Bad arguments for {name.decode()}: wrong number of arguments", code="")
    # The first argument is a field, with or without `@`.
    field_args = (arg for arg in arguments[1:] if arg.startswith(b"@"))
    fields = [arg.removeprefix(b"@") for arg in (*arguments[:1], *field_args)]
    reducer_args = [arguments[0].removeprefix(b"@"), *arguments[1:]] if arguments else []
    return lambda rows: function(rows, *reducer_args), fields
