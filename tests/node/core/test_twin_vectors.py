"""Vector search in both cores, checked against a brute-force search in Python lists."""

import struct
from array import array
from concurrent.futures import ThreadPoolExecutor
from math import inf, nan
from operator import mul
from random import Random
from typing import Any

import pytest

from clustrio.node.core import plain


@pytest.fixture(params=["plain", "compiled"])
def core(request: pytest.FixtureRequest) -> Any:
    if request.param == "compiled":
        return pytest.importorskip("clustrio.node.core.compiled")
    pytest.importorskip("numpy")
    return plain


def vector_of(rows: Any, numbers: list[Any], kind: str = "f") -> Any:
    return rows.parse_vector(struct.pack(f"<{len(numbers)}{kind}", *numbers), kind.encode())


@pytest.mark.parametrize("kind", "dfeb")
@pytest.mark.parametrize("metric", [b"L2", b"IP"])
def test_nearest_vectors_match_brute_force_search(
    core: Any, metric: bytes, kind: str, seed: int
) -> None:
    """Small integers avoid rounding errors and produce many ties."""
    random = Random(seed)
    size = random.choice((1, 3, 16, 17, 100, 1500))
    rows = core.Vectors(size, metric, is_wide=kind == "d")
    stored: dict[int, tuple[int, list[int]]] = {}
    for number in range(1, 300):
        numbers = random.choices(range(-3, 4), k=size)
        stored[number] = rows.add(number, vector_of(rows, numbers, kind)), numbers
        if random.random() < 0.3:
            rows.remove(stored.pop(random.choice([*stored]))[0])
    query = random.choices(range(-3, 4), k=size)
    distances = {
        number: sum((a - b) ** 2 if metric == b"L2" else -a * b for a, b in pairs)
        + (metric == b"IP")
        for number, (_, numbers) in stored.items()
        for pairs in [zip(numbers, query, strict=True)]
    }
    for count in (None, 0, 1, 7, 100, 2**70):
        for among in (None, [], random.sample([*stored], 60)):
            radius = random.choice((inf, random.choice([*distances.values()])))
            newest = random.choice((250, 300))
            row_indexes = (
                None if among is None else array("I", [stored[n][0] for n in among]).tobytes()
            )
            ranked = sorted((distances[n], n) for n in (stored if among is None else among))
            expected = [(n, each) for each, n in ranked if each <= radius and n <= newest][:count]
            found = rows.nearest(vector_of(rows, query, kind), row_indexes, newest, count, radius)
            assert [*found.items()] == expected


@pytest.mark.parametrize("metric", [b"IP", b"COSINE"])
@pytest.mark.parametrize("kind", "feEbB")
def test_vector_element_types_decode_identically_in_both_cores(
    metric: bytes, kind: str, seed: int
) -> None:
    pytest.importorskip("numpy")
    cores: Any = plain, pytest.importorskip("clustrio.node.core.compiled")
    both = [each.Vectors(2, metric, is_wide=False) for each in cores]
    random = Random(seed)
    for _ in range(2000):
        data = random.randbytes(2 * struct.calcsize(kind.replace("E", "e")))
        ours, theirs = (array("f", each.parse_vector(data, kind.encode())[:8]) for each in both)
        assert repr(ours) == repr(theirs)


def test_vector_with_nan_has_infinite_distance(core: Any) -> None:
    rows = core.Vectors(1, b"L2", is_wide=False)
    for number, value in enumerate((nan, 3e38, 2), 1):
        rows.add(number, vector_of(rows, [value]))
    assert rows.nearest(vector_of(rows, [0]), None, 3, 2, inf) == {3: 4, 1: inf}


def test_vectors_reject_wrong_sizes_and_tolerate_invalid_row_indexes(core: Any) -> None:
    rows = core.Vectors(3, b"L2", is_wide=False)
    query = vector_of(rows, [0, 0, 0])
    assert rows.nearest(query, bytes(4), 1, None, inf) == {}
    for data, kind in ((bytes(8), b"f"), (bytes(13), b"f"), (bytes(24), b"d"), (bytes(3), b"e")):
        with pytest.raises(ValueError, match=r"length|size"):
            rows.parse_vector(data, kind)
    with pytest.raises(ValueError, match=r"length|size"):
        rows.add(1, bytes(4))
    with pytest.raises(ValueError, match=r"length|size"):
        rows.nearest(bytes(4), None, 1, 1, inf)
    with pytest.raises(IndexError):
        rows.remove(0)
    row_indexes = array("I", [1, 2**32 - 1, rows.add(1, query), 2**20]).tobytes()
    assert rows.nearest(query, row_indexes, 1, None, inf) == {1: 0}


@pytest.mark.parametrize("size", [8, 64, 72, 200, 4096])
def test_dot_products_with_rows_computes_products_and_hamming_distances(
    core: Any, size: int, seed: int
) -> None:
    random = Random(seed)
    rows = [b"\x80" * size, *(random.randbytes(size) for _ in range(70))]
    for row in rows[:2]:
        products = [sum(map(mul, array("b", each), array("b", row), strict=True)) for each in rows]
        bits = [(int.from_bytes(each) ^ int.from_bytes(row)).bit_count() for each in rows]
        for are_bits, expected in ((False, products), (True, bits)):
            found = core.dot_products_with_rows(b"".join(rows), row, are_bits=are_bits)
            assert found == array("f", expected).tobytes()
    assert core.dot_products_with_rows(b"", rows[0], are_bits=False) == b""
    for data, row, are_bits in ((b"abc", b"ab", False), (b"a", b"", False), (b"a", b"a", True)):
        with pytest.raises(ValueError, match=r"length|size"):
            core.dot_products_with_rows(data, row, are_bits=are_bits)


def test_vector_search_stays_correct_during_concurrent_changes(core: Any) -> None:
    rows = core.Vectors(512, b"L2", is_wide=False)
    row_indexes = {n: rows.add(n, vector_of(rows, [n % 50] * 512)) for n in range(1, 1001)}
    origin = vector_of(rows, [0] * 512)
    with ThreadPoolExecutor(1) as pool:
        searches = [pool.submit(rows.nearest, origin, None, 1000, None, inf) for _ in range(20)]
        for number in range(1001, 9000):
            rows.add(number, origin)
            if number % 16 == 0:
                rows.remove(row_indexes.popitem()[1])
        for search in searches:
            found = search.result()
            assert max(found) <= 1000
            assert {n: found[n] for n in row_indexes} == {
                n: 512 * (n % 50) ** 2 for n in row_indexes
            }
