"""Exact vector search, which compares the query with every vector.

With up to about 100,000 vectors per node, a search takes milliseconds, adding a vector takes a
microsecond, and filters make searches faster.
"""

from array import array
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from typing import Any, Final

from ....extension import Error, run_in_thread
from ....extension.unstable import Vectors
from .pacing import Suspendable, run_in_batches
from .schema import Field

#: Searches that scan more bytes than this run in a thread.
_MAIN_THREAD_SCAN_BYTES_MAX: Final = 2_000_000
#: Memory use per document, excluding its row.
_DOCUMENT_OVERHEAD_BYTES: Final = 75


def load_vector_backend() -> None:
    """Load the vector backend, which may take 0.25 s at first. Raise Error if unavailable."""
    try:
        Vectors.import_numpy()
    except ImportError:
        raise Error(
            "without the compiled core, fields of vectors need numpy: "
            'pip install "clustrio[search]"'
        ) from None


class VectorColumn:
    """The index of a VECTOR field."""

    def __init__(self, field: Field) -> None:
        assert field.vector_parameters is not None
        load_vector_backend()
        self.field = field
        self.parameters = field.vector_parameters
        self._element_type_code = self.parameters.element_type_code
        self.clear()

    def clear(self) -> None:
        self._rows = Vectors(
            self.parameters.dimensions,
            self.parameters.metric,
            is_wide=self._element_type_code == b"d",
        )
        #: The row of each document.
        self._row_by_doc_id: dict[int, int] = {}

    @property
    def doc_ids(self) -> Set[int]:
        return self._row_by_doc_id.keys()

    def estimate_bytes(self) -> int:
        # Free rows aren't counted: they get reused, and eviction couldn't release them.
        return (self._rows.row_bytes + _DOCUMENT_OVERHEAD_BYTES) * len(self._row_by_doc_id)

    def parse_hash_value(self, value: bytes) -> bytes:
        return self._rows.parse_vector(value, self._element_type_code)

    def parse_json(self, values: Sequence[Any]) -> bytes:
        if len(values) != 1 or type(values[0]) is not list:
            raise ValueError("the value is not a vector")
        if not {*map(type, values[0])} <= {int, float}:
            raise ValueError("the value is not a vector")
        type_code = "d" if self._element_type_code == b"d" else "f"
        return self._rows.parse_vector(array(type_code, values[0]).tobytes(), type_code.encode())

    def add(self, documents: Mapping[int, bytes]) -> None:
        row_indexes = map(self._rows.add, documents, documents.values(), strict=True)
        self._row_by_doc_id.update(zip(documents, row_indexes, strict=True))

    def remove(self, documents: Sequence[int]) -> None:
        for doc_id in filter(self._row_by_doc_id.__contains__, documents):
            self._rows.remove(self._row_by_doc_id.pop(doc_id))

    # --- queries ---------------------------------------------------------------------------------

    def parse_query_vector(self, blob: bytes) -> bytes:
        """Parse a query vector. Raise Error if it has the wrong size."""
        if len(blob) != self.parameters.size_bytes:
            raise Error(
                f"Error parsing vector similarity query: query vector blob size ({len(blob)}) does "
                f"not match index's expected size ({self.parameters.size_bytes}).",
                code="",
            )
        return self.parse_hash_value(blob)

    def _packed_row_indexes(self, doc_ids: Iterable[int]) -> bytes:
        row_indexes = self._row_by_doc_id
        return array(
            "I", map(row_indexes.__getitem__, filter(row_indexes.__contains__, doc_ids))
        ).tobytes()

    def find_nearest_blocking(
        self, query: bytes, candidates: Collection[int], count: int | None, radius: float
    ) -> dict[int, float]:
        """Return the nearest candidates within a radius and their distances, nearest first."""
        return self._rows.nearest(
            query, self._packed_row_indexes(candidates), max(candidates), count, radius
        )

    def find_nearest_suspendable(
        self,
        query: bytes,
        candidates: Collection[int] | None,
        last_doc_id: int,
        count: int | None,
        radius: float,
    ) -> Suspendable[dict[int, float]]:
        """Like `find_nearest_blocking`, but yield to other clients and stop at `last_doc_id`.

        If `candidates` is None, all documents are candidates. Documents removed during the search
        may still be returned, so the caller must check for them.
        """
        row_indexes = None
        size = len(self._row_by_doc_id)
        if candidates is not None:
            parts: list[bytes] = []
            yield from run_in_batches(
                [*candidates], lambda batch: parts.append(self._packed_row_indexes(batch))
            )
            row_indexes = b"".join(parts)
            size = len(row_indexes) // 4
        if size * self._rows.row_bytes <= _MAIN_THREAD_SCAN_BYTES_MAX:
            return self._rows.nearest(query, row_indexes, last_doc_id, count, radius)
        found: dict[int, float] = yield run_in_thread(
            self._rows.nearest, query, row_indexes, last_doc_id, count, radius
        )
        return found
