"""The notation in which commands declare their arguments, and its parser.

    key value [NX|XX] [GET] [EX seconds|PX milliseconds|KEEPTTL]

Each declaration is parsed once. A mistake raises `ArgumentSyntaxError` at import time. COMMAND
DOCS, and the hints and tables of the tools, use the resulting tree.

* A word in lower case is an argument. Its type follows from its name, or is given before a colon:
  `destination:key`. Names must be unique among siblings; the alternatives of a choice may share a
  name if their tokens differ.
* A word without lower-case letters is a token, which clients send literally. It belongs to the
  arguments that directly follow it: `LIMIT offset count` is one block that starts with LIMIT
  (outside of groups, a group belongs to a token only if it comes first). A token without arguments
  stands for itself.
* `[x]` is optional, `(x)` is a group, `x...` can be repeated. After a group, the repetition
  includes the group's token: compare `[GET pattern]...` with `[WEIGHTS weight...]`.
* `a|b` is a choice between the two adjacent words; a token includes its arguments: `FROMMEMBER
  member|FROMLONLAT longitude latitude`. A choice between tokens without arguments ends with the
  word: `BEFORE|AFTER pivot` is a choice and an argument. Inside a group this would be ambiguous, so
  parentheses are required there.
* Groups and choices are named after their token or their contents, unless they are given a name:
  `trim:block(...)`, `condition:oneof(NX|XX)`.
"""

import re
from enum import Enum
from typing import Final, NoReturn

from attrs import define, field, frozen


class ArgumentType(Enum):
    """The type of an argument, as in COMMAND DOCS."""

    KEY = "key"
    STRING = "string"
    INTEGER = "integer"
    DOUBLE = "double"
    PATTERN = "pattern"
    UNIX_TIME = "unix-time"
    PURE_TOKEN = "pure-token"
    ONEOF = "oneof"
    BLOCK = "block"


@frozen
class Argument:
    """One argument, or a group of them."""

    name: str
    type: ArgumentType
    token: str | None = None
    is_optional: bool = False
    is_multiple: bool = False
    #: Whether the token is repeated with each value.
    is_multiple_token: bool = False
    #: The members of a block, or the alternatives of a choice.
    arguments: tuple[Argument, ...] = ()


class ArgumentSyntaxError(ValueError):
    """A declaration is invalid."""


_LEXEME_PATTERN: Final = re.compile(r"\s*(\.{3}|[\[\]()|]|(?:(?!\.{3})[^\s\[\]()|])+)")
_NAME_PATTERN: Final = re.compile(r"[a-z][a-z0-9_-]*")
_ARGUMENT_TYPE_BY_NAME: Final = {kind.value: kind for kind in ArgumentType}
_GROUP_TYPES: Final = frozenset({ArgumentType.ONEOF, ArgumentType.BLOCK})

_ARGUMENT_NAMES_BY_TYPE: Final = {
    ArgumentType.INTEGER: (
        "bit bytes columns count cursor db db-index destination-db end entries-added entries-read "
        "frequency idle-time index interval len length limit maxlen milliseconds min-idle-time "
        "min-match-len ms numkeys numlocal numreplicas offset port position priority protover "
        "rank replicas seconds slot start stop ttl"
    ),
    ArgumentType.DOUBLE: "height latitude longitude max min radius score timeout weight width",
    ArgumentType.UNIX_TIME: "unix-time unix-time-milliseconds unix-time-seconds",
}
_DEFAULT_TYPE_BY_ARG_NAME: Final = {
    name: kind for kind, names in _ARGUMENT_NAMES_BY_TYPE.items() for name in names.split()
}
#: Argument names for tokens that are symbols.
_ARG_NAME_BY_SYMBOL: Final = {
    "=": "equal",
    "~": "approximately",
    "*": "automatic",
    "$": "last",
    ">": "new",
    "+": "greatest",
    "-": "smallest",
    '""': "empty",
}
#: The names of well-known choices.
_ONEOF_NAME_BY_TOKENS: Final = {
    frozenset(tokens.split()): name
    for tokens, name in (
        ("NX XX", "condition"),
        ("GT LT", "comparison"),
        ("NX XX GT LT", "condition"),
        ("FNX FXX", "condition"),
        ("ASC DESC", "order"),
        ("BYTE BIT", "unit"),
        ("M KM FT MI", "unit"),
        ("LEFT RIGHT", "where"),
        ("MIN MAX", "where"),
        ("BEFORE AFTER", "where"),
        ("SUM MIN MAX", "aggregate"),
        ("AND OR XOR NOT DIFF DIFF1 ANDOR ONE", "operation"),
        ("MAXLEN MINID", "strategy"),
        ("= ~", "operator"),
        ("ASYNC SYNC", "flush-type"),
        ("BYSCORE BYLEX", "sort-by"),
        ("WRAP SAT FAIL", "overflow"),
        ("ON OFF", "status"),
        ("YES NO", "answer"),
    )
}
_GENERATED_NAME_PARTS_MAX: Final = 3


def parse_arguments(text: str) -> tuple[Argument, ...]:
    """Parse a declaration."""
    parser = _Parser(text)
    drafts = parser.parse_sequence("")
    if parser.peek():
        parser.fail(f"unmatched {parser.peek()!r}")
    return parser.finalize(drafts)


@define(eq=False)
class _ArgumentDraft:
    """An argument whose flags, and possibly whose name, are not final yet."""

    name: str
    type: ArgumentType
    has_explicit_name: bool = True
    token: str | None = None
    is_optional: bool = False
    is_multiple: bool = False
    is_multiple_token: bool = False
    children: list[_ArgumentDraft] = field(factory=list)


class _Parser:
    def __init__(self, text: str) -> None:
        self._text = text
        self._lexemes = _LEXEME_PATTERN.findall(text)
        self._position = 0
        self._depth = 0

    # --- words -----------------------------------------------------------------------------------

    def fail(self, reason: str) -> NoReturn:
        """Raise an error that points to the current position."""
        read = " ".join(self._lexemes[: self._position])
        raise ArgumentSyntaxError(f"{reason}, behind {read!r} in {self._text!r}")

    def peek(self, ahead: int = 0) -> str:
        """Return an upcoming word without consuming it, or "" at the end of the input."""
        position = self._position + ahead
        return self._lexemes[position] if position < len(self._lexemes) else ""

    def _next(self) -> str:
        lexeme = self.peek()
        self._position += 1
        return lexeme

    def _accept(self, lexeme: str) -> bool:
        if self.peek() != lexeme:
            return False
        self._position += 1
        return True

    def _is_at_keyword(self) -> bool:
        lexeme = self.peek()
        return (
            bool(lexeme)
            and lexeme not in ("[", "]", "(", ")", "|", "...")
            and lexeme == lexeme.upper()
        )

    def _is_at_value_of_keyword(self, *, is_first: bool) -> bool:
        """Return whether the current item belongs to the preceding token."""
        lexeme = self.peek()
        if lexeme == "(":
            # Outside of groups, the arguments of a token end at the next group.
            return is_first or self._depth > 0
        return bool(lexeme) and lexeme[0].islower()

    # --- grammar ---------------------------------------------------------------------------------

    def parse_sequence(self, closing_bracket: str) -> list[_ArgumentDraft]:
        """Parse until the end of the group."""
        start = self._position
        drafts: list[_ArgumentDraft] = []
        while self.peek() not in (closing_bracket, "", "]", ")"):
            is_first = self._position == start
            drafts.append(self._parse_choice(closing_bracket if is_first else ""))
        return drafts

    def _parse_choice(self, closing_bracket: str) -> _ArgumentDraft:
        """Parse an item, or a choice between several items.

        If the choice is the first item in a group, `closing_bracket` is the group's closing
        bracket.
        """
        is_bare = self._is_at_keyword() and self.peek(1) == "|"
        alternatives = [self._parse_item(takes_values=not is_bare)]
        is_bare = is_bare or alternatives[0].token is None
        while self._accept("|"):
            ends_in_token = self._is_at_keyword()
            alternatives.append(self._parse_item(takes_values=not is_bare))
        if len(alternatives) == 1:
            return alternatives[0]
        if (
            is_bare
            and closing_bracket
            and ends_in_token
            and self._has_only_values_until(closing_bracket)
        ):
            self.fail("ambiguous choice: add parentheses to show where it ends")
        return self._make_choice(alternatives)

    def _has_only_values_until(self, closing_bracket: str) -> bool:
        ahead = 0
        while (lexeme := self.peek(ahead)) and lexeme[0].islower():
            ahead += 1
        return ahead > 0 and self.peek(ahead) == closing_bracket

    def _parse_item(self, *, takes_values: bool) -> _ArgumentDraft:
        """Parse a group, an argument, or a token with its arguments."""
        if not self._is_at_keyword():
            return self._parse_value()
        token = self._next()
        values: list[_ArgumentDraft] = []
        if takes_values:
            if self._is_at_keyword() and self.peek(1) == "|":
                values.append(self._parse_choice(""))
            while self._is_at_value_of_keyword(is_first=not values):
                values.append(self._parse_value())
        if not values:
            name = _ARG_NAME_BY_SYMBOL.get(token) or token.lower()
            return _ArgumentDraft(name, ArgumentType.PURE_TOKEN, token=token)
        # The token can only be attached to an argument that doesn't already have one.
        alone = len(values) == 1 and values[0].token is None
        draft = values[0] if alone else self._make_block(values)
        draft.token = token
        if not draft.has_explicit_name:
            draft.name = token.lower()
        return draft

    def _parse_value(self) -> _ArgumentDraft:
        """Parse an argument or a group, and its repetition."""
        lexeme = self._next()
        if lexeme == "[":
            draft = self._parse_group("]")
            draft.is_optional = True
        elif lexeme == "(":
            draft = self._parse_group(")")
        elif not lexeme or not lexeme[0].islower():
            self._position -= 1
            self.fail("an argument is missing" if not lexeme else f"{lexeme!r} is not allowed here")
        else:
            draft = self._parse_named_argument(lexeme)
        if self._accept("..."):
            if draft.is_multiple:
                inner = draft
                draft = self._make_block([draft])
                draft.is_optional = inner.is_optional
                inner.is_optional = False
            draft.is_multiple = True
            draft.is_multiple_token = (
                draft.token is not None and draft.type is not ArgumentType.PURE_TOKEN
            )
        return draft

    def _parse_group(self, closing_bracket: str) -> _ArgumentDraft:
        self._depth += 1
        drafts = self.parse_sequence(closing_bracket)
        self._depth -= 1
        if not drafts:
            self.fail("an empty group")
        if not self._accept(closing_bracket):
            self.fail(f"a {closing_bracket!r} is missing")
        return drafts[0] if len(drafts) == 1 else self._make_block(drafts)

    def _parse_named_argument(self, lexeme: str) -> _ArgumentDraft:
        name, _, kind_name = lexeme.partition(":")
        if not _NAME_PATTERN.fullmatch(name):
            self.fail(f"{name!r} is not a valid name")
        kind = _ARGUMENT_TYPE_BY_NAME.get(kind_name) if kind_name else _default_type(name)
        if kind is None:
            self.fail(f"{kind_name!r} is not a valid type")
        if kind not in _GROUP_TYPES:
            return _ArgumentDraft(name, kind)
        if not self._accept("("):
            self.fail(f"a {kind_name} needs parentheses")
        draft = self._parse_group(")")
        if kind is ArgumentType.BLOCK and (draft.type is not kind or draft.has_explicit_name):
            draft = self._make_block([draft])
        if draft.type is not kind:
            self.fail("this is not a valid choice")
        draft.name = name
        draft.has_explicit_name = True
        return draft

    # --- building --------------------------------------------------------------------------------

    def _make_block(self, parts: list[_ArgumentDraft]) -> _ArgumentDraft:
        is_short = len(parts) <= _GENERATED_NAME_PARTS_MAX
        name = "-".join(part.name for part in parts) if is_short else "group"
        return _ArgumentDraft(name, ArgumentType.BLOCK, has_explicit_name=False, children=parts)

    def _make_choice(self, alternatives: list[_ArgumentDraft]) -> _ArgumentDraft:
        name = _ONEOF_NAME_BY_TOKENS.get(frozenset(part.token or "" for part in alternatives))
        if name is None and len(alternatives) <= _GENERATED_NAME_PARTS_MAX:
            name = "-or-".join(part.name for part in alternatives)
        return _ArgumentDraft(
            name or "choice", ArgumentType.ONEOF, has_explicit_name=False, children=alternatives
        )

    def finalize(
        self, drafts: list[_ArgumentDraft], *, are_alternatives: bool = False
    ) -> tuple[Argument, ...]:
        """Convert drafts to `Argument` objects, with names that are unique among siblings."""
        seen: set[tuple[str, str | None]] = set()
        for draft in drafts:
            if not draft.has_explicit_name:
                continue
            # The alternatives of a choice are distinguished by their tokens.
            identity = (draft.name, draft.token if are_alternatives else None)
            if identity in seen:
                self.fail(f"two sibling arguments are named {draft.name!r}")
            seen.add(identity)
        taken = {name for name, _ in seen}
        return tuple(self._finalize_one(draft, taken) for draft in drafts)

    def _finalize_one(self, draft: _ArgumentDraft, taken: set[str]) -> Argument:
        name = draft.name
        if not draft.has_explicit_name:
            number = 1
            while name in taken:
                number += 1
                name = f"{draft.name}-{number}"
            taken.add(name)
        return Argument(
            name,
            draft.type,
            draft.token,
            draft.is_optional,
            draft.is_multiple,
            draft.is_multiple_token,
            self.finalize(draft.children, are_alternatives=draft.type is ArgumentType.ONEOF),
        )


def _default_type(name: str) -> ArgumentType:
    """Infer an argument's type from its name, for declarations that don't specify one."""
    if name.endswith("key"):
        return ArgumentType.KEY
    if name.endswith("pattern"):
        return ArgumentType.PATTERN
    return _DEFAULT_TYPE_BY_ARG_NAME.get(name, ArgumentType.STRING)
