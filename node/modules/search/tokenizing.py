"""Tokenization and number formatting, compatible with RediSearch."""

import re
from functools import lru_cache
from typing import Final

from .stemming import stem

_SEPARATORS: Final = " \t\r\n\v\f\0,./(){}[]:;\\~!@#$%^&*-=+|'`\"<>?"
_SEPARATORS_TO_SPACES: Final = bytes.maketrans(_SEPARATORS.encode(), b" " * len(_SEPARATORS))
#: A backslash escapes a separator, making it part of the word.
_WORD_PATTERN: Final = re.compile(rf"(?:\\.|[^{re.escape(_SEPARATORS)}])++", re.DOTALL)
#: Searching bytes for an int is several times faster than for a one-byte string.
_BACKSLASH: Final = ord("\\")
_BACKSLASH_ESCAPE_PATTERN: Final = re.compile(r"\\(.)", re.DOTALL)

#: The default stop words, which are omitted from documents and queries.
STOP_WORDS: Final = frozenset(
    (
        "a", "an", "and", "are", "as", "at", "be", "but", "by", "for", "if", "in", "into", "is",
        "it", "no", "not", "of", "on", "or", "such", "that", "the", "their", "then", "there",
        "these", "they", "this", "to", "was", "will", "with",
    )
)  # fmt: skip

#: Integers below this are formatted with all their digits.
_EXPONENT_FORMAT_THRESHOLD: Final = 2.0**63

#: Longer words aren't English, and would bloat the stem cache.
_STEMMED_WORD_LENGTH_MAX: Final = 64
_cached_stem: Final = lru_cache(100_000)(stem)


def stem_of(word: str) -> str:
    """Return the stem of a lowercase word."""
    return _cached_stem(word) if len(word) <= _STEMMED_WORD_LENGTH_MAX else word


def decode_lossless(data: bytes) -> str:
    """Decode arbitrary bytes losslessly."""
    return data.decode("utf-8", "surrogateescape")


def encode_lossless(text: str) -> bytes:
    """Reverse `decode_lossless`."""
    return text.encode("utf-8", "surrogateescape")


def decode_for_display(data: bytes) -> str:
    """Decode a name for display in an error message or query plan."""
    return data.decode("utf-8", "replace")


def unescape(text: str) -> str:
    """Remove backslash escapes from a string."""
    return _BACKSLASH_ESCAPE_PATTERN.sub(r"\1", text) if "\\" in text else text


def tokenize(text: bytes) -> list[str]:
    """Split a string into lowercase words."""
    if _BACKSLASH in text:
        return [*map(unescape, _WORD_PATTERN.findall(decode_lossless(text).lower()))]
    words = decode_lossless(text.translate(_SEPARATORS_TO_SPACES)).lower().split(" ")
    return [*filter(None, words)] if "" in words else words


def match_word_at(text: str, position: int) -> re.Match[str] | None:
    """Match the word that starts at a position in a query."""
    return _WORD_PATTERN.match(text, position)


def format_number(number: float) -> bytes:
    """Format a computed number as RediSearch does."""
    is_integer = abs(number) < _EXPONENT_FORMAT_THRESHOLD and number == int(number)
    return b"%d" % number if is_integer else b"%.12g" % number
