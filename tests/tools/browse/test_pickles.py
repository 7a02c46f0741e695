"""Pickles are shown without being loaded, however they were crafted."""

import contextlib
import json
import os
import pickle
import random
import zlib
from collections import OrderedDict
from datetime import date
from pathlib import Path

import pytest

from clustrio.tools.browse.pickles import disassemble, extract_pickle, may_be_pickle, pickle_outline

VALUE = {"id": 2**70, "cart": [1.5, None, True, (b"\xff",)], "on": date(2026, 1, 2)}


@pytest.mark.parametrize("protocol", [3, 4, 5])
def test_pickle_outline_shows_nested_structure(protocol: int) -> None:
    assert pickle_outline(pickle.dumps([VALUE, OrderedDict(a=1)], protocol), 1000) == [
        {
            "id": 2**70,
            "cart": [1.5, None, True, ["\\xff"]],
            "on": {"call": "datetime.date", "arguments": ["2026-01-02"]},
        },
        {"call": "collections.OrderedDict", "entries": {"a": 1}},
    ]


def test_pickle_outline_does_not_execute_reduce_calls(tmp_path: Path) -> None:
    target = str(tmp_path / "owned")

    class Attack:
        def __reduce__(self) -> tuple[object, ...]:
            return os.mkdir, (target,)

    data = pickle.dumps(Attack())
    assert pickle_outline(data, 10_000) == {
        "call": f"{os.mkdir.__module__}.mkdir",
        "arguments": [target],
    }
    assert "REDUCE" in disassemble(data)
    assert not Path(target).exists()


def test_prefixed_and_compressed_pickles_are_detected() -> None:
    data = pickle.dumps(VALUE)
    for stored in (data, b"!" + data, bytes(16) + data, zlib.compress(data)):
        assert may_be_pickle(stored)
        assert extract_pickle(stored, 1000) == data
    for other in (b"", b"x^2", b"a\x80\x04binary", zlib.compress(b"text")):
        assert extract_pickle(other, 1000) is None
    assert len(extract_pickle(zlib.compress(data + bytes(10**6)), 1000) or b"") == 1000


def test_pickle_outline_is_bounded_for_shared_and_circular_references() -> None:
    bomb: list[object] = ["x" * 1000]
    for _ in range(30):
        bomb = [bomb] * 10
    assert len(json.dumps(pickle_outline(pickle.dumps(bomb), 10_000))) < 20_000
    loop: list[object] = []
    loop.append(loop)
    assert pickle_outline(pickle.dumps(loop), 1000) == ["(circular reference)"]
    assert "too deeply" in json.dumps(pickle_outline(b"\x80\x04N" + b"\x85" * 5000 + b".", 10_000))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*invalid .*escape sequence")
def test_corrupt_pickles_only_raise_value_error() -> None:
    rng = random.Random(0)
    for _ in range(2000):
        data = bytearray(pickle.dumps([VALUE, OrderedDict(a={1})], rng.randrange(2, 6)))
        data[rng.randrange(len(data))] = rng.randrange(256)
        with contextlib.suppress(ValueError):
            disassemble(bytes(data))
            json.dumps(pickle_outline(bytes(data), 1000), allow_nan=False)
