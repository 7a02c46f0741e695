"""Match glob patterns exactly as Redis does, in bounded time.

This is used by KEYS, SCAN, PSUBSCRIBE, CONFIG GET, ACL rules and every other command that takes a
pattern. It supports `*`, `?`, `[...]`, `[^...]`, `a-z` and backslash escapes.

* A pattern is split at its stars into *segments*. Each element of a segment matches exactly one
  byte, so the leftmost match of a segment is always the best one, and no star is ever retried. The
  worst case is O(len(pattern) * len(text)), without recursion or backtracking (CVE-2022-36021,
  CVE-2024-31228).
* Redis recurses once per star and stops after 1000 levels, so a pattern with more stars matches
  nothing.
* Only the empty pattern matches the empty string. Even `*` doesn't, because Redis exits its loop
  before it reaches the star. KEYS and SCAN therefore check `matches_everything` first and skip
  matching.
* In a range, bytes above 127 are compared as signed values, like `char` on x86.
* An unterminated character class extends to the end of the pattern, a trailing backslash matches
  itself, `[]` matches nothing and `[^]` matches any byte.
"""

import re
from collections.abc import Callable
from functools import lru_cache

Matcher = Callable[[bytes], bool]

# One element of a segment: the bytes that it matches, in ascending order.
_AllowedBytes = bytes
_StarFreeSegment = tuple[_AllowedBytes, ...]

_ANY_BYTE: _AllowedBytes = bytes(range(256))
_STAR = 0x2A
_QUESTION_MARK = 0x3F
_OPEN_BRACKET = 0x5B
_CLOSE_BRACKET = 0x5D
_BACKSLASH = 0x5C
_DASH = 0x2D

#: Patterns with more stars match nothing; a final star doesn't count.
_STARS_MAX = 1000
#: A parsed pattern that never matches.
_NEVER_MATCHES: list[_StarFreeSegment] = [(b"",)]

# Longer patterns are neither cached nor compiled: compiling would cost more than it saves.
_LONGEST_COMPILED_PATTERN = 2048


def glob_match(pattern: bytes, text: bytes, ignore_case: bool = False) -> bool:
    """Return whether `pattern` matches all of `text`."""
    return compile_glob(pattern, ignore_case)(text)


def matches_everything(pattern: bytes) -> bool:
    """Return whether KEYS and SCAN skip filtering for this pattern."""
    return pattern == b"*"


def compile_glob(pattern: bytes, ignore_case: bool = False) -> Matcher:
    """Compile a pattern to a predicate, which is faster for matching many strings."""
    if len(pattern) > _LONGEST_COMPILED_PATTERN:
        segments = _split_at_stars(pattern, ignore_case)
        return lambda text: _match_segments(segments, text)
    return _compile_short_pattern(bytes(pattern), ignore_case)


@lru_cache(maxsize=16)
def glob_table(pattern: bytes) -> bytes:
    """Return a row of 256 bytes for each element of a short pattern, for the compiled core.

    A row has 1 at each byte that the element matches, and otherwise 0. A star is a row of stars.
    """
    segments = _split_at_stars(pattern, ignore_case=False)
    return (b"*" * 256).join(b"".join(map(_table_row, segment)) for segment in segments)


@lru_cache(maxsize=512)
def _table_row(element: _AllowedBytes) -> bytes:
    return bytes(byte in element for byte in range(256))


@lru_cache(maxsize=512)
def _compile_short_pattern(pattern: bytes, ignore_case: bool) -> Matcher:
    segments = _split_at_stars(pattern, ignore_case)
    if len(segments) == 1:
        return _starless_matcher(segments[0])
    first, *middle, last = segments
    if not any(segments):
        return bool  # The pattern is all stars, so any non-empty string matches.
    if not middle and _is_literal(first) and _is_literal(last):
        return _prefix_suffix_matcher(b"".join(first), b"".join(last))
    return _general_matcher(first, middle, last)


def _starless_matcher(segment: _StarFreeSegment) -> Matcher:
    if _is_literal(segment):
        literal = b"".join(segment)
        return lambda text: text == literal
    full_match = _compile_segment_regex(segment).fullmatch
    return lambda text: full_match(text) is not None


def _prefix_suffix_matcher(prefix: bytes, suffix: bytes) -> Matcher:
    if not suffix:
        return lambda text: text.startswith(prefix)
    if not prefix:
        return lambda text: text.endswith(suffix)
    shortest = len(prefix) + len(suffix)
    return lambda text: len(text) >= shortest and text.startswith(prefix) and text.endswith(suffix)


def _general_matcher(
    first: _StarFreeSegment, middle: list[_StarFreeSegment], last: _StarFreeSegment
) -> Matcher:
    shortest = len(first) + sum(map(len, middle)) + len(last)
    first_length = len(first)
    last_length = len(last)
    starts = _compile_segment_regex(first).match
    ends = _compile_segment_regex(last).match
    finders = [_make_segment_finder(segment) for segment in middle]

    def matcher(text: bytes) -> bool:
        limit = len(text) - last_length
        if len(text) < shortest or not starts(text) or not ends(text, limit):
            return False
        position = first_length
        for find in finders:
            position = find(text, position, limit)
            if position < 0:
                return False
        return True

    return matcher


def _make_segment_finder(segment: _StarFreeSegment) -> Callable[[bytes, int, int], int]:
    """Build a search function that returns the end of the leftmost match, or -1."""
    length = len(segment)
    if _is_literal(segment):
        literal = b"".join(segment)

        def find_literal(text: bytes, start: int, end: int) -> int:
            position = text.find(literal, start, end)
            return position if position < 0 else position + length

        return find_literal
    search = _compile_segment_regex(segment).search

    def find_expression(text: bytes, start: int, end: int) -> int:
        found = search(text, start, end)
        return -1 if found is None else found.end()

    return find_expression


def _is_literal(segment: _StarFreeSegment) -> bool:
    return all(len(element) == 1 for element in segment)


def _compile_segment_regex(segment: _StarFreeSegment) -> re.Pattern[bytes]:
    """Compile a segment to a fixed-length regular expression, which can't backtrack."""
    return re.compile(b"".join(map(_allowed_bytes_regex, segment)), re.DOTALL)


def _allowed_bytes_regex(element: _AllowedBytes) -> bytes:
    if element == _ANY_BYTE:
        return b"."
    if not element:
        return b"(?!)"
    if len(element) == 1:
        return re.escape(element)
    return b"[" + b"".join(b"\\x%02x" % byte for byte in element) + b"]"


def _match_segments(segments: list[_StarFreeSegment], text: bytes) -> bool:
    """Match without compiling: find the leftmost match of each segment in turn."""
    if len(segments) == 1:
        return len(text) == len(segments[0]) and _matches_at(segments[0], text, 0)
    first, *middle, last = segments
    limit = len(text) - len(last)
    if not text or limit < len(first):
        return False
    if not (_matches_at(first, text, 0) and _matches_at(last, text, limit)):
        return False
    position = len(first)
    for segment in middle:
        while position + len(segment) <= limit and not _matches_at(segment, text, position):
            position += 1
        position += len(segment)
        if position > limit:
            return False
    return True


def _matches_at(segment: _StarFreeSegment, text: bytes, position: int) -> bool:
    return all(
        byte in element
        for byte, element in zip(text[position : position + len(segment)], segment, strict=True)
    )


def _split_at_stars(pattern: bytes, ignore_case: bool) -> list[_StarFreeSegment]:
    """Split a pattern at its stars; adjacent stars count as one."""
    segments: list[_StarFreeSegment] = []
    elements: list[_AllowedBytes] = []
    index = 0
    while index < len(pattern):
        byte = pattern[index]
        if byte == _STAR:
            while pattern[index + 1 : index + 2] == b"*":
                index += 1
            segments.append(tuple(elements))
            elements = []
        elif byte == _QUESTION_MARK:
            elements.append(_ANY_BYTE)
        elif byte == _OPEN_BRACKET:
            element, index = _parse_character_class(pattern, index + 1, ignore_case)
            elements.append(element)
        else:
            if byte == _BACKSLASH and index + 1 < len(pattern):
                index += 1
            elements.append(_allowed_bytes_for_literal(pattern[index], ignore_case))
        index += 1
    segments.append(tuple(elements))
    inner_stars = len(segments) - 1 if elements else len(segments) - 2
    return segments if inner_stars <= _STARS_MAX else _NEVER_MATCHES


def _parse_character_class(
    pattern: bytes, index: int, ignore_case: bool
) -> tuple[_AllowedBytes, int]:
    """Parse a character class after its `[`, and return its bytes and its end index."""
    size = len(pattern)
    negated = pattern[index : index + 1] == b"^"
    if negated:
        index += 1
    accepted: set[int] = set()
    while index < size:
        byte = pattern[index]
        if byte == _BACKSLASH and index + 1 < size:
            index += 1
            accepted.add(pattern[index])  # Redis compares escaped bytes case-sensitively.
        elif byte == _CLOSE_BRACKET:
            break
        elif index + 2 < size and pattern[index + 1] == _DASH:
            accepted.update(_bytes_in_range(byte, pattern[index + 2], ignore_case))
            index += 2
        else:
            accepted.update(_allowed_bytes_for_literal(byte, ignore_case))
        index += 1
    else:
        index -= 1
    if negated:
        accepted = set(range(256)) - accepted
    return bytes(sorted(accepted)), index


@lru_cache(maxsize=512)
def _allowed_bytes_for_literal(byte: int, ignore_case: bool) -> _AllowedBytes:
    element = bytes((byte,))
    if ignore_case and element.isalpha():
        return element.upper() + element.lower()
    return element


def _bytes_in_range(start: int, end: int, ignore_case: bool) -> set[int]:
    low, high = sorted((_to_signed_byte(start), _to_signed_byte(end)))
    if ignore_case:
        # Like Redis, lowercase the bounds after sorting them, so [Z-a] becomes z-a, which is empty.
        low, high = _lower(low), _lower(high)
        return {byte for byte in range(256) if low <= _lower(_to_signed_byte(byte)) <= high}
    return {byte for byte in range(256) if low <= _to_signed_byte(byte) <= high}


def _to_signed_byte(byte: int) -> int:
    return byte - 256 if byte > 127 else byte


def _lower(value: int) -> int:
    return value + 32 if 65 <= value <= 90 else value
