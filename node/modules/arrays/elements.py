"""The array value type and index parsing."""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain, islice, pairwise
from operator import itemgetter
from typing import Final

from ....extension import Error, SavedParts, Value
from ....extension.unstable import parse_unsigned

#: The maximum length of an array. All indexes are less than this.
MAX_ARRAY_LENGTH: Final = (1 << 64) - 1
#: The maximum number of elements in a page. Larger pages are split.
PAGE_MAX_ELEMENTS: Final = 512
#: Object overhead per array, per page and per element, excluding the values themselves.
_ARRAY_OVERHEAD_BYTES = 280
_PAGE_OVERHEAD_BYTES = 200
_ELEMENT_OVERHEAD_BYTES = 60
_FIRST_INDEX_OF_PAGE: Final = itemgetter(0)


def parse_index(arg: bytes, end: int = MAX_ARRAY_LENGTH) -> int:
    """Parse an index argument."""
    index = parse_unsigned(arg)
    if index is None or index >= end:
        raise Error("invalid array index")
    return index


class Array(Value, name="red-array", shown_as=("array", "sliced-array")):
    """A sparse array of strings.

    Elements are stored in non-empty pages, each holding indexes in ascending order and the
    corresponding values. Gaps of any length therefore use no memory.
    """

    __slots__ = ("_index_pages", "_value_bytes", "_value_pages", "count", "next_insert_index")

    def __init__(self) -> None:
        self._index_pages: list[array[int]] = []
        self._value_pages: list[list[bytes]] = []
        self._value_bytes = 0
        self.count = 0
        #: The index that ARINSERT writes to next, or `MAX_ARRAY_LENGTH` if there is no room left.
        self.next_insert_index = 0

    @property
    def length(self) -> int:
        """The highest index, plus one."""
        return self._index_pages[-1][-1] + 1 if self.count else 0

    @property
    def page_count(self) -> int:
        return len(self._index_pages)

    def _page_number_for_index(self, index: int) -> int:
        return bisect_right(self._index_pages, index, 1, key=_FIRST_INDEX_OF_PAGE) - 1

    def get(self, index: int) -> bytes | None:
        """Return the value at an index, or None if it is empty."""
        if not self.count:
            return None
        page = self._page_number_for_index(index)
        indexes = self._index_pages[page]
        position = bisect_right(indexes, index) - 1
        return self._value_pages[page][position] if indexes[position] == index else None

    def items_in_range(self, start: int, end: int) -> Iterator[tuple[int, bytes]]:
        """Yield the elements from `start` to `end` inclusive, in reverse if `end` is lower."""
        if not self.count:
            return
        first, last, step = (start, end, 1) if start <= end else (end, start, -1)
        for page in range(
            self._page_number_for_index(first), self._page_number_for_index(last) + 1
        )[::step]:
            indexes = self._index_pages[page]
            part = slice(bisect_left(indexes, first), bisect_right(indexes, last))
            yield from zip(
                indexes[part][::step], self._value_pages[page][part][::step], strict=True
            )

    def set_consecutive(self, first: int, texts: Sequence[bytes]) -> int:
        """Store values at consecutive indexes and return how many of them were empty."""
        return len(texts) - self.replace_range(first, first + len(texts) - 1, texts)

    def replace_range(self, first: int, last: int, new: Sequence[bytes] = ()) -> int:
        """Replace a range with values stored from its start. Return the number removed."""
        if not self.count:
            self._index_pages = [array("Q")]
            self._value_pages = [[]]
        low, high = self._page_number_for_index(first), self._page_number_for_index(last)
        indexes = self._index_pages[low]
        texts = self._value_pages[low]
        for page in range(low + 1, high + 1):
            indexes += self._index_pages[page]
            texts += self._value_pages[page]
        part = slice(bisect_left(indexes, first), bisect_right(indexes, last))
        removed = texts[part]
        indexes[part] = array("Q", range(first, first + len(new)))
        texts[part] = new
        if high > low or not 0 < len(texts) <= PAGE_MAX_ELEMENTS:
            self._replace_pages(slice(low, high + 1), indexes, texts)
        self.count += len(new) - len(removed)
        self._value_bytes += sum(map(len, new)) - sum(map(len, removed))
        return len(removed)

    def _replace_pages(self, pages: slice, indexes: array[int], texts: list[bytes]) -> None:
        """Replace the given pages with the elements, split evenly into as many as needed."""
        count = -(-len(texts) // PAGE_MAX_ELEMENTS)
        parts = [
            slice(len(texts) * n // count, len(texts) * (n + 1) // count) for n in range(count)
        ]
        self._index_pages[pages] = [indexes[part] for part in parts]
        self._value_pages[pages] = [texts[part] for part in parts]

    def save(self) -> Iterator[int | bytes]:
        # `formats/rdb/arrays.py` converts these parts to the Redis format.
        yield self.next_insert_index
        yield from chain.from_iterable(self.items_in_range(0, MAX_ARRAY_LENGTH))

    @classmethod
    def load(cls, parts: SavedParts, version: int) -> Array:
        self = cls()
        self.next_insert_index = parts.uint64()
        if version:
            raise ValueError("unsupported encoding version")
        while page := [*islice(parts, 2 * PAGE_MAX_ELEMENTS)]:
            indexes = array("Q", page[::2])
            texts = page[1::2]
            if len(texts) != len(indexes) or {*map(type, texts)} != {bytes}:
                raise ValueError("an element without a value")
            ordered = chain([self.length - 1], indexes, [MAX_ARRAY_LENGTH])
            if any(one >= following for one, following in pairwise(ordered)):
                raise ValueError("an invalid index, or one in the wrong order")
            self._index_pages.append(indexes)
            self._value_pages.append(texts)
            self.count += len(texts)
            self._value_bytes += sum(map(len, texts))
        if not self.count:
            raise ValueError("no elements")
        return self

    def estimate_bytes(self, samples: int) -> int:
        objects = (
            _ARRAY_OVERHEAD_BYTES
            + _PAGE_OVERHEAD_BYTES * self.page_count
            + _ELEMENT_OVERHEAD_BYTES * self.count
        )
        return objects + self._value_bytes
