"""Tests of parsing and formatting numbers: fixed cases, round trips, and comparisons with a real
Redis server.
"""

import math
import random

import pytest

from clustrio.node.values.numbers import (
    format_bytes_for_humans,
    format_double_17g,
    format_double_for_listpack,
    format_double_shortest,
    format_long_double,
    parse_float,
    parse_float_loosely,
    parse_integer,
    parse_long_double,
    parse_unsigned,
)

from .conftest import RedisOracle, random_double, random_number_text


def test_parsing_long_number_with_invalid_suffix_takes_linear_time() -> None:
    assert parse_float(b"1" * 1_000_000 + b"x") is None
    assert parse_float_loosely(b"1" * 1_000_000 + b"x") is None
    assert parse_unsigned(b" " * 1_000_000 + b"x") is None


@pytest.mark.parametrize(
    ("value", "seventeen", "stored", "shortest"),
    [
        (0.0, b"0", b"0", b"0"),
        (-0.0, b"-0", b"-0", b"-0"),
        (3.0, b"3", b"3", b"3"),
        (-3.0, b"-3", b"-3", b"-3"),
        (3.1, b"3.1000000000000001", b"3.1000000000000001", b"3.1"),
        (1e16, b"10000000000000000", b"10000000000000000", b"10000000000000000"),
        (1e17, b"1e+17", b"100000000000000000", b"100000000000000000"),
        (2.0**62, b"4.6116860184273879e+18", b"4611686018427387904", b"4611686018427387904"),
        (2.0**63, b"9.2233720368547758e+18", b"9.2233720368547758e+18", b"9223372036854776000"),
        (1e19, b"1e+19", b"1e+19", b"1e+19"),
        (1.5e20, b"1.5e+20", b"1.5e+20", b"1.5e+20"),
        (1e-6, b"9.9999999999999995e-07", b"9.9999999999999995e-07", b"0.000001"),
        (1e-7, b"9.9999999999999995e-08", b"9.9999999999999995e-08", b"1e-7"),
        (123.4567891, b"%.17g" % 123.4567891, b"%.17g" % 123.4567891, b"123.4567891"),
        (0.5, b"0.5", b"0.5", b"0.5"),
        (1e-100, b"1e-100", b"1e-100", b"1e-100"),
        (math.inf, b"inf", b"inf", b"inf"),
        (-math.inf, b"-inf", b"-inf", b"-inf"),
        (math.nan, b"nan", b"nan", b"nan"),
        (1.7976931348623157e308,) + (b"1.7976931348623157e+308",) * 3,
    ],
)
def test_double_formatters_produce_expected_text(
    value: float, seventeen: bytes, stored: bytes, shortest: bytes
) -> None:
    assert format_double_17g(value) == seventeen
    assert format_double_for_listpack(value) == stored
    assert format_double_shortest(value) == shortest


def test_every_double_format_round_trips() -> None:
    generator = random.Random(21)
    for _ in range(3000):
        value = random_double(generator)
        for formatter in (format_double_17g, format_double_for_listpack, format_double_shortest):
            assert parse_float(formatter(value)) == value


@pytest.mark.parametrize(
    ("size_bytes", "expected"),
    [
        (0, b"0B"),
        (1023, b"1023B"),
        (1024, b"1.00K"),
        (1536, b"1.50K"),
        (1024**2 - 1, b"1024.00K"),
        (1024**2, b"1.00M"),
        (5 * 1024**3 // 2, b"2.50G"),
        (1024**4, b"1.00T"),
        (1024**5, b"1.00P"),
        (1024**6, b"1152921504606846976B"),
    ],
)
def test_format_bytes_for_humans_uses_binary_units(size_bytes: int, expected: bytes) -> None:
    assert format_bytes_for_humans(size_bytes) == expected


def _is_out_of_double_range(text: bytes) -> bool:
    return text[-3:].isdigit() and parse_float_loosely(text) in (0, math.inf, -math.inf)


@pytest.mark.redis_model
@pytest.mark.slow
def test_score_parsing_and_formatting_match_redis(oracle: RedisOracle) -> None:
    generator = random.Random(22)
    oracle("FLUSHALL")
    texts = [random_number_text(generator) for _ in range(4000)]
    texts = [text for text in texts if not text.startswith(b"xx")]  # An option of ZADD.
    # Redis rounds some of the numbers that are out of range and refuses the others; we refuse all.
    texts = [
        text for text in texts if parse_float(text) is not None or not _is_out_of_double_range(text)
    ]
    commands: list[tuple[bytes | str | int, ...]] = []
    for text in texts:
        commands += [("ZINCRBY", "z", text, "m"), ("ZSCORE", "z", "m"), ("DEL", "z")]
    replies = oracle.pipeline(commands)
    accepted = 0
    for index, text in enumerate(texts):
        added, score, _ = replies[3 * index : 3 * index + 3]
        value = parse_float(text)
        if value is None:
            assert added == "ERR value is not a valid float", text
        else:
            accepted += 1
            # Redis' algorithm occasionally produces one more digit.
            assert isinstance(added, bytes)
            assert float(added) == value, text
            assert len(added) <= len(format_double_shortest(value)) + 1, text
            assert score == added or not value, text
    assert 1000 < accepted < 3900


@pytest.mark.redis_model
@pytest.mark.slow
def test_score_range_bound_parsing_matches_redis(oracle: RedisOracle) -> None:
    generator = random.Random(23)
    oracle("FLUSHALL")
    scores = [-math.inf, -1e300, -1e20, -100.0, -1.0, -1e-320, 0.0, 1e-320, 1e-5, 0.25, 1.0, 5.0]
    scores += [9.0, 11.0, 12.0, 16.0, 99.0, 1000.0, 1e9, 1e20, 1e100, 1e300, math.inf]
    for score in scores:
        oracle("ZADD", "z", format_double_17g(score), format_double_17g(score))
    texts = [random_number_text(generator) for _ in range(3000)]
    replies = oracle.pipeline([("ZCOUNT", "z", text, "inf") for text in texts])
    for text, reply in zip(texts, replies, strict=True):
        value = parse_float_loosely(text)
        if value is None:
            assert reply == "ERR min or max is not a float", text
        else:
            assert reply == sum(score >= value for score in scores), text


@pytest.mark.redis_model
@pytest.mark.slow
def test_integer_parsing_matches_redis(oracle: RedisOracle) -> None:
    generator = random.Random(25)
    oracle("FLUSHALL")
    texts = [random_number_text(generator) for _ in range(2000)]
    texts += [b"%d" % (sign * (2**63) + near) for sign in (1, -1) for near in range(-3, 3)]
    commands: list[tuple[bytes | str | int, ...]] = []
    for text in texts:
        commands += [("INCRBY", "n", text), ("DEL", "n")]
    replies = oracle.pipeline(commands)
    for text, reply in zip(texts, replies[::2], strict=True):
        value = parse_integer(text)
        expected = "ERR value is not an integer or out of range" if value is None else value
        assert reply == expected, text


@pytest.mark.redis_model
@pytest.mark.slow
def test_stream_id_parsing_matches_redis(oracle: RedisOracle) -> None:
    generator = random.Random(26)
    oracle("FLUSHALL")
    extra = [b"007", b"+7", b" 7", b"7 ", b"18446744073709551615", b"18446744073709551616"]
    texts = [random_number_text(generator) for _ in range(1500)] + extra * 3
    texts = [text for text in texts if b"-" not in text and text not in (b"", b"+", b"0", b"*")]
    commands: list[tuple[bytes | str | int, ...]] = []
    for text in texts:
        commands += [("XADD", "s", text, "f", "v"), ("DEL", "s")]
    replies = oracle.pipeline(commands)
    for text, reply in zip(texts, replies[::2], strict=True):
        value = parse_unsigned(text) if len(text) < 128 else None
        if value is None:
            assert reply == "ERR Invalid stream ID specified as stream command argument", text
        elif value == 0:
            assert reply == "ERR The ID specified in XADD must be greater than 0-0", text
        else:
            assert reply == b"%d-0" % value, text


def test_largest_long_double_is_formatted_with_all_digits() -> None:
    largest = parse_long_double(b"0xf.fffffffffffffffp16380")
    assert largest is not None
    text = format_long_double(largest)
    assert len(text) == 4933
    assert text.startswith(
        b"1189731495357231765021263853030970205169063322294624200440323733891737"
    )
    assert parse_long_double(text) == largest
    assert parse_long_double(b"0xf.fffffffffffffff8p16380") is None
