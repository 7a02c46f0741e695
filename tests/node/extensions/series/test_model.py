"""Time series aggregations compared with a reference model, and loading of RedisTimeSeries
snapshots.
"""

from array import array
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from math import isclose, isnan, nan
from random import Random
from statistics import fmean, pstdev, pvariance, stdev, variance
from typing import Any

import pytest

from clustrio.extension import SavedParts
from clustrio.node.modules.time_series.series import Series

from ....support.memory_node import MemoryNode

_REFERENCE_AGGREGATORS: Mapping[str, Callable[[Sequence[float]], float]] = {
    "avg": fmean,
    "sum": sum,
    "min": min,
    "max": max,
    "range": lambda values: max(values) - min(values),
    "count": len,
    "first": lambda values: values[0],
    "last": lambda values: values[-1],
    "std.p": pstdev,
    "var.p": pvariance,
    "std.s": lambda values: stdev(values) if len(values) > 1 else 0.0,
    "var.s": lambda values: variance(values) if len(values) > 1 else 0.0,
}


def _time_weighted_average(samples: Sequence[tuple[int, float]], start: int, end: int) -> float:
    """Return the time-weighted average, by sampling the linear interpolation between the
    samples.
    """
    start, end = max(start, samples[0][0]), min(end, samples[-1][0])
    total = 0.0
    for (before, low), (after, high) in pairwise(samples):
        for step in range(before, after):
            if start <= step < end:
                total += low + (step + 0.5 - before) * (high - low) / (after - before)
    if start < end:
        return total / (end - start)
    return dict(samples)[start]


def _expected_buckets(
    samples: Mapping[int, float],
    name: str,
    start: int,
    end: int,
    grid: tuple[int, int],
    *,
    empty: bool,
) -> list[tuple[int, float]]:
    size, alignment = grid
    ordered = sorted(samples.items())
    found = []
    first = start - (start - alignment) % size
    for begin in range(first, end + 1, size):
        low, high = max(begin, start), min(begin + size, end)
        inside = [value for time, value in ordered if low <= time <= high and time < begin + size]
        earlier = [value for time, value in ordered if time < low]
        if inside:
            value = (
                _time_weighted_average(ordered, low, high)
                if name == "twa"
                else _REFERENCE_AGGREGATORS[name](inside)
            )
        elif not empty or not earlier or not any(time > low for time in samples):
            continue
        elif name == "twa":
            value = _time_weighted_average(ordered, low, high) if low < high else nan
        else:
            value = {"count": 0, "sum": 0, "last": earlier[-1]}.get(name, nan)
        found.append((max(begin, 0), value))
    return found


def test_ts_range_aggregations_match_reference_model(seed: int) -> None:
    node = MemoryNode()
    rng = Random(seed)
    for number in range(60):
        key = f"key:{number}"
        samples = {rng.randrange(100): rng.choice((1.5, -2.0, 7.25, 0.0)) for _ in range(12)}
        node.call("TS.CREATE", key)
        for time, value in rng.sample([*samples.items()], len(samples)):
            node.call("TS.ADD", key, time, value)
        for name in (*_REFERENCE_AGGREGATORS, "twa"):
            start, end = sorted((rng.randrange(110), rng.randrange(110)))
            size = rng.randint(1, 40)
            alignment = rng.randrange(50)
            empty = rng.random() < 0.5
            args = f"ALIGN {alignment} AGGREGATION {name} {size} {'EMPTY' if empty else ''}".split()
            found = node.call("TS.RANGE", key, start, end, *args)
            expected = _expected_buckets(samples, name, start, end, (size, alignment), empty=empty)
            if name == "twa":
                # A bucket that ends with the range has no length.
                expected = [each for each in expected if not isnan(each[1])]
                found = [each for each in found if each[0] in dict(expected)]
            assert [time for time, _ in found] == [time for time, _ in expected], (samples, args)
            for (_, text), (time, value) in zip(found, expected, strict=True):
                same = isnan(value) and text == "NaN"
                assert same or isclose(float(text), value, abs_tol=1e-9), (
                    samples,
                    start,
                    end,
                    args,
                    time,
                    text,
                    value,
                )


@pytest.mark.slow
def test_compaction_rule_output_matches_ts_range_aggregation(seed: int) -> None:
    node = MemoryNode()
    rng = Random(seed)
    for name in (*_REFERENCE_AGGREGATORS, "twa"):
        source, target = f"{name}:a", f"{name}:b"
        node.call("TS.CREATE", source, "DUPLICATE_POLICY", "LAST")
        node.call("TS.CREATE", target)
        node.call("TS.CREATERULE", source, target, "AGGREGATION", name, 10, 3)
        for time in sorted(rng.sample(range(200), 60)):
            node.call("TS.ADD", source, time, rng.randrange(9))
            if name != "twa" and rng.random() < 0.3:
                node.call("TS.ADD", source, rng.randrange(time + 1), rng.randrange(9))
            if name != "twa" and rng.random() < 0.1:
                start = rng.randrange(200)
                node.call("TS.DEL", source, start, start + rng.randrange(30))
        full = node.call("TS.RANGE", source, "-", "+", "ALIGN", 3, "AGGREGATION", name, 10)
        assert node.call("TS.RANGE", target, "-", "+") == full[:-1], name
        if name != "twa":
            assert node.call("TS.RANGE", target, "-", "+", "LATEST") == full, name


def _compress_chunk(samples: Sequence[tuple[int, float]]) -> list[Any]:
    """Compress a chunk as RedisTimeSeries does, but without reusing the previous sample's bit
    lengths.
    """
    bits = 0
    size = 0

    def add(number: int, width: int) -> None:
        nonlocal bits, size
        bits |= (number & (1 << width) - 1) << size
        size += width

    value_bits = array("Q", array("d", [value for _, value in samples]).tobytes())
    step = 0
    for index in range(1, len(samples)):
        difference = samples[index][0] - samples[index - 1][0]
        change = difference - step
        step = difference
        widths = [
            width for width in (5, 8, 11, 15, 32, 64) if -1 << width - 1 <= change < 1 << width - 1
        ]
        if change:
            kind = (5, 8, 11, 15, 32, 64).index(widths[0])
            add((1 << kind + 1) - 1, min(kind + 2, 6))
            add(change, widths[0])
        else:
            add(0, 1)
        xor = value_bits[index] ^ value_bits[index - 1]
        add(xor != 0, 1)
        if xor:
            leading = min(64 - xor.bit_length(), 31)
            for number, width in ((1, 1), (leading, 5), (63 - leading, 6), (xor, 64 - leading)):
                add(number, width)
    data = bits.to_bytes(4096, "little")
    return [4096, len(samples), size, value_bits[0], samples[0][0], 0, 0, 0, 0, 0, data]


def test_compressed_redistimeseries_chunks_can_be_loaded(seed: int) -> None:
    rng = Random(seed)
    time = rng.randrange(1 << 40)
    samples = []
    for _ in range(150):
        time += rng.choice((1, 1000, 1000, 1000, rng.randrange(1, 1 << rng.randint(1, 40))))
        samples.append((time, rng.choice((0.0, 1.0, 2.5, rng.random()))))
    head = (b"key", 0, 4096, 2, 0, 0.0, len(samples), 0, 0, 0, 0.0, 1, b"label", b"value", 0, 1)
    parts: list[Any] = [*head, *_compress_chunk(samples)]
    series = Series.load(SavedParts(parts), 8)
    assert [*zip(series.times, series.values, strict=True)] == samples
    assert series.settings.labels == {b"label": b"value"}
