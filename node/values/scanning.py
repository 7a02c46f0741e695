"""Parse the arguments of the SCAN commands: cursors and patterns."""

import re
from functools import lru_cache
from typing import Final

from ...slots.hashing import SLOT_COUNT, key_slot
from ..errors import CommandError
from .glob import Matcher, compile_glob, matches_everything
from .numbers import UNSIGNED_MAXIMUM, parse_integer

#: Larger slots are returned in several steps.
SINGLE_STEP_SLOT_KEYS_MAX: Final = 256
_INVALID_CURSOR: Final = CommandError(b"ERR invalid cursor")
_CURSOR_PATTERN: Final = re.compile(rb"[ \t-\r]*+([+-]?)([0-9]++)")
_GLOB_SPECIAL_CHARS: Final = re.compile(rb"[*?\[\\]")
#: Don't cache longer patterns, which could use too much memory.
_CACHED_PATTERN_MAX_BYTES: Final = 256


def parse_cursor(text: bytes) -> int:
    """Parse a cursor like C, allowing leading spaces and a sign. -1 is still invalid."""
    text = text.partition(b"\0")[0]
    matched = _CURSOR_PATTERN.fullmatch(text)
    if matched is None or (parse_integer(text) or 0) < 0:
        raise _INVALID_CURSOR
    digits = matched[2].lstrip(b"0") or b"0"
    number = int(digits) if len(digits) <= 20 else UNSIGNED_MAXIMUM + 1
    if number > UNSIGNED_MAXIMUM:
        raise _INVALID_CURSOR
    return -number % (UNSIGNED_MAXIMUM + 1) if matched[1] == b"-" else number


def maybe_slot_of_pattern(pattern: bytes) -> int | None:
    """Return the slot of all keys that can match a pattern, or None if it isn't unique."""
    special = _GLOB_SPECIAL_CHARS.search(pattern)
    if special is None:
        return key_slot(pattern)
    fixed = pattern[: special.start()]
    opening = fixed.find(b"{")
    # The hash tag must be complete before the first special character, and not empty.
    if opening < 0 or fixed.find(b"}", opening) <= opening + 1:
        return None
    return key_slot(fixed)


def matcher_and_slot_range(pattern: bytes) -> tuple[Matcher | None, int, int]:
    """Return a key predicate (None if all keys match) and the range of slots to scan."""
    return (
        _parse_scan_pattern_cached
        if len(pattern) <= _CACHED_PATTERN_MAX_BYTES
        else _parse_scan_pattern
    )(pattern)


def _parse_scan_pattern(pattern: bytes) -> tuple[Matcher | None, int, int]:
    if matches_everything(pattern):
        return None, 0, SLOT_COUNT
    slot = maybe_slot_of_pattern(pattern)
    return compile_glob(pattern), *((0, SLOT_COUNT) if slot is None else (slot, slot + 1))


_parse_scan_pattern_cached: Final = lru_cache(64)(_parse_scan_pattern)
