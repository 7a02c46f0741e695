"""Vector fields in search indexes, and FT.HYBRID."""

import struct
import sys
from random import Random
from typing import Any

import pytest

from clustrio.node.core import IS_COMPILED, plain
from clustrio.node.modules.search import vectors

from ....support.memory_node import Failure, MemoryNode

pytest.importorskip("numpy")


def pack_float32(*numbers: float) -> bytes:
    return struct.pack(f"<{len(numbers)}f", *numbers)


@pytest.mark.parametrize(("metric", "distance"), [("L2", 1.0), ("IP", 1.0), ("COSINE", 1.0)])
def test_knn_search_returns_nearest_vectors_for_each_metric(metric: str, distance: float) -> None:
    node = MemoryNode()
    vector = f"v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC {metric}"
    node.call(*f"FT.CREATE i SCHEMA t TAG {vector}".split())
    for number in range(200):  # More than there is room for at first.
        node.call("HSET", f"far:{number}", "v", pack_float32(-5, number), "t", "far")
    node.call("HSET", "x", "v", pack_float32(1, 0), "t", "near")
    node.call("HSET", "y", "v", pack_float32(0, 0 if metric == "L2" else 1), "t", "near")
    node.call("HSET", "none", "t", "near")
    node.call("HSET", "short", "t", "near", "v", "abc")
    for number in range(0, 200, 2):
        node.call("DEL", f"far:{number}")
    rest = ("PARAMS", 2, "q", pack_float32(1, 0), "RETURN", 1, "d")
    query = "@t:{near}=>[KNN 5 @v $q AS d]"
    first = b"0"
    expected = [2, b"x", [b"d", first], b"y", [b"d", b"%g" % distance]]
    assert node.call("FT.SEARCH", "i", query, *rest) == expected
    assert node.call("FT.SEARCH", "i", "*=>[KNN 1 @v $q AS d]", *rest)[0] == 1
    node.call("JSON.SET", "j", "$", '{"v": [1, 0]}')
    node.call("FT.CREATE", "k", "ON", "JSON", "SCHEMA", "$.v", "AS", *vector.split())
    assert node.call("FT.SEARCH", "k", "*=>[KNN 1 @v $q AS d]", *rest) == [1, b"j", [b"d", first]]


def node_with_vector_index(kind: str = "FLOAT32", metric: str = "L2") -> MemoryNode:
    node = MemoryNode()
    vector = f"v VECTOR FLAT 6 TYPE {kind} DIM 2 DISTANCE_METRIC {metric}"
    assert node.call(*f"FT.CREATE i SCHEMA t TEXT n NUMERIC {vector}".split()) == "OK"
    return node


def search_distances(node: MemoryNode, query: str, vector: bytes) -> dict[bytes, float]:
    args = ("PARAMS", 2, "q", vector, "RETURN", 1, "d", "SORTBY", "d", "LIMIT", 0, 1000)
    reply = node.call("FT.SEARCH", "i", query, *args)
    return {key: float(fields[1]) for key, fields in zip(reply[1::2], reply[2::2], strict=True)}


@pytest.mark.parametrize(
    ("kind", "one", "other", "distance"),
    [
        ("INT8", b"\x80\x01", b"\x7f\x01", 255**2),
        ("UINT8", b"\x80\x01", b"\x7f\x01", 1),
        ("BFLOAT16", b"\x80\x3f\x00\xc0", bytes(4), 5),
        ("FLOAT16", b"\x00\x3c\x00\xc0", bytes(4), 5),
    ],
)
def test_knn_distance_is_correct_for_8_and_16_bit_vector_types(
    kind: str, one: bytes, other: bytes, distance: float
) -> None:
    node = node_with_vector_index(kind)
    node.call("HSET", "a", "v", one)
    assert search_distances(node, "*=>[KNN 1 @v $q AS d]", other) == {b"a": distance}


@pytest.mark.parametrize("offset", [0, 1_000_000])
def test_vector_search_is_exact_even_far_from_origin(seed: int, offset: int) -> None:
    node = node_with_vector_index()
    random = Random(seed)
    points = {b"%d" % n: (random.randrange(500), random.randrange(500)) for n in range(400)}
    for key, (x, y) in points.items():
        node.call("HSET", key, "n", key, "v", pack_float32(x + offset, y + offset))
    squares = {key: x * x + y * y for key, (x, y) in points.items()}
    for among, most in (("*", 399), ("@n:[0 200]", 200), ("@n:[0 50]", 50)):
        expected = sorted(square for key, square in squares.items() if int(key) <= most)
        found = search_distances(node, f"{among}=>[KNN 5 @v $q AS d]", pack_float32(offset, offset))
        assert [*found.values()] == expected[:5]
    query = "@v:[VECTOR_RANGE 50000 $q]=>{$yield_distance_as: d}"
    found = search_distances(node, query, pack_float32(offset, offset))
    assert found == {key: square for key, square in squares.items() if square <= 50_000}


@pytest.mark.parametrize("metric", ["L2", "IP", "COSINE"])
def test_knn_search_ranks_nan_vectors_last(metric: str) -> None:
    node = node_with_vector_index(metric=metric)
    for number in range(100):
        node.call("HSET", number, "v", pack_float32(float("nan"), 3e38))
    node.call("HSET", "good", "v", pack_float32(1, 0))
    found = search_distances(node, "*=>[KNN 2 @v $q AS d]", pack_float32(1, 0))
    assert found == {b"good": 0, b"0": float("inf")}


def test_knn_search_skips_expired_keys_and_still_returns_k_results() -> None:
    node = node_with_vector_index()
    for number in range(100):
        node.call("HSET", number, "v", pack_float32(number, 0))
        node.call("PEXPIRE", number, 10 if number < 60 else 1000)
    node.advance(20)
    assert [*search_distances(node, "*=>[KNN 2 @v $q AS d]", pack_float32(0, 0))] == [b"60", b"61"]


@pytest.mark.skipif(not IS_COMPILED, reason="there is no compiled core")
def test_vector_search_requires_numpy_only_with_pure_core(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "numpy", None)
    node = node_with_vector_index()
    node.call("HSET", "a", "v", pack_float32(3, 4))
    assert search_distances(node, "*=>[KNN 1 @v $q AS d]", pack_float32(0, 0)) == {b"a": 25}
    monkeypatch.setattr(vectors, "Vectors", plain.Vectors)
    command_line = "FT.CREATE k SCHEMA v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
    assert node.call(*command_line.split()).endswith('need numpy: pip install "clustrio[search]"')


# --- FT.HYBRID -----------------------------------------------------------------------------------


def run_hybrid_query(options: str, scorer: str = "DISMAX") -> Any:
    node = node_with_vector_index()
    for number, text in enumerate(("pie", "apple pie", "apple apple")):
        node.call("HSET", number, "t", text, "n", number, "v", pack_float32(number, 0))
    node.call("HELLO", 3)
    start = ("FT.HYBRID", "i", "SEARCH", "apple", "SCORER", scorer, "VSIM", "@v", "$q")
    reply = node.call(*start, *options.split(), "PARAMS", 2, "q", pack_float32(0, 0))
    if isinstance(reply, Failure):
        return reply
    return " ".join(b"=".join(row.values()).decode() for row in reply[b"results"])


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("KNN 2 K 2 COMBINE RRF 2 CONSTANT 3", "1=0.4 2=0.25 0=0.25"),
        ("COMBINE RRF 4 CONSTANT 0 WINDOW 1", "2=1 0=1"),
        ("COMBINE LINEAR 4 ALPHA 1 BETA 10", "0=10 1=6 2=4"),
        ("RANGE 2 RADIUS 1 FILTER @n:[1] COMBINE LINEAR 4 ALPHA 0 BETA 1", "1=0.5 2=0"),
        ("YIELD_SCORE_AS near LOAD 1 @t SORTBY 2 @near DESC LIMIT 1 1", "apple pie=0.5"),
        ("KNN 2 EF_RUNTIME 2", "Missing or invalid value for K"),
        ("COMBINE RRF 2 CONSTANT -1", "Missing or invalid value for CONSTANT"),
        ("WITHCURSOR", "ERR the option WITHCURSOR is not supported by Clustrio"),
    ],
)
def test_ft_hybrid_combines_text_and_vector_scores(words: str, expected: str) -> None:
    assert run_hybrid_query(words) == expected


def test_ft_hybrid_normalized_scorer_gives_best_text_match_score_1() -> None:
    assert run_hybrid_query("COMBINE LINEAR 4 ALPHA 3 BETA 0 LIMIT 0 1", "BM25STD.NORM") == "2=3"


def test_cosine_distance_is_independent_of_vector_magnitude() -> None:
    node = node_with_vector_index(metric="COSINE")
    for number in range(100):
        node.call("HSET", f"aside:{number}", "v", pack_float32(1, 1.5 + number))
    for length in (1e-44, 1e-22, 1, 1e25, 3e38):
        node.call("HSET", f"{length}", "v", pack_float32(length, length))
    found = search_distances(node, "*=>[KNN 5 @v $q AS d]", pack_float32(3e38, 3e38))
    assert not any(key.startswith(b"aside") for key in found)
    assert max(found.values()) < 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("metric", ["L2", "IP", "COSINE"])
def test_knn_with_small_k_matches_start_of_knn_with_large_k(metric: str, seed: int) -> None:
    node = node_with_vector_index(metric=metric)
    random = Random(seed)
    for number in range(9000):
        node.call("HSET", number, "v", pack_float32(random.gauss(), random.gauss()))
    query = pack_float32(0.3, -1)
    first = [*search_distances(node, "*=>[KNN 1000 @v $q AS d]", query).values()][:2]
    assert [*search_distances(node, "*=>[KNN 2 @v $q AS d]", query).values()] == first
