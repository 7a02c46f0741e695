"""Count-Min sketches (CMS.*), with the same replies and snapshot format as Redis.

A sketch consists of rows of counters, and each item maps to one counter per row. Counters are
shared between items, so the minimum is the best estimate.
"""

from array import array
from collections.abc import Iterator, Sequence
from math import ceil, isinf, log10
from struct import Struct
from typing import Final

from ...extension import (
    OK,
    Error,
    Key,
    SavedParts,
    Status,
    Value,
    budget,
    check_memory,
    command,
    parse_float,
    parse_integer,
    wrong_arity,
)
from ...extension.unstable import hash32

_COUNTER_MAX: Final = (1 << 32) - 1
_TOTAL_COUNT_MAX: Final = (1 << 64) - 1
_SKETCH_OVERHEAD_BYTES: Final = 240
_FLOAT32: Final = Struct("f")


def _error(text: str) -> Error:
    return Error(text, code="CMS:")


class CountMinSketch(Value, name="CMSk-TYPE"):
    """A Count-Min sketch."""

    __slots__ = ("counters", "depth", "total_count", "width")

    def __init__(self, width: int, depth: int) -> None:
        self.width = width
        self.depth = depth
        self.total_count = 0
        check_memory(4 * width * depth)
        self.counters = array("I", [0]) * (width * depth)

    def counter_indexes(self, item: bytes) -> list[int]:
        """Return the indexes of an item's counters, one per row."""
        width = self.width
        return [hash32(item, row) % width + row * width for row in range(self.depth)]

    def add(self, item: bytes, amount: int) -> int:
        """Increase an item's count and return the new estimate."""
        counters = self.counters
        indexes = self.counter_indexes(item)
        for index in indexes:
            count = (counters[index] + amount) & _COUNTER_MAX
            counters[index] = count if count >= amount else _COUNTER_MAX
        self.total_count = (self.total_count + amount) & _TOTAL_COUNT_MAX
        return min(map(counters.__getitem__, indexes))

    def count(self, item: bytes) -> int:
        """Return the estimated count of an item."""
        return min(map(self.counters.__getitem__, self.counter_indexes(item)))

    def save(self) -> Iterator[int | bytes]:
        yield from (self.width, self.depth, self.total_count)
        yield self.counters.tobytes()

    @classmethod
    def load(cls, parts: SavedParts, version: int) -> CountMinSketch:
        width = parts.integer(1)
        depth = parts.integer(1)
        total = parts.uint64()
        counters = array("I")
        for chunk in parts.chunks():
            counters.frombytes(chunk)
        if version or len(counters) != width * depth:
            raise ValueError("a sketch with inconsistent parameters")
        self = cls.__new__(cls)
        self.width = width
        self.depth = depth
        self.total_count = total
        self.counters = counters
        return self

    def estimate_bytes(self, samples: int) -> int:
        return _SKETCH_OVERHEAD_BYTES + 4 * len(self.counters)


def _create(key: Key[CountMinSketch], width: int, depth: int) -> Status:
    if width * depth > 1 << 40:
        raise _error("Insufficient memory to create the key")
    key.value = CountMinSketch(width, depth)
    return OK


@command("CMS.INITBYDIM key width:integer depth:integer", "write denyoom", complexity="O(1)")
def create_by_dimensions(key: Key[CountMinSketch], width: bytes, depth: bytes) -> Status:
    """Creates a Count-Min sketch with the given dimensions."""
    if key.exists:
        raise _error("key already exists")
    sizes = []
    for name, arg in (("width", width), ("depth", depth)):
        size = parse_integer(arg)
        if size is None or size < 1:
            raise _error(f"invalid {name}")
        sizes.append(size)
    return _create(key, *sizes)


def _round_to_float32(number: float) -> float:
    rounded: float = _FLOAT32.unpack(_FLOAT32.pack(number))[0]
    return rounded


def _log10_float32(number: float) -> float:
    """Return log10 in single precision, so that sketches get the same size as in Redis."""
    rounded = _round_to_float32(number)
    return _round_to_float32(log10(rounded) if rounded else float("-inf"))


@command("CMS.INITBYPROB key error:double probability:double", "write denyoom", complexity="O(1)")
def create_by_probability(key: Key[CountMinSketch], error: bytes, probability: bytes) -> Status:
    """Creates a Count-Min sketch for the given error rate and error probability."""
    if key.exists:
        raise _error("key already exists")
    share = parse_float(error)
    chance = parse_float(probability)
    if share is None or not 0 < share < 1:
        raise _error("invalid overestimation value")
    if chance is None or not 0 < chance < 1:
        raise _error("invalid prob value")
    quotient = _round_to_float32(_log10_float32(chance) / _log10_float32(0.5))
    if isinf(quotient) or isinf(2 / share) or not ceil(quotient):
        raise _error("invalid init arguments")
    return _create(key, ceil(2 / share), ceil(quotient))


def _existing_sketch(key: Key[CountMinSketch]) -> CountMinSketch:
    if key.value is None:
        raise _error("key does not exist")
    return key.value


@command("CMS.INCRBY key (item increment:integer)...", "write denyoom", complexity="O(N), N items")
def increase(key: Key[CountMinSketch], *pairs: bytes) -> list[int | Error]:
    """Increases the counts of items."""
    if len(pairs) % 2:
        raise wrong_arity("cms.incrby")
    sketch = _existing_sketch(key)
    amounts = []
    for arg in pairs[1::2]:
        amount = parse_integer(arg)
        if amount is None:
            raise _error("Cannot parse number")
        if amount < 0:
            raise _error("Number cannot be negative")
        amounts.append(amount)
    counts = [sketch.add(*each) for each in zip(pairs[::2], amounts, strict=True)]
    return [_error("INCRBY overflow") if count == _COUNTER_MAX else count for count in counts]


@command("CMS.QUERY key item...", "readonly", complexity="O(N), N items")
def query(key: Key[CountMinSketch], *items: bytes) -> list[int]:
    """Returns the estimated counts of items, which may be too high."""
    return [*map(_existing_sketch(key).count, items)]


@command("CMS.INFO key", "readonly", complexity="O(1)")
def info(key: Key[CountMinSketch]) -> dict[Status, int]:
    """Returns the dimensions and total count of a Count-Min sketch."""
    sketch = _existing_sketch(key)
    return {
        Status(b"width"): sketch.width,
        Status(b"depth"): sketch.depth,
        Status(b"count"): sketch.total_count,
    }


@command(
    "CMS.MERGE destination-key numkeys source-key... [WEIGHTS weight:integer...]",
    "write denyoom",
    complexity="O(N), N counters",
)
def merge(key: Key[CountMinSketch], number: bytes, *args: bytes) -> Status:
    """Replaces a sketch with the weighted sum of other sketches."""
    count = parse_integer(number)
    if count is None:
        raise _error("invalid numkeys")
    if count <= 0:
        raise _error("Number of keys must be positive")
    upper = [arg.upper() for arg in args]
    weights = [1] * min(count, len(args))
    has_weights = b"WEIGHTS" in upper
    if not has_weights and count != len(args):
        raise _error("wrong number of keys")
    if has_weights and (upper.index(b"WEIGHTS") != count or len(args) != 1 + 2 * count):
        raise _error("wrong number of keys/weights")
    # Validate first: key permissions are only checked for well-formed requests.
    target = _existing_sketch(key)
    sources = []
    for index, name in enumerate(args[:count]):
        if has_weights:
            weight = parse_integer(args[count + 1 + index])
            if weight is None:
                raise _error("invalid weight value")
            weights[index] = weight
        source = _existing_sketch(key.sibling(name))
        if (source.width, source.depth) != (target.width, target.depth):
            raise _error("width/depth is not equal")
        sources.append(source)
    budget().spend(len(sources) * len(target.counters) / 32)
    total = sum(
        source.total_count * weight for source, weight in zip(sources, weights, strict=True)
    )
    target.counters = _weighted_sum(sources, weights)
    target.total_count = total
    return OK


def _weighted_sum(sources: Sequence[CountMinSketch], weights: Sequence[int]) -> array[int]:
    """Return the weighted sum of the sketches' counters."""
    weighted = [
        source.counters if weight == 1 else map(weight.__mul__, source.counters)
        for source, weight in zip(sources, weights, strict=True)
    ]
    total = sum(
        source.total_count * weight for source, weight in zip(sources, weights, strict=True)
    )
    try:
        if not 0 <= total < 1 << 63:
            raise OverflowError
        return array("I", map(sum, zip(*weighted, strict=True)))
    except OverflowError:
        raise _error("MERGE overflow") from None
