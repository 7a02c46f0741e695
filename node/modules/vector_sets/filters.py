"""Expressions for VSIM's FILTER option: `.year > 1980 and .genre in ["drama", "crime"]`.

The semantics match Redis. If an attribute is missing, the whole expression is false. Parsing and
evaluation are iterative, so there is no depth limit.
"""

import json
import math
import re
from collections.abc import Callable
from typing import Any, Final

from attrs import frozen

from ....extension import Error, parse_float

#: All numbers are doubles, as in Redis.
_JSON_DECODER: Final = json.JSONDecoder(parse_int=float)
_NOT = "not"
_OPEN_PAREN = "("
_CLOSE_PAREN = ")"
_TOKEN_PATTERN: Final = re.compile(
    r"""\s*(?:
        (?P<number>-?\d+(?:\.\d*)?(?:[eE][+-]?\d+)?)
        | (?P<text>"(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+')
        | \.(?P<attribute>[A-Za-z0-9_-]+)
        | (?P<word>null|not|and|or|in)(?![A-Za-z0-9_])
        | (?P<sign>\*\*|&&|\|\||[=!<>]=|[-+*/%<>!()\[\],])
    )""",
    re.VERBOSE | re.ASCII | re.DOTALL,
)
_END_OF_INPUT_PATTERN: Final = re.compile(r"\s*\Z")
#: The text that Redis consumes before it reports an unknown token.
_UNKNOWN_TOKEN_PATTERN: Final = re.compile(r"\s*[A-Za-z+\-*%/!()<>=|&]*", re.ASCII)


def _parse_literal(token: str) -> float | str:
    # Like Redis, keep backslashes in strings.
    return token[1:-1] if token[0] in "\"'" else float(token)


def _from_json_value(value: Any) -> Any:
    """Convert a JSON value for use in expressions, where true is 1."""
    if type(value) is list:
        return [_from_json_value(each) if type(each) is bool else each for each in value]
    return float(value) if type(value) is bool else value


def _to_number(value: Any) -> float:
    if type(value) is float:
        return value
    if type(value) is not str:
        return 0.0
    return parse_float(value.lstrip().encode("utf-8", "replace")) or 0.0


def _is_truthy(value: Any) -> bool:
    return type(value) is list or bool(value)


def _equal(left: Any, right: Any) -> bool:
    if type(left) is type(right) is str or left is None or right is None:
        return bool(left == right)
    return _to_number(left) == _to_number(right)


def _contains(item: Any, container: Any) -> bool:
    if type(container) is list:
        return any(_equal(item, each) for each in container)
    return type(item) is type(container) is str and item in container


def _power(base: float, exponent: float) -> float:
    try:
        return math.pow(base, exponent)
    except OverflowError:
        return math.inf
    except ValueError:
        return math.inf if not base else math.nan


def _divide(left: float, right: float) -> float:
    if right:
        return left / right
    return math.copysign(math.inf, left) * math.copysign(1, right) if left else math.nan


def _remainder(left: float, right: float) -> float:
    return math.fmod(left, right) if right and math.isfinite(left) else math.nan


def _numeric_operator(function: Callable[[float, float], float]) -> Callable[[Any, Any], float]:
    return lambda left, right: float(function(_to_number(left), _to_number(right)))


def _boolean_operator(function: Callable[[Any, Any], bool]) -> Callable[[Any, Any], float]:
    return lambda left, right: float(function(left, right))


#: Each operator's precedence and implementation. `not` has the highest precedence.
_OPERATORS: Final[dict[str, tuple[int, Callable[[Any, Any], float]]]] = {
    "**": (5, _numeric_operator(_power)),
    "*": (4, _numeric_operator(lambda left, right: left * right)),
    "/": (4, _numeric_operator(_divide)),
    "%": (4, _numeric_operator(_remainder)),
    "+": (3, _numeric_operator(lambda left, right: left + right)),
    "-": (3, _numeric_operator(lambda left, right: left - right)),
    ">": (2, _numeric_operator(lambda left, right: left > right)),
    ">=": (2, _numeric_operator(lambda left, right: left >= right)),
    "<": (2, _numeric_operator(lambda left, right: left < right)),
    "<=": (2, _numeric_operator(lambda left, right: left <= right)),
    "==": (2, _boolean_operator(_equal)),
    "!=": (2, _boolean_operator(lambda left, right: not _equal(left, right))),
    "in": (2, _boolean_operator(_contains)),
    "and": (1, _boolean_operator(lambda left, right: _is_truthy(left) and _is_truthy(right))),
    "or": (0, _boolean_operator(lambda left, right: _is_truthy(left) or _is_truthy(right))),
}
_OPERATOR_ALIASES: Final = {"&&": "and", "||": "or"}
_LOWEST_PRECEDENCE: Final = 0


@frozen
class _Literal:
    """A step that pushes a constant."""

    value: Any


@frozen
class _Attribute:
    """A step that pushes one of the element's attributes."""

    name: str


@frozen
class _Not:
    """A step that negates the top value."""


@frozen
class _BinaryOperation:
    """A step that replaces the top two values with a result."""

    calculate: Callable[[Any, Any], float]


#: A step of a program for a stack machine. `.a > 1` becomes `.a`, `1`, `>`.
_Step = _Literal | _Attribute | _Not | _BinaryOperation


class _FilterParser:
    """Converts an expression to postfix order, with the shunting-yard algorithm."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._position = 0
        self._steps: list[_Step] = []
        #: Open parentheses, and the operators whose right operand isn't complete yet.
        self._operator_stack: list[str] = []

    def parse(self) -> list[_Step]:
        self._parse_operand()
        while not self._is_at_end():
            operator = self._take_operator()
            if operator == _CLOSE_PAREN:
                self._close_parenthesis()
            else:
                self._push_binary_operator(operator)
                self._parse_operand()
        if _OPEN_PAREN in self._operator_stack:
            raise self._misplaced_token_error()
        self._emit_pending_operators(_LOWEST_PRECEDENCE)
        return self._steps

    def _is_at_end(self) -> bool:
        return _END_OF_INPUT_PATTERN.match(self._text, self._position) is not None

    def _take_token(self) -> re.Match[str]:
        found = _TOKEN_PATTERN.match(self._text, self._position)
        if found is None:
            raise self._unknown_token_error(self._position)
        self._position = found.end()
        return found

    def _unknown_token_error(self, position: int) -> Error:
        found = _UNKNOWN_TOKEN_PATTERN.match(self._text, position)
        rest = self._text[found.end() :] if found else ""
        return Error(f"syntax error in FILTER expression near: {rest or self._text}")

    def _misplaced_token_error(self) -> Error:
        return Error(f"syntax error in FILTER expression near: {self._text}")

    def _parse_operand(self) -> None:
        """Parse a value, after any number of negations and opening parentheses."""
        while not self._is_at_end():
            found = self._take_token()
            if found["word"] == _NOT or found["sign"] == "!":
                self._operator_stack.append(_NOT)
            elif found["sign"] == _OPEN_PAREN:
                self._operator_stack.append(_OPEN_PAREN)
            else:
                self._steps.append(self._parse_value(found))
                return
        raise self._misplaced_token_error()

    def _parse_value(self, found: re.Match[str]) -> _Step:
        if found["attribute"]:
            return _Attribute(found["attribute"])
        if found["sign"] == "[":
            return _Literal(self._parse_list())
        if found["word"] == "null":
            return _Literal(None)
        if literal := found["number"] or found["text"]:
            return _Literal(_parse_literal(literal))
        raise self._misplaced_token_error()

    def _parse_list(self) -> list[Any]:
        """Parse the numbers and strings after `[`. A trailing comma is allowed."""
        values: list[Any] = []
        while True:
            start = self._position
            found = self._take_token()
            if found["sign"] == "]":
                return values
            literal = found["number"] or found["text"]
            if not literal:
                raise self._unknown_token_error(start)
            values.append(_parse_literal(literal))
            separator = self._take_token()
            if separator["sign"] == "]":
                return values
            if separator["sign"] != ",":
                raise self._unknown_token_error(found.end())

    def _take_operator(self) -> str:
        """Consume what follows an operand: a binary operator or a closing parenthesis."""
        found = self._take_token()
        if found["number"] and found["number"].startswith("-"):
            # In `.a -1`, the minus isn't part of the number.
            self._position = found.start("number") + 1
            return "-"
        token = found["word"] or found["sign"] or ""
        operator = _OPERATOR_ALIASES.get(token, token)
        if operator != _CLOSE_PAREN and operator not in _OPERATORS:
            raise self._misplaced_token_error()
        return operator

    def _close_parenthesis(self) -> None:
        self._emit_pending_operators(_LOWEST_PRECEDENCE)
        if not self._operator_stack:
            raise self._misplaced_token_error()
        self._operator_stack.pop()

    def _push_binary_operator(self, operator: str) -> None:
        precedence, _ = _OPERATORS[operator]
        if operator == "**":
            # It is right-associative: `2 ** 3 ** 2` is `2 ** 9`.
            precedence += 1
        self._emit_pending_operators(precedence)
        self._operator_stack.append(operator)

    def _emit_pending_operators(self, min_precedence: int) -> None:
        """Emit pending operators of at least this precedence, up to an open parenthesis."""
        stack = self._operator_stack
        while stack and stack[-1] != _OPEN_PAREN:
            if stack[-1] == _NOT:  # No operator has a higher precedence.
                self._steps.append(_Not())
            else:
                precedence, calculate = _OPERATORS[stack[-1]]
                if precedence < min_precedence:
                    return
                self._steps.append(_BinaryOperation(calculate))
            stack.pop()


class FilterExpression:
    """A compiled expression. Call it with an element's attributes, a JSON object."""

    def __init__(self, expression: bytes) -> None:
        self._steps = _FilterParser(expression.decode("utf-8", "replace")).parse()

    def __call__(self, attributes: bytes) -> bool:
        try:
            decoded = _JSON_DECODER.decode(attributes.decode())
        except ValueError, RecursionError:
            return False
        if type(decoded) is not dict:
            return False
        stack: list[Any] = []
        for step in self._steps:
            if type(step) is _Literal:
                stack.append(step.value)
            elif type(step) is _Attribute:
                # An attribute that holds an object counts as missing.
                if step.name not in decoded or type(value := decoded[step.name]) is dict:
                    return False
                stack.append(_from_json_value(value))
            elif type(step) is _BinaryOperation:
                right = stack.pop()
                stack.append(step.calculate(stack.pop(), right))
            else:
                stack.append(float(not _is_truthy(stack.pop())))
        return _is_truthy(stack.pop())
