"""Commands that aggregate (AROP) or search (ARGREP) the values in a range."""

import operator
import re
from collections.abc import Callable, Iterable, Iterator
from decimal import Context, Decimal
from functools import reduce
from itertools import islice
from typing import Any, Final

from ....extension import Error, Key, budget, command, parse_float, wrong_arity
from ....extension.unstable import compile_glob, spend_on_pattern
from .elements import Array, parse_index
from .reading import SYNTAX_ERROR_MESSAGE, elements_in_range, parse_limit

# --- AROP ----------------------------------------------------------------------------------------

#: Redis calculates with 19 digits and prints 17. Traps are disabled so that nothing raises.
_DECIMAL_MATH_CONTEXT = Context(prec=40, traps=[])
_DECIMAL_OUTPUT_CONTEXT = Context(prec=17, traps=[])
_NUMERIC_OPERATIONS: Final[dict[bytes, Callable[[Decimal, Decimal], Decimal]]] = {
    b"SUM": _DECIMAL_MATH_CONTEXT.add,
    b"MIN": min,
    b"MAX": max,
}
_BITWISE_OPERATIONS: Final = {b"AND": operator.and_, b"OR": operator.or_, b"XOR": operator.xor}
_SIGN_BIT: Final = 1 << 63


def _parse_numeric_values(texts: Iterable[bytes]) -> Iterator[Decimal]:
    """Yield the values that are numeric as Decimals, skipping the rest."""
    for text in texts:
        rounded = parse_float(text)
        if rounded is not None:
            number = _DECIMAL_MATH_CONTEXT.create_decimal(text.decode())
            # Decimal can't parse hexadecimal numbers.
            yield Decimal(rounded) if number.is_nan() else number


def _format_number(number: Decimal) -> str:
    """Format a number like C's `%.17g`."""
    if not number.is_finite():
        return str(float(number))
    number = _DECIMAL_OUTPUT_CONTEXT.normalize(number)
    exponent = number.adjusted()
    if -4 <= exponent < _DECIMAL_OUTPUT_CONTEXT.prec:
        return f"{number:f}"
    return f"{_DECIMAL_OUTPUT_CONTEXT.scaleb(number, -exponent):f}e{exponent:+03}"


def _reduce_or_none(function: Callable[[Any, Any], Any], numbers: Iterator[Any]) -> Any:
    first = next(numbers, None)
    return None if first is None else reduce(function, numbers, first)


@command(
    "AROP key start:integer end:integer operation:oneof(MATCH value|SUM|MIN|MAX|AND|OR|XOR|USED)",
    "readonly",
    complexity="O(N), N elements in the range",
    arity=-5,
)
def aggregate(key: Key[Array], start: bytes, end: bytes, *args: bytes) -> Any:
    """Aggregates the numbers in a range, or counts its elements."""
    ends = parse_index(start), parse_index(end)
    name = args[0].upper()
    rest = args[1:]
    if name not in (*_NUMERIC_OPERATIONS, *_BITWISE_OPERATIONS, b"MATCH", b"USED"):
        raise Error("unknown operation")
    if name == b"MATCH" and len(rest) != 1:
        raise Error("MATCH requires a value argument")
    if name != b"MATCH" and rest:
        raise wrong_arity("arop")
    texts = (text for _, text in elements_in_range(key, *ends))
    if name in _NUMERIC_OPERATIONS:
        result = _reduce_or_none(_NUMERIC_OPERATIONS[name], _parse_numeric_values(texts))
        return None if result is None else _format_number(result)
    if name in _BITWISE_OPERATIONS:
        integers = (
            int(each)
            for each in _parse_numeric_values(texts)
            if -_SIGN_BIT <= each <= _SIGN_BIT - 1
        )
        return _reduce_or_none(_BITWISE_OPERATIONS[name], integers)
    return operator.countOf(texts, rest[0]) if rest else sum(1 for _ in texts)


# --- ARGREP --------------------------------------------------------------------------------------

_Predicate = Callable[[bytes], object]
_PREDICATES_MAX: Final = 250
#: The number of bytes that a simple predicate scans per budget step.
_SCAN_BYTES_PER_BUDGET_STEP: Final = 1024
_REGEX_MAX_BYTES: Final = 2048
_REGEX_ESCAPE_PATTERN: Final = re.compile(rb"\\(.)", re.DOTALL)
#: Maps prefixes of RE2's error messages to the equivalent Redis messages.
_REDIS_MESSAGE_BY_RE2_ERROR: Final = {
    "missing )": "Missing ')'",
    "missing ]": "Missing ']'",
    "trailing \\": "Trailing backslash",
    "invalid repetition size": "Invalid contents of {}",
    "bad repetition operator": "Invalid use of repetition operators",
    "invalid character class range: [:": "Unknown character class name",
    "invalid character class range": "Invalid character range",
}


def _exact_predicate(expected: bytes, ignores_case: bool) -> _Predicate:
    lower = expected.lower()
    return (lambda text: text.lower() == lower) if ignores_case else expected.__eq__


def _substring_predicate(expected: bytes, ignores_case: bool) -> _Predicate:
    lower = expected.lower()
    return (lambda text: lower in text.lower()) if ignores_case else lambda text: expected in text


def _translate_regex_escape(escape: re.Match[bytes]) -> bytes:
    if escape[1] in b"123456789":
        raise Error("regular expression backreferences are not supported")
    # `\<` and `\>` match the start and end of a word.
    return rb"\b" if escape[1] in b"<>" else escape[0]


def _regex_predicate(pattern: bytes, ignores_case: bool) -> _Predicate:
    if not pattern:
        raise Error("regular expression is empty")
    try:
        import re2
    except ImportError:
        raise Error('ARGREP with RE needs google-re2: pip install "clustrio[arrays]"') from None
    options = re2.Options()
    options.encoding = re2.Options.Encoding.LATIN1
    options.case_sensitive = not ignores_case
    options.dot_nl = True
    options.never_capture = True
    options.log_errors = False
    options.max_mem = 1 << 20
    try:
        compiled = re2.compile(_REGEX_ESCAPE_PATTERN.sub(_translate_regex_escape, pattern), options)
    except re2.error as failure:
        problem = failure.args[0].decode("latin-1")
        known = (
            text for start, text in _REDIS_MESSAGE_BY_RE2_ERROR.items() if problem.startswith(start)
        )
        reason = next(known, problem.partition(":")[0])
        raise Error(f"invalid regular expression: {reason}") from None
    return _with_budget_charge(compiled.search, compiled.programsize)


def _glob_predicate(pattern: bytes, ignores_case: bool) -> _Predicate:
    budget().spend(len(pattern))
    # Only segments between two stars have to be tried at every position.
    inner = max(map(len, pattern.split(b"*")[1:-1]), default=0)
    return _with_budget_charge(compile_glob(pattern, ignores_case), inner)


def _with_budget_charge(test: _Predicate, program_size: int) -> _Predicate:
    limits = budget()
    spend_on_pattern(limits, 0, program_size)

    def run(text: bytes) -> object:
        spend_on_pattern(limits, len(text), program_size)
        return test(text)

    return run


_PREDICATE_FACTORIES: Final[dict[bytes, Callable[[bytes, bool], _Predicate]]] = {
    b"EXACT": _exact_predicate,
    b"MATCH": _substring_predicate,
    b"GLOB": _glob_predicate,
    b"RE": _regex_predicate,
}


class _GrepQuery:
    """The ARGREP arguments after the range: predicates and options, in any order."""

    def __init__(self, args: Iterable[bytes]) -> None:
        self.any_or_all: Callable[[Iterable[object]], bool] = any
        self.limit: int | None = None
        self._spend_budget = budget().spend
        self.flags: set[bytes] = set()
        self._patterns: list[tuple[bytes, bytes]] = []
        rest = iter(args)
        for arg in map(bytes.upper, rest):
            if arg in (b"AND", b"OR"):
                self.any_or_all = all if arg == b"AND" else any
            elif arg in (b"WITHVALUES", b"NOCASE"):
                self.flags.add(arg)
            else:
                self._parse_option(arg, next(rest, None))
        if not self._patterns:
            raise Error(SYNTAX_ERROR_MESSAGE)
        self.predicates = [
            _PREDICATE_FACTORIES[kind](each, b"NOCASE" in self.flags)
            for kind, each in self._patterns
        ]

    def matches_value(self, text: bytes) -> bool:
        self._spend_budget(len(self.predicates) * (1 + len(text) / _SCAN_BYTES_PER_BUDGET_STEP))
        return self.any_or_all(test(text) for test in self.predicates)

    def _parse_option(self, name: bytes, value: bytes | None) -> None:
        if value is None or name not in (*_PREDICATE_FACTORIES, b"LIMIT"):
            raise Error(SYNTAX_ERROR_MESSAGE)
        if name == b"LIMIT":
            self.limit = parse_limit(value)
            return
        if len(self._patterns) == _PREDICATES_MAX:
            raise Error(f"too many predicates, maximum is {_PREDICATES_MAX}")
        if name == b"RE" and len(value) > _REGEX_MAX_BYTES:
            raise Error(f"regular expression is too long, maximum is {_REGEX_MAX_BYTES} bytes")
        self._patterns.append((name, value))


def _parse_bound(arg: bytes) -> int | None:
    """Parse one end of a range. Return None for the last index."""
    if arg == b"+":
        return None
    return 0 if arg == b"-" else parse_index(arg)


@command(
    "ARGREP key start:string end:string "
    "predicate:oneof(EXACT exact|MATCH part|GLOB pattern|RE expression)... "
    "[operator:oneof(AND|OR)] [LIMIT limit:integer] [WITHVALUES] [NOCASE]",
    "readonly",
    complexity="O(N * P), N elements in the range and P predicates",
    arity=-6,
)
def search(key: Key[Array], start: bytes, end: bytes, *args: bytes) -> list[Any]:
    """Returns the indexes in a range whose values match strings or patterns."""
    bounds = [_parse_bound(start), _parse_bound(end)]
    query = _GrepQuery(args)
    found = key.value
    if found is None:
        return []
    ends = [found.length - 1 if bound is None else bound for bound in bounds]
    matches = (
        (index, text) if b"WITHVALUES" in query.flags else index
        for index, text in found.items_in_range(*ends)
        if query.matches_value(text)
    )
    return [*islice(matches, query.limit)]
