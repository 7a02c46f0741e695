"""Tests of glob patterns: handwritten cases, bounded running time, and random patterns."""

import random
import time
from typing import cast

import pytest

from clustrio.node.values.glob import (
    _match_segments,
    _split_at_stars,
    compile_glob,
    glob_match,
    matches_everything,
)

from ...support.platforms import short_id

CASES = [
    (b"", b"", True),
    (b"", b"a", False),
    (b"*", b"", False),
    (b"**", b"", False),
    (b"*", b"a", True),
    (b"***", b"abc", True),
    (b"a", b"a", True),
    (b"a", b"ab", False),
    (b"ab", b"a", False),
    (b"a*", b"a", True),
    (b"a**", b"a", True),
    (b"a*b", b"ab", True),
    (b"a*b", b"aba", False),
    (b"ab*ba", b"aba", False),
    (b"ab*ba", b"abba", True),
    (b"*a", b"ba", True),
    (b"*a*", b"bab", True),
    (b"*a*", b"b", False),
    (b"?", b"", False),
    (b"?", b"\xff", True),
    (b"??*", b"a", False),
    (b"h?llo", b"hallo", True),
    (b"h[ae]llo", b"hello", True),
    (b"h[ae]llo", b"hillo", False),
    (b"h[^e]llo", b"hello", False),
    (b"h[^e]llo", b"hallo", True),
    (b"[a-c]", b"b", True),
    (b"[c-a]", b"b", True),
    (b"[a-c]", b"d", False),
    (b"[\\a-c]", b"b", False),
    (b"[\\a-c]", b"-", True),
    (b"[a-]", b"_", True),  # A range from "a" to "]", and the class goes on.
    (b"[a-", b"-", True),
    (b"[abc", b"c", True),
    (b"[abc", b"d", False),
    (b"[", b"[", False),
    (b"[^", b"[", True),
    (b"[]", b"]", False),
    (b"[^]", b"]", True),
    (b"[]a]", b"a", False),
    (b"[\\]]", b"]", True),
    (b"[\\", b"\\", True),
    (b"[\\\\]", b"\\", True),
    (b"\\", b"\\", True),
    (b"\\*", b"*", True),
    (b"\\*", b"a", False),
    (b"a\\", b"a\\", True),
    (b"[a-\xff]", b"b", False),  # Signed bytes: 0xff is -1, so this is -1 to 97.
    (b"[a-\xff]", b"\x00", True),
    (b"[\x80-\xff]", b"\xc3", True),
    (b"a\x00*", b"a\x00b", True),
    (b"a.c", b"abc", False),
    (b"a\n*c", b"a\nb\nc", True),
    (b"a?c", b"a\nc", True),
    (b"*[bc]*[bc]?", b"xbxbc", True),
    (b"*[bc]*[bc]?", b"xbxxc", False),
]


@pytest.mark.parametrize(("pattern", "text", "expected"), CASES)
def test_glob_matchers_return_expected_results(pattern: bytes, text: bytes, expected: bool) -> None:
    assert glob_match(pattern, text) is expected
    assert compile_glob(pattern)(text) is expected
    assert _match_segments(_split_at_stars(pattern, False), text) is expected


@pytest.mark.parametrize(
    ("pattern", "text", "expected"),
    [
        (b"FOO*", b"foobar", True),
        (b"foo*", b"FOOBAR", True),
        (b"[A-C]x", b"bX", True),
        (b"[a-c]x", b"BX", True),
        (b"[Z-a]", b"z", False),  # Lowered after the swap: "z" to "a".
        (b"[^q]", b"Q", False),
        (b"[\\q]", b"Q", False),  # An escaped byte in a class keeps its case.
        (b"\\Q", b"q", True),
        (b"_", b"\x7f", False),
    ],
)
def test_glob_match_with_ignore_case(pattern: bytes, text: bytes, expected: bool) -> None:
    assert glob_match(pattern, text, ignore_case=True) is expected


def test_matches_everything_is_true_only_for_single_star() -> None:
    assert matches_everything(b"*")
    assert not matches_everything(b"**")


def test_glob_match_accepts_bytearray() -> None:
    # The type annotations only allow bytes, hence the casts.
    assert not glob_match(b"a", cast("bytes", bytearray(b"b")))
    assert glob_match(b"a", cast("bytes", bytearray(b"a")))


@pytest.mark.parametrize(
    ("pattern", "text"),
    [
        (b"a*" * 500 + b"b", b"a" * 20_000),
        (b"a*" * 5_000 + b"b", b"a" * 2_000),
        (b"*a" * 500 + b"?b*", b"a" * 20_000),
        (b"*[ab]" * 500 + b"c*", b"ab" * 5_000),
        (b"*" * 100_000 + b"b", b"a" * 100_000),
    ],
    ids=short_id,
)
def test_pathological_glob_patterns_take_bounded_time(pattern: bytes, text: bytes) -> None:
    started = time.perf_counter()
    assert glob_match(pattern, text) is False
    assert time.perf_counter() - started < 2.0


@pytest.mark.parametrize(
    ("pattern", "is_match"),
    [
        (b"*a" * 1000, True),
        (b"*a" * 1001, False),
        (b"*a" * 3000, False),
        # A trailing star doesn't count toward the limit.
        (b"a*" * 1001, True),
        (b"a*" * 1002, False),
        (b"a" + b"*" * 3000 + b"a", True),
    ],
)
def test_glob_with_more_than_1000_stars_does_not_match(pattern: bytes, is_match: bool) -> None:
    assert glob_match(pattern, b"a" * 3000) is is_match


def random_pattern(generator: random.Random) -> bytes:
    characters = [
        b"*",
        b"?",
        b"[",
        b"]",
        b"^",
        b"-",
        b"\\",
        b"a",
        b"b",
        b"c",
        b"B",
        b"\xff",
        b"\x80",
    ]
    fragments = [b"[a-c]", b"[^b]", b"[c-a]", b"**", b"\\*", b"[]", b"[^]", b"[\\]a]"]
    return b"".join(generator.choice(characters + fragments) for _ in range(generator.randrange(8)))


def random_texts(generator: random.Random, count: int) -> list[bytes]:
    alphabet = b"aabbccABC-]^[\\*?\xff\x80\x00_"
    return sorted(
        {
            bytes(generator.choice(alphabet) for _ in range(generator.randrange(7)))
            for _ in range(count)
        }
    )


@pytest.mark.parametrize("ignore_case", [False, True])
def test_compiled_glob_agrees_with_segment_matcher(ignore_case: bool) -> None:
    generator = random.Random(11)
    texts = random_texts(generator, 60)
    for _ in range(400):
        pattern = random_pattern(generator)
        segments = _split_at_stars(pattern, ignore_case)
        matcher = compile_glob(pattern, ignore_case)
        for text in texts:
            assert matcher(text) is _match_segments(segments, text), (pattern, text)
