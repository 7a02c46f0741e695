"""The compiled search for vectors and the plain one, beside a search with lists."""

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
    return rows.vector_of(struct.pack(f"<{len(numbers)}{kind}", *numbers), kind.encode())


@pytest.mark.parametrize("kind", "dfeb")
@pytest.mark.parametrize("metric", [b"L2", b"IP"])
def test_the_nearest_are_those_of_a_sorted_list(
    core: Any, metric: bytes, kind: str, seed: int
) -> None:
    """With small whole numbers, nothing is rounded, and many distances are equal."""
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
            places = None if among is None else array("I", [stored[n][0] for n in among]).tobytes()
            wanted = sorted((distances[n], n) for n in (stored if among is None else among))
            expected = [(n, each) for each, n in wanted if each <= radius and n <= newest][:count]
            found = rows.nearest(vector_of(rows, query, kind), places, newest, count, radius)
            assert [*found.items()] == expected


@pytest.mark.parametrize("metric", [b"IP", b"COSINE"])
@pytest.mark.parametrize("kind", "feEbB")
def test_both_cores_read_all_numbers_alike(metric: bytes, kind: str, seed: int) -> None:
    pytest.importorskip("numpy")
    cores: Any = plain, pytest.importorskip("clustrio.node.core.compiled")
    both, random = [each.Vectors(2, metric, is_wide=False) for each in cores], Random(seed)
    for _ in range(2000):
        data = random.randbytes(2 * struct.calcsize(kind.replace("E", "e")))
        ours, theirs = (array("f", each.vector_of(data, kind.encode())[:8]) for each in both)
        assert repr(ours) == repr(theirs)


def test_what_is_no_number_is_infinitely_far(core: Any) -> None:
    rows = core.Vectors(1, b"L2", is_wide=False)
    for number, value in enumerate((nan, 3e38, 2), 1):
        rows.add(number, vector_of(rows, [value]))
    assert rows.nearest(vector_of(rows, [0]), None, 3, 2, inf) == {3: 4, 1: inf}


def test_wrong_sizes_and_places_do_no_harm(core: Any) -> None:
    rows = core.Vectors(3, b"L2", is_wide=False)
    query = vector_of(rows, [0, 0, 0])
    assert rows.nearest(query, bytes(4), 1, None, inf) == {}
    for data, kind in ((bytes(8), b"f"), (bytes(13), b"f"), (bytes(24), b"d"), (bytes(3), b"e")):
        with pytest.raises(ValueError, match=r"length|size"):
            rows.vector_of(data, kind)
    with pytest.raises(ValueError, match=r"length|size"):
        rows.add(1, bytes(4))
    with pytest.raises(ValueError, match=r"length|size"):
        rows.nearest(bytes(4), None, 1, 1, inf)
    with pytest.raises(IndexError):
        rows.remove(0)
    places = array("I", [1, 2**32 - 1, rows.add(1, query), 2**20]).tobytes()
    assert rows.nearest(query, places, 1, None, inf) == {1: 0}


@pytest.mark.parametrize("size", [8, 64, 72, 200, 4096])
def test_rows_of_bytes_and_bits(core: Any, size: int, seed: int) -> None:
    random = Random(seed)
    rows = [b"\x80" * size, *(random.randbytes(size) for _ in range(70))]
    for row in rows[:2]:
        products = [sum(map(mul, array("b", each), array("b", row))) for each in rows]
        bits = [(int.from_bytes(each) ^ int.from_bytes(row)).bit_count() for each in rows]
        for are_bits, expected in ((False, products), (True, bits)):
            found = core.compare_rows_with(b"".join(rows), row, are_bits=are_bits)
            assert found == array("f", expected).tobytes()
    assert core.compare_rows_with(b"", rows[0], are_bits=False) == b""
    for data, row, are_bits in ((b"abc", b"ab", False), (b"a", b"", False), (b"a", b"a", True)):
        with pytest.raises(ValueError, match=r"length|size"):
            core.compare_rows_with(data, row, are_bits=are_bits)


def test_rows_can_change_during_a_search(core: Any) -> None:
    rows = core.Vectors(512, b"L2", is_wide=False)
    places = {n: rows.add(n, vector_of(rows, [n % 50] * 512)) for n in range(1, 1001)}
    origin = vector_of(rows, [0] * 512)
    with ThreadPoolExecutor(1) as pool:
        searches = [pool.submit(rows.nearest, origin, None, 1000, None, inf) for _ in range(20)]
        for number in range(1001, 9000):
            rows.add(number, origin)
            if number % 16 == 0:
                rows.remove(places.popitem()[1])
        for search in searches:
            found = search.result()
            assert max(found) <= 1000
            assert {n: found[n] for n in places} == {n: 512 * (n % 50) ** 2 for n in places}
