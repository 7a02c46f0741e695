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


def _parse_literal(token: str) -> float | str | None:
    if token == "null":
        return None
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
_OPERATOR_ALIASES: Final = {"!": _NOT, "&&": "and", "||": "or"}
_NOT_PRECEDENCE: Final = 6


@frozen
class AttributeReference:
    """A reference to one of the element's attributes."""

    name: str


class FilterExpression:
    """A compiled expression. Call it with an element's attributes, a JSON object."""

    def __init__(self, expression: bytes) -> None:
        self._text = expression.decode("utf-8", "replace")
        #: The expression in postfix order: literals (in tuples), attributes and operators. None
        #: stands for `not`.
        self._postfix_program: list[Any] = []
        self._operator_stack: list[str] = []
        needs_value = True
        position = 0
        while not _END_OF_INPUT_PATTERN.match(self._text, position):
            found = _TOKEN_PATTERN.match(self._text, position)
            if found is None:
                raise self._syntax_error(position)
            kind = found.lastgroup
            token = found[kind or 0]
            if kind == "number" and not needs_value and token[0] == "-":
                # This is a minus operator followed by a number.
                kind = "sign"
                token = "-"
                end = found.start("number") + 1
            else:
                end = found.end()
            if kind in ("word", "sign") and token not in ("null", "["):
                needs_value = self._process_operator(
                    _OPERATOR_ALIASES.get(token, token), needs_value
                )
            elif needs_value:
                if token == "[":
                    values, end = self._parse_list(end)
                    self._postfix_program.append((values,))
                else:
                    is_attribute = kind == "attribute"
                    self._postfix_program.append(
                        AttributeReference(token) if is_attribute else (_parse_literal(token),)
                    )
                needs_value = False
            else:
                raise self._syntax_error(None)
            position = end
        if needs_value or _OPEN_PAREN in self._operator_stack:
            raise self._syntax_error(None)
        self._emit_pending_operators(-1)

    def _syntax_error(self, position: int | None) -> Error:
        """Return the error for an unknown token at `position`, or for a misplaced one (None)."""
        found = None if position is None else _UNKNOWN_TOKEN_PATTERN.match(self._text, position)
        rest = self._text[found.end() :] if found else ""
        return Error(f"syntax error in FILTER expression near: {rest or self._text}")

    def _process_operator(self, token: str, needs_value: bool) -> bool:
        """Process an operator or parenthesis. Return whether a value must follow."""
        if token in (_NOT, _OPEN_PAREN):
            if not needs_value:
                raise self._syntax_error(None)
            self._operator_stack.append(token)
            return True
        if needs_value or (token != _CLOSE_PAREN and token not in _OPERATORS):
            raise self._syntax_error(None)
        if token == _CLOSE_PAREN:
            self._emit_pending_operators(-1)
            if not self._operator_stack:
                raise self._syntax_error(None)
            self._operator_stack.pop()
            return False
        precedence = _OPERATORS[token][0]
        if token == "**":
            # It is right-associative: `2 ** 3 ** 2` is `2 ** 9`.
            precedence += 1
        self._emit_pending_operators(precedence)
        self._operator_stack.append(token)
        return True

    def _emit_pending_operators(self, min_precedence: int) -> None:
        """Emit pending operators of at least this precedence, up to an open parenthesis."""
        while self._operator_stack and self._operator_stack[-1] != _OPEN_PAREN:
            token = self._operator_stack[-1]
            if (_NOT_PRECEDENCE if token == _NOT else _OPERATORS[token][0]) < min_precedence:
                break
            self._operator_stack.pop()
            self._postfix_program.append(None if token == _NOT else _OPERATORS[token][1])

    def _parse_list(self, position: int) -> tuple[list[Any], int]:
        """Parse the list that starts at `position`. Return it and the position after it."""
        values: list[Any] = []
        while True:
            found = _TOKEN_PATTERN.match(self._text, position)
            if found is None:
                raise self._syntax_error(position)
            if found["sign"] == "]":
                return values, found.end()
            if found.lastgroup not in ("number", "text"):
                raise self._syntax_error(position)
            values.append(_parse_literal(found[found.lastgroup]))
            separator = _TOKEN_PATTERN.match(self._text, found.end())
            if separator is None or separator["sign"] not in (",", "]"):
                raise self._syntax_error(found.end())
            position = separator.end() if separator["sign"] == "," else found.end()

    def __call__(self, attributes: bytes) -> bool:
        try:
            decoded = _JSON_DECODER.decode(attributes.decode())
        except ValueError, RecursionError:
            return False
        if type(decoded) is not dict:
            return False
        stack: list[Any] = []
        for step in self._postfix_program:
            if step is None:
                stack.append(float(not _is_truthy(stack.pop())))
            elif type(step) is tuple:
                stack.append(step[0])
            elif type(step) is AttributeReference:
                value = decoded.get(step.name, decoded)
                if type(value) is dict:
                    return False
                stack.append(_from_json_value(value))
            else:
                right = stack.pop()
                stack.append(step(stack.pop(), right))
        return _is_truthy(stack.pop())
