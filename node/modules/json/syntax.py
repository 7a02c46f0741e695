"""The JSONPath parser, which supports RFC 9535 and the RedisJSON extensions.

The extensions are `$.[0]` and `$.["name"]`, names with characters such as `-`, and `=~` in filters.
"""

import json
import re
from typing import Any, Final, NoReturn

from attrs import define, frozen

from ....extension import Error
from . import conditions, queries
from .conditions import COMPARISONS, FILTER_FUNCTIONS, OperandEvaluator
from .queries import Query, Segment, Selector
from .serialization import parse

_WHITESPACE: Final = re.compile(r"[ \t\n\r]*")
_MEMBER_NAME_PATTERN: Final = re.compile(r"[\w`~+#%$^/:\x80-\U0010ffff-]+", re.ASCII)
_INTEGER_PATTERN: Final = re.compile(r"0|-?[1-9]\d{0,15}", re.ASCII)
_INTEGER_MAX: Final = (1 << 53) - 1
_NUMBER_PATTERN: Final = re.compile(r"-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?", re.ASCII)
_STRING_PATTERN: Final = re.compile(r""""(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+'""", re.DOTALL)
#: Quotes and escaped characters in a string.
_QUOTE_OR_ESCAPE_PATTERN: Final = re.compile(r"\\.|\"", re.DOTALL)
_FUNCTION_OR_LITERAL_PATTERN: Final = re.compile(r"[a-z][a-z0-9_]*", re.ASCII)
_VALUE_BY_LITERAL: Final = {"true": True, "false": False, "null": None}
_COMPARISON_PATTERN: Final = re.compile("|".join(["!=", *COMPARISONS]))


@frozen
class _FilterOperand:
    """A filter operand, and the contexts in which it is allowed."""

    evaluate: OperandEvaluator
    #: Whether it can be compared. Conditions can't.
    is_comparable: bool = True
    #: Whether it can be used as a condition. Constants can't.
    is_usable_as_condition: bool = False
    can_match_many: bool = False
    is_query: bool = False


def parse_path(text: str) -> Query:
    """Parse a path into a query. Raise Error if it is invalid."""
    parser = _PathParser(text)
    parser.expect("$")
    query = parser.parse_query()
    if parser.position < len(text):
        parser.fail("'.', '[' or the end")
    return query


@define
class _PathParser:
    text: str
    position: int = 0
    #: The number of conditions and segments parsed, used to estimate a filter's cost.
    parsed_node_count: int = 0

    def fail(self, expected: str) -> NoReturn:
        raise Error(f"invalid path: expected {expected} at position {self.position}")

    def skip_whitespace(self) -> None:
        found = _WHITESPACE.match(self.text, self.position)
        assert found is not None, "blanks can be empty"
        self.position = found.end()

    def accept(self, token: str) -> bool:
        """Consume a token if it comes next, and return whether it did."""
        if self.text.startswith(token, self.position):
            self.position += len(token)
            return True
        return False

    def expect(self, token: str) -> None:
        if not self.accept(token):
            self.fail(f"'{token}'")

    def consume_pattern(self, pattern: re.Pattern[str]) -> str | None:
        """Consume and return a match of the pattern at the current position, if any."""
        found = pattern.match(self.text, self.position)
        if found is None:
            return None
        self.position = found.end()
        return found[0]

    # --- segments --------------------------------------------------------------------------------

    def parse_query(self) -> Query:
        """Parse the segments that follow `$` or `@`."""
        segments: list[Segment] = []
        while True:
            start = self.position
            self.parsed_node_count += 1
            self.skip_whitespace()
            is_recursive = self.accept("..")
            is_dotted = is_recursive or self.accept(".")
            if self.accept("["):
                segments.append(self._parse_bracketed_segment(is_recursive))
            elif not is_dotted:
                self.position = start
                return Query(segments)
            elif self.accept("*"):
                segments.append(Segment((queries.select_all_children,), is_recursive))
            elif name := self.consume_pattern(_MEMBER_NAME_PATTERN):
                segments.append(
                    Segment(
                        (queries.name_selector(name),), is_recursive, None if is_recursive else name
                    )
                )
            else:
                self.fail("a name, '*' or '['")

    def _parse_bracketed_segment(self, is_recursive: bool) -> Segment:
        selectors: list[Selector] = []
        steps: list[str | int | None] = []
        while True:
            self.skip_whitespace()
            selector, step = self._parse_selector()
            selectors.append(selector)
            steps.append(step)
            self.skip_whitespace()
            if not self.accept(","):
                break
        self.expect("]")
        return Segment(
            selectors, is_recursive, steps[0] if len(steps) == 1 and not is_recursive else None
        )

    def _parse_selector(self) -> tuple[Selector, str | int | None]:
        if self.accept("*"):
            return queries.select_all_children, None
        if self.accept("?"):
            before = self.parsed_node_count
            condition = self._parse_or()
            return queries.filter_selector(condition, 2 * (self.parsed_node_count - before)), None
        name = self._parse_string()
        if name is not None:
            return queries.name_selector(name), name
        start = self._parse_integer()
        if start is not None:
            self.skip_whitespace()
        if not self.accept(":"):
            if start is None:
                self.fail("a name, a position, '*' or '?'")
            return queries.index_selector(start), start
        self.skip_whitespace()
        stop = self._parse_integer()
        self.skip_whitespace()
        step = None
        if self.accept(":"):
            self.skip_whitespace()
            step = self._parse_integer()
        return queries.slice_selector(start, stop, step), None

    def _parse_integer(self) -> int | None:
        digits = self.consume_pattern(_INTEGER_PATTERN)
        if digits is None:
            return None
        number = int(digits)
        if abs(number) > _INTEGER_MAX:
            self.fail("a smaller number")
        return number

    def _parse_string(self) -> str | None:
        quoted = self.consume_pattern(_STRING_PATTERN)
        if quoted is None:
            return None
        if quoted[0] == "'":
            quoted = f'"{_QUOTE_OR_ESCAPE_PATTERN.sub(_reescape_for_double_quotes, quoted[1:-1])}"'
        try:
            value: str = json.loads(quoted)
            value.encode()
        except ValueError:
            self.fail("a valid string literal")
        return value

    # --- filters ---------------------------------------------------------------------------------

    def _parse_or(self) -> OperandEvaluator:
        """Parse conditions joined by `||`."""
        options = [self._parse_and()]
        while self.accept("||"):
            options.append(self._parse_and())
        if len(options) == 1:
            return options[0]
        return lambda value, document: any(each(value, document) for each in options)

    def _parse_and(self) -> OperandEvaluator:
        """Parse conditions joined by `&&`."""
        parts = [self._parse_simple_condition()]
        while self.accept("&&"):
            parts.append(self._parse_simple_condition())
        if len(parts) == 1:
            return parts[0]
        return lambda value, document: all(each(value, document) for each in parts)

    def _parse_simple_condition(self) -> OperandEvaluator:
        self.parsed_node_count += 1
        self.skip_whitespace()
        if self.accept("!"):
            return conditions.make_negation(self._parse_simple_condition())
        if self.accept("("):
            condition = self._parse_or()
            self.expect(")")
            self.skip_whitespace()
            return condition
        left = self._parse_operand()
        self.skip_whitespace()
        operator = self.consume_pattern(_COMPARISON_PATTERN) if left.is_comparable else None
        if operator is None:
            if not left.is_usable_as_condition:
                self.fail("a comparison")
            return left.evaluate
        self.skip_whitespace()
        right = self._parse_operand()
        if not right.is_comparable:
            self.fail("a value before this")
        self.skip_whitespace()
        return conditions.make_comparison(left.evaluate, operator, right.evaluate)

    def _parse_operand(self) -> _FilterOperand:
        """Parse a query, a constant or a function call."""
        is_relative = self.accept("@")
        if is_relative or self.accept("$"):
            return _query_operand(self.parse_query(), is_relative)
        identifier = self.consume_pattern(_FUNCTION_OR_LITERAL_PATTERN)
        if identifier is not None and self.accept("("):
            return self._parse_function_call(identifier)
        if identifier is not None:
            if identifier not in _VALUE_BY_LITERAL:
                self.fail("a constant or a function call")
            return _constant_operand(_VALUE_BY_LITERAL[identifier])
        text = self._parse_string()
        if text is not None:
            return _constant_operand(text)
        number = self.consume_pattern(_NUMBER_PATTERN)
        if number is None:
            self.fail("'@', '$', a constant or a function")
        return _constant_operand(parse(number.encode()))

    def _parse_function_call(self, name: str) -> _FilterOperand:
        function = FILTER_FUNCTIONS.get(name)
        if function is None:
            self.fail(f"one of the functions {', '.join(FILTER_FUNCTIONS)} before this")
        parts: list[_FilterOperand] = []
        while True:
            self.skip_whitespace()
            parts.append(self._parse_operand())
            self.skip_whitespace()
            if not self.accept(","):
                break
        self.expect(")")
        are_operands_valid = all(
            each.is_query
            if function.accepts_multiple_matches
            else each.is_comparable and not each.can_match_many
            for each in parts
        )
        if len(parts) != function.operand_count or not are_operands_valid:
            self.fail(f"other operands of {name}() before this")
        operands = [part.evaluate for part in parts]
        return _FilterOperand(
            lambda value, document: function.run(*(each(value, document) for each in operands)),
            is_comparable=not function.returns_boolean,
            is_usable_as_condition=function.returns_boolean,
        )


def _reescape_for_double_quotes(found: re.Match[str]) -> str:
    """Convert a quote or escape in a single-quoted string to its double-quoted form."""
    return {'"': r"\"", r"\'": "'", r"\"": r"\'"}.get(found[0], found[0])


def _constant_operand(value: Any) -> _FilterOperand:
    return _FilterOperand(lambda _, __: (value,))


def _query_operand(query: Query, is_relative: bool) -> _FilterOperand:
    def values(value: Any, document: Any) -> list[Any]:
        return [each for each, _ in query.find(value if is_relative else document, document)]

    return _FilterOperand(
        values,
        is_usable_as_condition=True,
        can_match_many=query.simple_path_keys is None,
        is_query=True,
    )
