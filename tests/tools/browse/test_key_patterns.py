"""Tests for displaying key names as text and grouping them into patterns."""

from collections import Counter
from random import Random

import pytest

from clustrio.tools.browse.names import (
    detect_patterns,
    escape_bytes,
    matching_keys,
    pattern_to_glob,
    split_key_segments,
    unescape_bytes,
)


def count_patterns(keys: list[bytes]) -> Counter[str]:
    return Counter(detect_patterns([split_key_segments(key) for key in keys]))


def test_escaped_key_names_are_printable_and_round_trip(seed: int) -> None:
    random = Random(seed)
    chunks = [b"\\", b"x", b"5c", b"ff", b"\xff", b"\0", "é\u202e".encode(), b"\xed\xa0\x80", b"*:"]
    for _ in range(1000):
        data = b"".join(random.choices(chunks, k=random.randrange(6)))
        assert escape_bytes(data).isprintable()
        assert unescape_bytes(escape_bytes(data)) == data
        assert list(matching_keys("".join(split_key_segments(data)), [data])) == [data]
    assert escape_bytes('café \\" \u202e'.encode()) == 'café \\" \\xe2\\x80\\xae'


@pytest.mark.parametrize(
    ("key", "pattern"),
    [
        (b"user:12:cart", "user:*:cart"),
        (b"api/v2/7", "api/v2/*"),
        (b"{42}:mail-7", "{*}:mail-*"),
        (b"s:123e4567-e89b-12d3-a456-426614174000", "s:*"),
        (b"sess_9f86d081884c", "sess_*"),
        (b"rate:10.4.0.17", "rate:*"),
        (b"thumb:ab\xff:\x01", "thumb:*"),
        (b"a*b", "a\\x2ab"),
        (b"", ""),
    ],
)
def test_key_pattern_replaces_obvious_ids_with_wildcard(key: bytes, pattern: str) -> None:
    assert count_patterns([key]) == {pattern: 1}


def test_key_pattern_wildcards_varied_segments_unless_frequent_or_prefix() -> None:
    words = [bytes([103 + n % 20, 103 + n // 20]) for n in range(100)]
    keys = [b"search:%b:page:1" % word for word in words] + [b"search:index:page:1"] * 30
    keys += [b"k%d" % n for n in range(50)] + [word + b":config" for word in words[:30]]
    found = count_patterns(keys)
    assert found.most_common(3) == [
        ("search:*:page:*", 100),
        ("k*", 50),
        ("search:index:page:*", 30),
    ]
    assert found["gg:config"] == 1


def test_asterisk_is_only_wildcard_in_data_browser_key_patterns() -> None:
    assert pattern_to_glob("a[1]?\\x2a*\\xff") == b"a\\[1\\]\\?\\**\xff"
    assert list(matching_keys("a*b*b", [b"ab", b"abb", b"axbxb", b"abbx", b"b"])) == [
        b"abb",
        b"axbxb",
    ]
    assert list(matching_keys("a*a", [b"a", b"aa"])) == [b"aa"]
    assert list(matching_keys("*a" * 30 + "b", [b"a" * 5000])) == []
