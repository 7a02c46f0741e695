"""JSONPath filter expressions, such as `?@.price < 10 && match(@.name, "A.*")`.

Each operand evaluates to a list of values: the matches of a query, or a single value. As in
RedisJSON, a comparison is true if it holds for any of them. RFC 9535 only defines comparisons
between single values.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

from attrs import frozen

from ....extension import Error, budget
from ....extension.unstable import spend_on_pattern

#: Called with the current value and the whole document. Conditions may return a bool.
OperandEvaluator = Callable[[Any, Any], Any]
#: Sentinel for an operand that has no value. It is only equal to itself.
_NO_VALUE: Final = object()
#: Longer patterns never match.
_REGEX_LENGTH_MAX: Final = 1000
#: The number of characters compared per budget step.
_CHARS_PER_BUDGET_STEP: Final = 4096
#: RE2 rejects programs of about this many instructions, but only after compiling them.
_REGEX_PROGRAM_SIZE_MAX: Final = 500_000


def _charge_for_comparison(value: Any) -> None:
    """Charge the budget for comparing a container's children or a long string."""
    if type(value) is dict or type(value) is list:
        budget().spend(len(value))
    elif type(value) is str and len(value) > _CHARS_PER_BUDGET_STEP:
        budget().spend(len(value) / _CHARS_PER_BUDGET_STEP)


def json_equal(one: Any, other: Any) -> bool:
    """Return whether two JSON values are equal. 1 is equal to 1.0."""
    if type(one) is type(other):
        _charge_for_comparison(one)
    if type(one) is dict:
        return (
            type(other) is dict
            and one.keys() == other.keys()
            and all(json_equal(value, other[key]) for key, value in one.items())
        )
    if type(one) is list:
        return (
            type(other) is list
            and len(one) == len(other)
            and all(map(json_equal, one, other, strict=True))
        )
    # In Python, True equals 1.
    return one is other or (type(one) is not bool and type(other) is not bool and one == other)


def _is_less(one: Any, other: Any) -> bool:
    kinds = {type(one), type(other)}
    if kinds == {str}:
        _charge_for_comparison(one)
    return (kinds <= {int, float} or kinds == {str}) and bool(one < other)


@lru_cache(100)
def _compile_regex(text: str) -> tuple[Any, int]:
    """Return the compiled pattern (None if it is invalid) and its program size."""
    try:
        import re2
    except ImportError:
        raise Error(
            'regular expressions in paths need google-re2: pip install "clustrio[json]"'
        ) from None
    options = re2.Options()
    options.log_errors = False
    try:
        compiled = re2.compile(text, options)
    except re2.error as failure:
        return None, _REGEX_PROGRAM_SIZE_MAX if "too large" in str(failure) else len(text)
    return compiled, compiled.programsize


def _regex_search(text: Any, pattern: Any) -> bool:
    """Return whether a substring matches. As in RedisJSON, invalid patterns never match."""
    if type(text) is not str or type(pattern) is not str or len(pattern) > _REGEX_LENGTH_MAX:
        return False
    compiled, program_size = _compile_regex(pattern)
    spend_on_pattern(budget(), len(text), program_size)
    return compiled is not None and compiled.search(text) is not None


def _regex_fullmatch(text: Any, pattern: Any) -> bool:
    return type(pattern) is str and _regex_search(text, f"^(?:{pattern})$")


COMPARISONS: Final[Mapping[str, Callable[[Any, Any], bool]]] = {
    "==": json_equal,
    "<=": lambda one, other: json_equal(one, other) or _is_less(one, other),
    ">=": lambda one, other: json_equal(one, other) or _is_less(other, one),
    "<": _is_less,
    ">": lambda one, other: _is_less(other, one),
    "=~": _regex_search,
}


def make_comparison(left: OperandEvaluator, sign: str, right: OperandEvaluator) -> OperandEvaluator:
    """Build the operand for a comparison such as `left < right`."""
    if sign == "!=":
        return make_negation(make_comparison(left, "==", right))
    predicate = COMPARISONS[sign]

    def compare(value: Any, document: Any) -> Sequence[Any]:
        others = right(value, document) or (_NO_VALUE,)
        for one in left(value, document) or (_NO_VALUE,):
            if len(others) > 1:
                budget().spend(len(others))
            if any(predicate(one, other) for other in others):
                return (True,)
        return ()

    return compare


def make_negation(operand: OperandEvaluator) -> OperandEvaluator:
    """Build the operand for `!operand`."""
    return lambda value, document: () if operand(value, document) else (True,)


@frozen
class FilterFunction:
    """A filter function defined by RFC 9535."""

    run: Callable[..., Any]
    #: The number of operands, and whether they may be queries with multiple matches.
    operand_count: int
    accepts_multiple_matches: bool
    #: Whether the result is a condition. Other results must be used in a comparison.
    returns_boolean: bool


def _length_function(found: Sequence[Any]) -> Sequence[int]:
    return [len(value) for value in found if type(value) in (str, list, dict)]


def _match_any_text_pattern_pair(predicate: Callable[[Any, Any], bool]) -> Callable[..., Any]:
    return lambda texts, patterns: any(predicate(one, each) for one in texts for each in patterns)


def _count_function(found: Sequence[Any]) -> Sequence[int]:
    return (len(found),)


def _value_function(found: Sequence[Any]) -> Sequence[Any]:
    return found if len(found) == 1 else ()


FILTER_FUNCTIONS: Final[Mapping[str, FilterFunction]] = {
    "length": FilterFunction(
        _length_function, 1, accepts_multiple_matches=False, returns_boolean=False
    ),
    "count": FilterFunction(
        _count_function, 1, accepts_multiple_matches=True, returns_boolean=False
    ),
    "value": FilterFunction(
        _value_function, 1, accepts_multiple_matches=True, returns_boolean=False
    ),
    "match": FilterFunction(
        _match_any_text_pattern_pair(_regex_fullmatch),
        2,
        accepts_multiple_matches=False,
        returns_boolean=True,
    ),
    "search": FilterFunction(
        _match_any_text_pattern_pair(_regex_search),
        2,
        accepts_multiple_matches=False,
        returns_boolean=True,
    ),
}
