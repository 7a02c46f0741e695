"""Exact vector search, which compares the query with every vector.

With up to about 100,000 vectors per node, a search takes milliseconds, adding a vector takes a
microsecond, and filters make searches faster.
"""

from array import array
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from typing import Any, Final

from ....extension import Error, run_in_thread
from ....extension.unstable import Vectors
from .pacing import Waiting, in_portions
from .schema import Field

#: Searches that scan more bytes than this run in a thread.
_QUICK_BYTES_MAX: Final = 2_000_000
#: Memory use per document, excluding its row.
_PLACE_BYTES: Final = 75


def prepare_vectors() -> None:
    """Load the vector backend, which may take 0.25 s at first. Raise Error if unavailable."""
    try:
        Vectors.prepare()
    except ImportError:
        raise Error(
            "without the compiled core, fields of vectors need numpy: "
            'pip install "clustrio[search]"'
        ) from None


class VectorColumn:
    """The index of a VECTOR field."""

    def __init__(self, field: Field) -> None:
        assert field.vector is not None
        prepare_vectors()
        self.field, self.type = field, field.vector
        self._kind = self.type.kind
        self.clear()

    def clear(self) -> None:
        self._rows = Vectors(self.type.dimensions, self.type.metric, is_wide=self._kind == b"d")
        #: The row of each document.
        self._places: dict[int, int] = {}

    @property
    def documents(self) -> Set[int]:
        return self._places.keys()

    def estimate_bytes(self) -> int:
        # Free rows aren't counted: they get reused, and eviction couldn't release them.
        return (self._rows.row_bytes + _PLACE_BYTES) * len(self._places)

    def parse(self, value: bytes) -> bytes:
        return self._rows.vector_of(value, self._kind)

    def parse_json(self, values: Sequence[Any]) -> bytes:
        if len(values) != 1 or type(values[0]) is not list:
            raise ValueError("the value is not a vector")
        if not {*map(type, values[0])} <= {int, float}:
            raise ValueError("the value is not a vector")
        kind = "d" if self._kind == b"d" else "f"
        return self._rows.vector_of(array(kind, values[0]).tobytes(), kind.encode())

    def add(self, documents: Mapping[int, bytes]) -> None:
        places = map(self._rows.add, documents, documents.values())
        self._places.update(zip(documents, places, strict=True))

    def remove(self, documents: Sequence[int]) -> None:
        for number in filter(self._places.__contains__, documents):
            self._rows.remove(self._places.pop(number))

    # --- queries ---------------------------------------------------------------------------------

    def read_query(self, blob: bytes) -> bytes:
        """Parse a query vector. Raise Error if it has the wrong size."""
        if len(blob) != self.type.size_bytes:
            raise Error(
                f"Error parsing vector similarity query: query vector blob size ({len(blob)}) does "
                f"not match index's expected size ({self.type.size_bytes}).",
                "",
            )
        return self.parse(blob)

    def _places_of(self, numbers: Iterable[int]) -> bytes:
        places = self._places
        return array("I", map(places.__getitem__, filter(places.__contains__, numbers))).tobytes()

    def nearest_now(
        self, query: bytes, among: Collection[int], count: int | None, radius: float
    ) -> dict[int, float]:
        """Return the nearest candidates within a radius and their distances, nearest first."""
        return self._rows.nearest(query, self._places_of(among), max(among), count, radius)

    def nearest(
        self,
        query: bytes,
        among: Collection[int] | None,
        newest: int,
        count: int | None,
        radius: float,
    ) -> Waiting[dict[int, float]]:
        """Like `nearest_now`, but yield to other clients and only search up to `newest`.

        If `among` is None, all documents are candidates. Documents removed during the search may
        still be returned, so the caller must check for them.
        """
        places, size = None, len(self._places)
        if among is not None:
            parts: list[bytes] = []
            yield from in_portions([*among], lambda some: parts.append(self._places_of(some)))
            places = b"".join(parts)
            size = len(places) // 4
        if size * self._rows.row_bytes <= _QUICK_BYTES_MAX:
            return self._rows.nearest(query, places, newest, count, radius)
        found: dict[int, float] = yield run_in_thread(
            self._rows.nearest, query, places, newest, count, radius
        )
        return found
