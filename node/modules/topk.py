"""Top-K lists (TOPK.*), with the same replies and snapshot format as Redis.

This is the HeavyKeeper algorithm. An item hashes to one counter in each row, and each counter
tracks a single item. A colliding item decrements the counter, with a probability that falls as the
counter grows. The top items are kept in a heap.

Redis uses random numbers for the decay, so its replicas diverge. Here they are derived from the
item and the counter, so replicas stay identical.
"""

from array import array
from collections.abc import Iterator
from math import log, log1p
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

#: The hash seed for an item's fingerprint.
_FINGERPRINT_SEED: Final = 1919
_UINT32_MAX: Final = (1 << 32) - 1
#: A fingerprint and a count.
_SKETCH_CELL_BYTES: Final = 8
#: Redis' heap entry: the fingerprint, the item's length, a pointer to it, and the count.
_HEAP_ENTRY_STRUCT: Final = Struct("<IIQI4x")
#: Object overhead per list and per entry, excluding the item itself.
_TOPK_OVERHEAD_BYTES = 400
_ENTRY_OVERHEAD_BYTES = 140
#: The maximum number of rows (about ten is typical). Adding an item updates every row, and blocks
#: all clients while it does.
_SKETCH_DEPTH_MAX: Final = 1000
_INCREMENT_MAX: Final = 100_000
#: A probability that is negligible even for the largest increment.
_NEGLIGIBLE_PROBABILITY: Final = 1e-12


def _error(text: str) -> Error:
    return Error(text, code="TopK:")


class HeapEntry:
    """An entry in the heap of top items."""

    __slots__ = ("count", "fingerprint", "item")

    def __init__(self, fingerprint: int = 0, item: bytes | None = None, count: int = 0) -> None:
        self.fingerprint = fingerprint
        self.item = item
        self.count = count


#: A shared placeholder for free heap positions. It is never modified.
_EMPTY_ENTRY: Final = HeapEntry()


def _entry_size_bytes(entry: HeapEntry) -> int:
    return 0 if entry.item is None else _ENTRY_OVERHEAD_BYTES + len(entry.item)


class TopK(Value, name="TopK-TYPE"):
    """A Top-K list."""

    __slots__ = ("counts", "decay", "depth", "fingerprints", "heap", "heap_entries_bytes", "width")

    def __init__(self, size: int, width: int = 8, depth: int = 7, decay: float = 0.9) -> None:
        self.width = width
        self.depth = depth
        self.decay = decay
        check_memory(_SKETCH_CELL_BYTES * width * depth + _HEAP_ENTRY_STRUCT.size * size)
        self.fingerprints, self.counts = (array("I", [0]) * (width * depth) for _ in range(2))
        self.heap = [_EMPTY_ENTRY] * size
        self.heap_entries_bytes = 0

    def add(self, item: bytes, amount: int) -> bytes | None:
        """Increase an item's count and return the item it expelled from the list, if any."""
        fingerprint = hash32(item, _FINGERPRINT_SEED)
        highest = 0
        lowest = self.heap[0].count
        for row in range(self.depth):
            index = row * self.width + hash32(item, row) % self.width
            if self.counts[index] and self.fingerprints[index] != fingerprint:
                remaining = self._decay_counter(index, item, amount)
                if not remaining:
                    continue
                self.fingerprints[index] = fingerprint
                self.counts[index] = remaining
            else:
                self.fingerprints[index] = fingerprint
                self.counts[index] = (self.counts[index] + amount) & _UINT32_MAX
            highest = max(highest, self.counts[index])
        if highest < lowest:
            return None
        index, existing = self._find_heap_entry(fingerprint, item)
        if existing is not None:
            existing.count = highest
            self._sift_down(index)
            return None
        expelled = self.heap[0]
        self.heap[0] = HeapEntry(fingerprint, item, highest)
        self.heap_entries_bytes += _entry_size_bytes(self.heap[0]) - _entry_size_bytes(expelled)
        self._sift_down(0)
        return expelled.item

    def _decay_counter(self, index: int, item: bytes, amount: int) -> int:
        """Decay another item's counter. Return the amount left if it reaches zero, else 0.

        Each unit of the amount is one attempt, which succeeds with probability `decay ** count`.
        """
        count = self.counts[index]
        remaining = amount
        while remaining > 0:
            chance = self.decay**count
            if chance < _NEGLIGIBLE_PROBABILITY:
                break
            if chance < 1:
                # Draw the number of failed attempts.
                seed = (count * _FINGERPRINT_SEED + index) & _UINT32_MAX
                drawn = (hash32(item, seed) + 1) / (_UINT32_MAX + 2)
                remaining -= int(log(drawn) / log1p(-chance))
            if remaining > 0:
                count -= 1
                if not count:
                    return remaining
                remaining -= 1
        self.counts[index] = count
        return 0

    def _find_heap_entry(self, fingerprint: int, item: bytes) -> tuple[int, HeapEntry | None]:
        for index in range(len(self.heap) - 1, -1, -1):
            entry = self.heap[index]
            if entry.fingerprint == fingerprint and entry.item == item:
                return index, entry
        return 0, None

    def _sift_down(self, index: int) -> None:
        """Restore the heap order below an entry whose count has increased."""
        heap = self.heap
        start = index
        entry = heap[index]
        size = len(heap)
        while 2 * index + 1 < size:
            child = 2 * index + 1
            if child + 1 < size and heap[child].count > heap[child + 1].count:
                child += 1
            # As in Redis, the entry only moves below a child with an equal count on the first step.
            max_child_count = entry.count if index == start else entry.count - 1
            if heap[child].count > max_child_count:
                break
            heap[index] = heap[child]
            index = child
        heap[index] = entry

    def __contains__(self, item: bytes) -> bool:
        return self._find_heap_entry(hash32(item, _FINGERPRINT_SEED), item)[1] is not None

    def count(self, item: bytes) -> int:
        """Return the estimated count of an item."""
        fingerprint = hash32(item, _FINGERPRINT_SEED)
        least = self.heap[0].count if item in self else 0
        indexes = (row * self.width + hash32(item, row) % self.width for row in range(self.depth))
        found = [self.counts[index] for index in indexes if self.fingerprints[index] == fingerprint]
        return max((count for count in found if count >= least), default=0)

    def save(self) -> Iterator[int | float | bytes]:
        yield from (len(self.heap), self.width, self.depth)
        yield self.decay
        cells = self.fingerprints * 2
        cells[::2] = self.fingerprints
        cells[1::2] = self.counts
        yield cells.tobytes()
        yield b"".join(
            _HEAP_ENTRY_STRUCT.pack(entry.fingerprint, len(entry.item or b""), 0, entry.count)
            for entry in self.heap
        )
        for entry in self.heap:
            yield (entry.item or b"") + b"\0"

    @classmethod
    def load(cls, parts: SavedParts, version: int) -> TopK:
        size = parts.integer(1)
        width = parts.integer(1)
        depth = parts.integer(1)
        decay = parts.double()
        fingerprints = array("I")
        counts = array("I")
        for chunk in parts.chunks():
            numbers = array("I", chunk)
            fingerprints += numbers[::2]
            counts += numbers[1::2]
        entries = parts.string()
        if version or not 0 < decay <= 1:
            raise ValueError("inconsistent parameters")
        if (
            not len(fingerprints) == len(counts) == width * depth
            or len(entries) != _HEAP_ENTRY_STRUCT.size * size
        ):
            raise ValueError("unexpected length")
        self = cls.__new__(cls)
        self.width = width
        self.depth = depth
        self.decay = decay
        self.fingerprints = fingerprints
        self.counts = counts
        self.heap = []
        for fingerprint, _, _, count in _HEAP_ENTRY_STRUCT.iter_unpack(entries):
            item = parts.string()[:-1]
            self.heap.append(
                HeapEntry(fingerprint, item, count)
                if fingerprint or item or count
                else _EMPTY_ENTRY
            )
        self.heap_entries_bytes = sum(map(_entry_size_bytes, self.heap))
        return self

    def estimate_bytes(self, samples: int) -> int:
        return (
            _TOPK_OVERHEAD_BYTES
            + _SKETCH_CELL_BYTES * len(self.fingerprints)
            + 8 * len(self.heap)
            + self.heap_entries_bytes
        )


def _require_topk(key: Key[TopK]) -> TopK:
    if key.value is None:
        raise _error("key does not exist")
    return key.value


@command(
    "TOPK.RESERVE key topk:integer [width:integer depth:integer decay:double]",
    "write denyoom",
    complexity="O(1)",
)
def topk_reserve(key: Key[TopK], *args: bytes) -> Status:
    """Creates a list of the most frequent items."""
    if len(args) not in (1, 4):
        raise wrong_arity("topk.reserve")
    if key.exists:
        raise _error("key already exists")
    sizes = []
    for name, arg in zip(("k", "width", "depth"), args, strict=False):
        size = parse_integer(arg)
        if size is None or not 1 <= size <= _UINT32_MAX:
            raise _error(f"invalid {name}")
        sizes.append(size)
    decay = parse_float(args[3]) if len(args) > 1 else 0.9
    if decay is None or not 0 < decay <= 1:
        raise _error("invalid decay value. must be '<= 1' & '> 0'")
    if len(sizes) == 3 and sizes[1] * sizes[2] > 1 << 40:
        raise Error("Insufficient memory to create topk data structure")
    width, depth = sizes[1:] or (8, 7)
    if depth > _SKETCH_DEPTH_MAX:
        raise _error("invalid depth")
    key.value = TopK(sizes[0], width, depth, decay)
    return OK


def _get_topk_and_charge_budget(key: Key[TopK], item_count: int) -> TopK:
    """Return the Top-K list, after charging the cost of `item_count` lookups to the budget."""
    topk = _require_topk(key)
    budget().spend(item_count * (topk.depth + len(topk.heap) / 8))
    return topk


@command("TOPK.ADD key item...", "write denyoom", complexity="O(N), N items")
def topk_add(key: Key[TopK], *items: bytes) -> list[bytes | None]:
    """Adds items and returns, for each, the item it expelled from the list."""
    topk = _get_topk_and_charge_budget(key, len(items))
    return [topk.add(item, 1) for item in items]


@command("TOPK.INCRBY key (item increment:integer)...", "write denyoom", complexity="O(N), N items")
def topk_incrby(key: Key[TopK], *pairs: bytes) -> list[bytes | Error | None]:
    """Increases the counts of items and returns the items expelled from the list."""
    if len(pairs) % 2:
        raise wrong_arity("topk.incrby")
    topk = _get_topk_and_charge_budget(key, len(pairs) // 2)
    replies: list[bytes | Error | None] = []
    for item, arg in zip(pairs[::2], pairs[1::2], strict=True):
        amount = parse_integer(arg)
        if amount is None or not 0 <= amount <= _INCREMENT_MAX:
            replies.append(_error("increment must be an integer from 0 to 100,000"))
            break
        replies.append(topk.add(item, amount))
    return replies


@command("TOPK.QUERY key item...", "readonly", complexity="O(N), N items")
def topk_query(key: Key[TopK], *items: bytes) -> list[bool]:
    """Returns for each item whether it is among the most frequent."""
    topk = _get_topk_and_charge_budget(key, len(items))
    return [item in topk for item in items]


@command("TOPK.COUNT key item...", "readonly", complexity="O(N), N items")
def topk_count(key: Key[TopK], *items: bytes) -> list[int]:
    """Returns the estimated counts of items."""
    return [*map(_get_topk_and_charge_budget(key, len(items)).count, items)]


@command("TOPK.LIST key [WITHCOUNT]", "readonly", complexity="O(N log N), N items")
def topk_list(key: Key[TopK], *args: bytes) -> list[bytes | int | None]:
    """Returns the most frequent items."""
    if len(args) > 1:
        raise wrong_arity("topk.list")
    if args and not b"WITHCOUNT".startswith(args[0].upper()):
        raise Error("keyword expected", code="WITHCOUNT")
    entries = sorted(_require_topk(key).heap, key=lambda entry: -entry.count)
    replies: list[bytes | int | None] = []
    for entry in entries:
        if entry.count:
            replies += (entry.item, entry.count) if args else (entry.item,)
    return replies


@command("TOPK.INFO key", "readonly", complexity="O(1)")
def topk_info(key: Key[TopK]) -> dict[Status, int | float]:
    """Returns the parameters of a Top-K list."""
    topk = _require_topk(key)
    return {
        Status(b"k"): len(topk.heap),
        Status(b"width"): topk.width,
        Status(b"depth"): topk.depth,
        Status(b"decay"): topk.decay,
    }
