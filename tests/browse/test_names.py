"""Keys as text, and the patterns that are found in them."""

from collections import Counter
from random import Random

import pytest

from clustrio.tools.browse.names import bytes_of, glob_of, matching, parts_of, patterns_of, shown


def patterns(keys: list[bytes]) -> Counter[str]:
    return Counter(patterns_of([parts_of(key) for key in keys]))


def test_any_bytes_can_be_shown_and_typed_again(seed: int) -> None:
    random = Random(seed)
    pieces = [b"\\", b"x", b"5c", b"ff", b"\xff", b"\0", "é\u202e".encode(), b"\xed\xa0\x80", b"*:"]
    for _ in range(1000):
        data = b"".join(random.choices(pieces, k=random.randrange(6)))
        assert shown(data).isprintable()
        assert bytes_of(shown(data)) == data
        assert list(matching("".join(parts_of(data)), [data])) == [data]
    assert shown('café \\" \u202e'.encode()) == 'café \\" \\xe2\\x80\\xae'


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
def test_what_is_clearly_an_id_becomes_a_star(key: bytes, pattern: str) -> None:
    assert patterns([key]) == {pattern: 1}


def test_many_different_parts_are_ids_unless_they_are_frequent_or_prefixes() -> None:
    words = [bytes([103 + n % 20, 103 + n // 20]) for n in range(100)]
    keys = [b"search:%b:page:1" % word for word in words] + [b"search:index:page:1"] * 30
    keys += [b"k%d" % n for n in range(50)] + [word + b":config" for word in words[:30]]
    found = patterns(keys)
    assert found.most_common(3) == [
        ("search:*:page:*", 100),
        ("k*", 50),
        ("search:index:page:*", 30),
    ]
    assert found["gg:config"] == 1


def test_only_the_star_is_special_in_a_pattern() -> None:
    assert glob_of("a[1]?\\x2a*\\xff") == b"a\\[1\\]\\?\\**\xff"
    assert list(matching("a*b*b", [b"ab", b"abb", b"axbxb", b"abbx", b"b"])) == [b"abb", b"axbxb"]
    assert list(matching("a*a", [b"a", b"aa"])) == [b"aa"]
    assert list(matching("*a" * 30 + "b", [b"a" * 5000])) == []
