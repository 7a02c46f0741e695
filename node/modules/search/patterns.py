"""Patterns for words and tags: `wor*`, `*ord`, `*or*`, `w'w?r*'` and `%wrod%`."""

import re
from collections.abc import Callable
from fnmatch import translate
from functools import partial
from operator import methodcaller
from typing import Final

from ....extension import Error

_ESCAPED_OR_BRACKET: Final = re.compile(r"\\(.)|(\[)", re.DOTALL)
#: Longer patterns would be too slow to compile or match.
_PATTERN_LENGTH_MAX: Final = 256


class Pattern:
    """A pattern that matches words."""

    def __init__(self, kind: str, text: str, max_edits: int = 0) -> None:
        """`kind` is PREFIX, SUFFIX, INFIX, WILDCARD or FUZZY. Raise Error if `text` is too long."""
        self.kind = kind
        self.text = text
        if kind in ("WILDCARD", "FUZZY") and len(text) > _PATTERN_LENGTH_MAX:
            raise Error(f"a pattern can have at most {_PATTERN_LENGTH_MAX} characters")
        self.matches: Callable[[str], object]
        if kind == "FUZZY":
            self.matches = partial(_is_within_edit_distance, max_edits, text)
        elif kind == "WILDCARD":
            glob = _ESCAPED_OR_BRACKET.sub(_escape_for_fnmatch, text)
            self.matches = re.compile(translate(glob)).match
        else:
            test = {"PREFIX": "startswith", "SUFFIX": "endswith", "INFIX": "__contains__"}[kind]
            self.matches = methodcaller(test, text)

    def __str__(self) -> str:
        before = "*" if self.kind in ("SUFFIX", "INFIX") else ""
        after = "*" if self.kind in ("PREFIX", "INFIX") else ""
        return f"{self.kind}{{{before}{self.text}{after}}}"


def _escape_for_fnmatch(found: re.Match[str]) -> str:
    character = found[1] or found[2]
    return f"[{character}]" if character in "*?[" else character


def make_affix_pattern(text: str, *, is_prefix: bool, is_suffix: bool) -> str | Pattern:
    """Return a prefix, suffix or infix pattern, or `text` itself if neither flag is set."""
    if not (is_prefix or is_suffix):
        return text
    if is_prefix and is_suffix:
        return Pattern("INFIX", text)
    return Pattern("PREFIX" if is_prefix else "SUFFIX", text)


def _is_within_edit_distance(max_edits: int, one: str, other: str) -> bool:
    """Return whether the edit distance between two words is at most `max_edits`."""
    if abs(len(one) - len(other)) > max_edits:
        return False
    if not max_edits:
        return one == other
    index = 0
    end = min(len(one), len(other))
    while index < end and one[index] == other[index]:
        index += 1
    return index == end or any(
        _is_within_edit_distance(max_edits - 1, one[index + first :], other[index + second :])
        for first, second in ((1, 1), (1, 0), (0, 1))
    )
