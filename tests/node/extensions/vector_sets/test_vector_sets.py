"""Vector set behavior that the comparison with Redis doesn't cover: exact results, serialization
and malicious requests.
"""

import struct
import sys
from math import sqrt
from random import Random
from typing import Any

import pytest

from clustrio.node.modules.vector_sets import encodings, searching
from clustrio.node.modules.vector_sets.filters import FilterExpression

from ....support.job_runners import install_manual_job_runner
from ....support.memory_node import Failure, MemoryNode

pytest.importorskip("numpy")


def _random_vector(random: Random, dimensions: int) -> list[float]:
    return [random.gauss(0, 1) for _ in range(dimensions)]


def _cosine_similarity(one: list[float], other: list[float]) -> float:
    def product(left: list[float], right: list[float]) -> float:
        return sum(a * b for a, b in zip(left, right, strict=True))

    return product(one, other) / sqrt(product(one, one) * product(other, other))


def test_vsim_is_exact_after_random_vadd_and_vrem(node: MemoryNode, seed: int) -> None:
    random = Random(seed)
    expected = dict[bytes, list[float]]()
    for step in range(300):
        name = b"%d" % random.randrange(90)
        if random.random() < (0.8 if step > 200 else 0.3):
            assert node.call("VREM", "k", name) == (expected.pop(name, None) is not None)
        else:
            vector = _random_vector(random, 5)
            is_new = node.call("VADD", "k", "VALUES", 5, *vector, name, "NOQUANT")
            assert is_new == (name not in expected)
            expected[name] = vector
    assert node.call("VCARD", "k") == len(expected) > 5
    query = _random_vector(random, 5)
    best = sorted(expected, key=lambda name: -_cosine_similarity(expected[name], query))
    assert node.call("VSIM", "k", "VALUES", 5, *query, "COUNT", 5) == best[:5]
    assert node.call("VSIM", "k", "VALUES", 5, *query, "COUNT", 1 << 60) == best
    assert node.call("VRANGE", "k", "-", "+") == sorted(expected)
    for name in expected:
        node.call("VREM", "k", name)
    assert node.call("EXISTS", "k") == 0


@pytest.mark.parametrize("option", encodings.ENCODINGS)
def test_vector_set_round_trips_through_dump_and_restore(
    node: MemoryNode, option: bytes, seed: int
) -> None:
    random = Random(seed)
    for name in range(9):
        vector = struct.pack("<70f", *_random_vector(random, 70))
        args = ("REDUCE", 66, "FP32", vector, name, option, "SETATTR", f'{{"x":{name % 3}}}')
        assert node.call("VADD", "k", *args) == 1
    node.call("VSETATTR", "k", 4, "")
    payload = node.call("DUMP", "k")
    assert node.call("RESTORE", "copy", 0, payload) == "OK"
    assert node.call("DUMP", "copy") == payload
    for options in (["WITHSCORES"], ["FILTER", ".x==1"]):
        found = node.call("VSIM", "k", "ELE", 3, *options)
        assert node.call("VSIM", "copy", "ELE", 3, *options) == found != []
    assert node.call("VADD", "copy", "REDUCE", 66, "FP32", vector, 99, option) == 1
    assert node.call("VCARD", "k") == 9


def test_vsim_filter_checks_nearest_elements_first_up_to_filter_ef(node: MemoryNode) -> None:
    for name in range(50):
        node.call("VADD", "k", "VALUES", 2, 50, name, name, "SETATTR", f'{{"x":{name}}}')
    search = ("VSIM", "k", "VALUES", 2, 1, 0, "FILTER", ".x >= 20", "COUNT", 2)
    assert node.call(*search) == [b"20", b"21"]
    assert node.call(*search, "FILTER-EF", 21) == [b"20"]
    assert node.call(*search, "FILTER-EF", 20) == []


@pytest.mark.parametrize("depth", [3, 3000])
def test_vsim_filter_supports_deeply_nested_expressions(depth: int) -> None:
    assert FilterExpression(b"(" * depth + b".x" + b")" * depth)(b'{"x":1}')
    assert FilterExpression(b"not " * (2 * depth) + b".x")(b'{"x":1}')
    assert FilterExpression(b"1 + " * depth + b"1 == %d" % (depth + 1))(b"{}")
    assert FilterExpression(b"2 ** " * depth + b"0 > 0")(b"{}")
    assert FilterExpression(b"3 in [" + b"1," * depth + b"3]")(b"{}")


def test_vsim_filter_does_not_match_malformed_attributes() -> None:
    accepts = FilterExpression(b".x or 1")
    for text in (b"", b"[1]", b"{bad", b"\xff", b'{"x":' + b"[" * 100_000, b'{"x":{}}', b"1"):
        assert not accepts(text)
    assert accepts(b'{"x":' + b"9" * 10_000 + b"}")


def test_fuzzed_vsim_filters_cause_no_internal_errors(node: MemoryNode, seed: int) -> None:
    random = Random(seed)
    tokens = ".x .s .l .none 1 -2 0 'a' 1e999 null not ! ( ) [ ] , [1,'a'] ** * / % + - < >= == in"
    node.call("VADD", "k", "VALUES", 1, 1, "a", "SETATTR", '{"x":-3.5,"s":"a","l":[1,"a",null]}')
    assert node.call("VSIM", "k", "ELE", "a", "FILTER", b'"\xff" + 1 == 1') == [b"a"]
    assert isinstance(node.call("VSIM", "k", "ELE", "a", "FILTER", b"\xff\r\n"), Failure)
    accepted = 0
    for _ in range(400):
        expression = " ".join(random.choices([*tokens.split(), "and", "or", "\r\n", "é"], k=5))
        # A bug would be logged, which fails the test.
        accepted += isinstance(node.call("VSIM", "k", "ELE", "a", "FILTER", expression), list)
    assert 0 < accepted < 400


@pytest.mark.parametrize(
    "numbers", [(float("nan"), 1.0), (1.0, float("-inf")), (3e38, 3e38)], ids=str
)
def test_vadd_and_vsim_reject_vectors_with_non_finite_norm(
    node: MemoryNode, numbers: tuple[float, float]
) -> None:
    blob = struct.pack("<2f", *numbers)
    invalid = Failure("ERR invalid vector specification")
    assert node.call("VADD", "k", "FP32", blob, "a") == invalid
    assert node.call("VADD", "k", "REDUCE", 1, "FP32", blob, "a") == invalid
    assert node.call("EXISTS", "k") == 0
    node.call("VADD", "k", "VALUES", 2, 1, 1, "a")
    assert node.call("VSIM", "k", "FP32", blob) == invalid
    assert node.call("VADD", "k", "VALUES", 2, "1e300", 1, "b") == invalid


def test_vector_set_requests_needing_excessive_memory_are_rejected(node: MemoryNode) -> None:
    huge = struct.pack("<f", 1) * 5000
    assert isinstance(node.call("VADD", "k", "REDUCE", 5000, "FP32", huge, "a"), Failure)
    node.call("VADD", "k", "VALUES", 1, 1, "a")
    assert node.call("VRANDMEMBER", "k", -3) == [b"a"] * 3
    assert isinstance(node.call("VRANDMEMBER", "k", -(1 << 63)), Failure)


def _add_random_vectors(node: MemoryNode, random: Random, count: int, option: str = "Q8") -> None:
    for name in range(count):
        node.call("VADD", "k", "VALUES", 4, *_random_vector(random, 4), name, option)
        node.call("VSETATTR", "k", name, f'{{"x":{name % 3}}}')


@pytest.mark.slow
def test_only_slow_vsim_searches_yield_to_other_clients(node: MemoryNode, seed: int) -> None:
    _add_random_vectors(node, Random(seed), 300)
    runner = install_manual_job_runner(node)
    slow = ("VSIM", "k", "ELE", 0, "FILTER", ".x == 7 or .x == 8")
    assert len(node.call("VSIM", "k", "ELE", 0)) == 10
    assert node.call(*slow, "NOTHREAD") == []
    assert node.send_undecoded(slow) == b""
    assert node.connect().call("VCARD", "k") == 300
    turns = 0
    while runner.jobs:
        runner.jobs.pop()()
        turns += 1
    assert (node.take_pushed(), turns) == ([[]], 3)


@pytest.mark.parametrize("option", ["NOQUANT", "Q8", "BIN"])
@pytest.mark.parametrize("adding", [0.1, 0.5, 0.9])
def test_vsim_result_is_unaffected_by_concurrent_writes(
    node: MemoryNode, option: str, adding: float, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(searching, "_MAIN_THREAD_SEARCH_COST_MAX", 0)
    monkeypatch.setattr(searching, "_FILTER_BATCH_SIZE", 4)
    random = Random(seed)
    other = node.connect()
    _add_random_vectors(node, random, 40, option)
    request = ("VSIM", "k", "ELE", 0, "COUNT", 99, "WITHATTRIBS", "FILTER", ".x > 0")
    expected = node.call(*request)
    runner = install_manual_job_runner(node)
    assert len(expected) == 2 * 26
    assert node.send_undecoded(request) == b""
    while runner.jobs:
        for _ in range(15):
            if random.random() < adding:
                other.call(
                    "VADD",
                    "k",
                    "VALUES",
                    4,
                    *_random_vector(random, 4),
                    random.randrange(90),
                    option,
                )
            else:
                other.call("VREM", "k", random.randrange(40))
            other.call("VSETATTR", "k", random.randrange(200), '{"x":5}')
        runner.jobs.pop()()
    assert node.take_pushed() == [expected]


def test_vadd_without_numpy_returns_install_hint(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "numpy", None)
    missing: Any = encodings._try_import_numpy()
    monkeypatch.setattr(encodings, "np", missing)
    reply = node.call("VADD", "k", "VALUES", 1, 1, "a")
    assert reply == Failure(
        'ERR vector sets need numpy on each node: pip install "clustrio[vectors]"'
    )
