"""Tests of LCS against the textbook algorithm and a real Redis server."""

import random

import pytest

from clustrio.node.values.lcs import common_subsequence, lcs_length, lcs_table_fits_max_bulk_len

from .conftest import RedisOracle


def textbook_lcs(left: bytes, right: bytes) -> bytes:
    """Compute the LCS with the textbook algorithm, breaking ties as the `lcs` module specifies."""
    table = [[0] * (len(right) + 1) for _ in range(len(left) + 1)]
    for i, a in enumerate(left):
        for j, b in enumerate(right):
            best = max(table[i][j + 1], table[i + 1][j])
            table[i + 1][j + 1] = table[i][j] + 1 if a == b else best
    i = len(left)
    j = len(right)
    text = bytearray()
    while i and j:
        if left[i - 1] == right[j - 1]:
            text.append(left[i - 1])
            i, j = i - 1, j - 1
        elif table[i - 1][j] > table[i][j - 1]:
            i -= 1
        else:
            j -= 1
    return bytes(text[::-1])


def random_pair(generator: random.Random) -> tuple[bytes, bytes]:
    alphabet = generator.choice([b"a", b"ab", b"abcd", bytes(range(256))])
    left, right = (
        bytes(generator.choice(alphabet) for _ in range(generator.randrange(40))) for _ in range(2)
    )
    return left, right


def test_lcs_matches_textbook_algorithm() -> None:
    generator = random.Random(61)
    for _ in range(150):
        left, right = random_pair(generator)
        assert common_subsequence(left, right).text == textbook_lcs(left, right)


def test_lcs_handles_long_strings() -> None:
    generator = random.Random(62)
    left, right = (bytes(generator.choices(b"abcd", k=3000)) for _ in range(2))
    found = common_subsequence(left, right)
    assert found.length == lcs_length(left, right) > 1800


@pytest.mark.parametrize(
    ("left_size", "right_size", "expected"), [(0, 0, True), (9, 9, True), (9, 10, False)]
)
def test_lcs_memory_limit_counts_four_bytes_per_cell(
    left_size: int, right_size: int, expected: bool
) -> None:
    assert lcs_table_fits_max_bulk_len(left_size, right_size, 400) is expected


@pytest.mark.redis_model
def test_lcs_memory_limit_matches_redis(oracle: RedisOracle) -> None:
    oracle("FLUSHALL")
    default = oracle("CONFIG", "GET", "proto-max-bulk-len")
    assert isinstance(default, list)
    limit = 1024 * 1024
    oracle("CONFIG", "SET", "proto-max-bulk-len", limit)
    try:
        for left_size, right_size in [(511, 511), (511, 512), (1023, 255), (1023, 256)]:
            oracle("MSET", "a", b"x" * left_size, "b", b"x" * right_size)
            accepted = oracle("LCS", "a", "b", "LEN") == min(left_size, right_size)
            assert accepted is lcs_table_fits_max_bulk_len(left_size, right_size, limit)
    finally:
        oracle("CONFIG", "SET", "proto-max-bulk-len", default[1])
