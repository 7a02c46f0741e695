"""Expressions for APPLY and FILTER, such as `@price * 2` or `upper(@name) == 'APPLE'`."""

import math
import operator
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NoReturn

from ....extension import Error, budget
from .functions import FUNCTIONS, RowValue, as_number, as_text, is_true
from .tokenizing import decode_lossless, unescape

Row = Mapping[bytes, RowValue]
Expression = Callable[[Row], RowValue]

_TOKEN_PATTERN: Final = re.compile(
    r"""\s*(?:
    (?P<number>\d+\.?\d*(?:[eE][+-]?\d+)?|\.\d+)
    |@(?P<field>(?:\\.|\w)+)
    |(?P<name>[A-Za-z_]\w*)
    |(?P<text>"(?:\\.|[^"\\])*+"|'(?:\\.|[^'\\])*+')
    |(?P<sign>\|\||&&|[=!<>]=|[-+*/%^<>!(),])
    )""",
    re.VERBOSE | re.DOTALL,
)
_NESTING_DEPTH_MAX: Final = 50
#: Limits recursion: `1+2+3` is evaluated as `(1+2)+3`, with a nested call per operator.
_OPERATORS_MAX: Final = 300
#: The number of bytes that a function processes per budget step.
_BYTES_PER_BUDGET_STEP: Final = 256
#: The budget cost of parsing an operand.
_OPERAND_PARSE_BUDGET_STEPS: Final = 10


def _arithmetic_operator(
    calculate: Callable[[float, float], float],
) -> Callable[[RowValue, RowValue], RowValue]:
    def run(left: RowValue, right: RowValue) -> RowValue:
        one, other = as_number(left), as_number(right)
        if one is None or other is None:
            return None
        try:
            result = calculate(one, other)
        except ArithmeticError, ValueError:
            return math.nan
        return result if isinstance(result, float) else math.nan

    return run


def _comparison_operator(
    compare: Callable[[Any, Any], bool],
) -> Callable[[RowValue, RowValue], RowValue]:
    def run(left: RowValue, right: RowValue) -> RowValue:
        one, other = as_number(left), as_number(right)
        if one is not None and other is not None:
            return float(compare(one, other))
        return float(compare(as_text(left), as_text(right)))

    return run


#: Operators by precedence level, lowest first.
_PRECEDENCE_LEVELS: Final[tuple[Mapping[str, Callable[[RowValue, RowValue], RowValue]], ...]] = (
    {"||": lambda left, right: float(is_true(left) or is_true(right))},
    {"&&": lambda left, right: float(is_true(left) and is_true(right))},
    {
        "==": _comparison_operator(operator.eq),
        "!=": _comparison_operator(operator.ne),
        "<": _comparison_operator(operator.lt),
        "<=": _comparison_operator(operator.le),
        ">": _comparison_operator(operator.gt),
        ">=": _comparison_operator(operator.ge),
    },
    {"+": _arithmetic_operator(operator.add), "-": _arithmetic_operator(operator.sub)},
    {
        "*": _arithmetic_operator(operator.mul),
        "/": _arithmetic_operator(operator.truediv),
        "%": _arithmetic_operator(math.fmod),
    },
    {"^": _arithmetic_operator(operator.pow)},
)


class _ExpressionParser:
    """Parses one expression."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._position = 0
        self._depth = 0
        self._operator_count = 0
        #: Every field reference, including duplicates, and the total number of operands.
        self.referenced_fields: list[bytes] = []
        self.operand_count = 0

    def _fail(self) -> NoReturn:
        raise Error(
            f"Syntax error at offset {self._position} near '{self._text[self._position :]}'",
            code="",
        )

    def _peek(self) -> re.Match[str] | None:
        return _TOKEN_PATTERN.match(self._text, self._position)

    def _accept(self, symbol: str) -> bool:
        found = self._peek()
        if found is None or found["sign"] != symbol:
            return False
        self._position = found.end()
        return True

    def parse(self) -> Expression:
        """Parse the entire input."""
        expression = self._parse_precedence_level(0)
        if self._text[self._position :].strip():
            self._fail()
        return expression

    def _parse_precedence_level(self, level: int) -> Expression:
        if level == len(_PRECEDENCE_LEVELS):
            return self._parse_operand()
        left = self._parse_precedence_level(level + 1)
        while (found := self._peek()) is not None and found["sign"] in _PRECEDENCE_LEVELS[level]:
            self._position = found.end()
            self._operator_count += 1
            if self._operator_count > _OPERATORS_MAX:
                raise Error("the expression has too many operators")
            left = _binary_expression(
                _PRECEDENCE_LEVELS[level][found["sign"]],
                left,
                self._parse_precedence_level(level + 1),
            )
        return left

    def _parse_operand(self) -> Expression:
        self._depth += 1
        self.operand_count += 1
        budget().spend(_OPERAND_PARSE_BUDGET_STEPS)
        if self._depth > _NESTING_DEPTH_MAX:
            raise Error("the expression is nested too deeply")
        try:
            return self._parse_value()
        finally:
            self._depth -= 1

    def _parse_value(self) -> Expression:
        found = self._peek()
        if found is None:
            self._fail()
        if self._accept("("):
            inner = self._parse_precedence_level(0)
            if not self._accept(")"):
                self._fail()
            return inner
        if self._accept("!"):
            negated = self._parse_operand()
            return lambda row: float(not is_true(negated(row)))
        if self._accept("-"):
            return _binary_expression(
                _PRECEDENCE_LEVELS[3]["-"], lambda row: 0.0, self._parse_operand()
            )
        self._position = found.end()
        if found["number"] is not None:
            number = float(found["number"])
            return lambda row: number
        if found["text"] is not None:
            text = unescape(found["text"][1:-1]).encode("utf-8", "surrogateescape")
            return lambda row: text
        if found["field"] is not None:
            name = unescape(found["field"]).encode("utf-8", "surrogateescape")
            self.referenced_fields.append(name)
            return lambda row: row.get(name)
        if found["name"] is None:
            self._position = found.start()
            self._fail()
        return self._parse_function_call(found["name"])

    def _parse_function_call(self, name: str) -> Expression:
        if name.lower() not in FUNCTIONS:
            raise Error(f"the function '{name}' is not supported by Clustrio")
        allowed_arg_counts, function = FUNCTIONS[name.lower()]
        if not self._accept("("):
            self._fail()
        arguments = [self._parse_precedence_level(0)]
        while self._accept(","):
            arguments.append(self._parse_precedence_level(0))
        if not self._accept(")"):
            self._fail()
        if len(arguments) not in allowed_arg_counts:
            raise Error(f"Invalid number of arguments for function '{name}'", code="")
        return lambda row: function(*(argument(row) for argument in arguments))


def _binary_expression(
    combine: Callable[[RowValue, RowValue], RowValue], left: Expression, right: Expression
) -> Expression:
    return lambda row: combine(left(row), right(row))


def compile_expression(text: bytes) -> tuple[Expression, list[bytes]]:
    """Compile an expression and return its evaluator and the fields it reads.

    Raise Error if the expression is invalid.
    """
    parser = _ExpressionParser(decode_lossless(text))
    expression = parser.parse()
    fields = parser.referenced_fields
    steps = 2 * parser.operand_count

    def calculate(row: Row) -> RowValue:
        # No function's output is much larger than its input, so this bounds intermediate strings.
        size_bytes = len(text)
        for name in fields:
            if type(value := row.get(name)) is bytes:
                size_bytes += len(value)
        remaining_budget = budget()
        remaining_budget.check(size_bytes)
        remaining_budget.spend(steps + size_bytes / _BYTES_PER_BUDGET_STEP)
        return expression(row)

    return calculate, [*dict.fromkeys(fields)]
