"""Vector storage and nearest-neighbor search. The pure-Python version requires NumPy."""

from importlib import import_module
from math import inf
from typing import Any, Final

#: Rows are stored in blocks of about this size, which never move.
_BLOCK_BYTES: Final = 262_144


class Vectors:
    """A table of rows, each holding a vector and its document's number.

    Document numbers increase with each new document.

    `nearest` may run in any thread while the event loop modifies the rows. If a document in the
    result still exists afterward, its row hasn't changed. Documents deleted during the search may
    appear in the result with an arbitrary distance.
    """

    def __init__(self, dimensions: int, metric: bytes, *, is_wide: bool) -> None:
        """Create an empty table. `metric` is L2, IP or COSINE.

        Components are 32-bit floats, or 64-bit floats if `is_wide` is set.
        """
        self._numpy = import_module("numpy")
        self._dimensions = dimensions
        self._metric = metric
        self._dtype = self._numpy.dtype("d" if is_wide else "f")
        self.row_bytes: int = 8 + dimensions * self._dtype.itemsize
        self._rows_per_block = 1 + _BLOCK_BYTES // self.row_bytes
        #: Each block holds the document numbers (0 for an unused row) and the vectors.
        self._blocks: list[tuple[Any, Any]] = []
        self._allocated_row_count = 0
        self._free_row_indexes: list[int] = []

    @staticmethod
    def import_numpy() -> None:
        """Import NumPy in advance, from any thread. Raise ImportError if it is missing."""
        import_module("numpy")

    def parse_vector(self, data: bytes, kind: bytes) -> bytes:
        """Convert raw data to a vector for `add` or `nearest`. Raise ValueError if it is invalid.

        `kind` is the component type: one of the `struct` codes `dfebB`, or `E` for BFLOAT16.
        """
        numpy = self._numpy
        numbers = numpy.frombuffer(data, "<H" if kind == b"E" else f"<{kind.decode()}")
        if len(numbers) != self._dimensions or (kind == b"d") != (self._dtype == "d"):
            raise ValueError("the vector's length or element type does not match the index")
        if kind == b"E":
            numbers = (numbers.astype("I") << 16).view("f")  # BFLOAT16 is the top of FLOAT32.
        with numpy.errstate(all="ignore"):
            if self._metric == b"COSINE":
                numbers = numbers.astype("d")
                length = numpy.sqrt(numpy.einsum("i,i", numbers, numbers))
                # RediSearch rounds the norm first. Do the same unless that overflows or underflows.
                rounded = length.astype(self._dtype)
                numbers /= (
                    rounded if numpy.finfo(self._dtype).tiny <= rounded < inf else length or 1
                )
            return bytes(numbers.astype(self._dtype).data)

    def add(self, doc_id: int, vector: bytes) -> int:
        """Store a vector returned by `parse_vector`, and return its row index."""
        numpy = self._numpy
        rows = self._rows_per_block
        row = numpy.frombuffer(vector, self._dtype).reshape(self._dimensions)
        row_index = (
            self._free_row_indexes.pop() if self._free_row_indexes else self._allocated_row_count
        )
        if row_index == len(self._blocks) * rows:
            self._blocks.append(
                (numpy.zeros(rows, "q"), numpy.zeros((rows, len(row)), self._dtype))
            )
        numbers, vectors = self._blocks[row_index // rows]
        numbers[row_index % rows] = doc_id
        vectors[row_index % rows] = row
        self._allocated_row_count = max(self._allocated_row_count, row_index + 1)
        return row_index

    def remove(self, row_index: int) -> None:
        """Clear a row so that another document can reuse it."""
        if row_index >= self._allocated_row_count:
            raise IndexError("there is no such row")
        self._blocks[row_index // self._rows_per_block][0][row_index % self._rows_per_block] = 0
        self._free_row_indexes.append(row_index)

    def nearest(
        self,
        vector: bytes,
        row_indexes: bytes | None,
        last_doc_id: int,
        count: int | None,
        radius: float,
    ) -> dict[int, float]:
        """Return the nearest documents numbered up to `last_doc_id`, mapped to their distances.

        The result is sorted by distance, with older documents first on ties. `row_indexes` holds a
        4-byte index for each row to search, or is None to search all rows.
        """
        numpy = self._numpy
        blocks = [*self._blocks]
        query = numpy.frombuffer(vector, self._dtype).reshape(self._dimensions)
        selected_rows = [slice(None)] * len(blocks)
        if row_indexes is not None:
            ordered = numpy.sort(numpy.frombuffer(row_indexes, "I"))
            ends = ordered.searchsorted(numpy.arange(1, len(blocks) + 1) * self._rows_per_block)
            selected_rows = numpy.split(ordered % self._rows_per_block, ends)[:-1]
        if not blocks:
            return {}
        pairs = [*zip(blocks, selected_rows, strict=True)]
        numbers = numpy.concatenate([block[0][some] for block, some in pairs])
        with numpy.errstate(all="ignore"):
            found = [self._distances(block[1][some], query) for block, some in pairs]
        distances = numpy.concatenate(found, dtype="d")
        distances[numpy.isnan(distances)] = inf
        is_match = (numbers > 0) & (numbers <= last_doc_id) & (distances <= radius)
        if count is not None and count < is_match.sum():
            is_match &= distances <= numpy.partition(distances[is_match], count)[count]
        numbers = numbers[is_match]
        distances = distances[is_match]
        order = numpy.lexsort((numbers, distances))[:count]
        return dict(zip(numbers[order].tolist(), distances[order].tolist(), strict=True))

    def _distances(self, vectors: Any, query: Any) -> Any:
        if self._metric != b"L2":
            return 1 - self._numpy.einsum("ij,j->i", vectors, query)
        differences = vectors - query
        return self._numpy.einsum("ij,ij->i", differences, differences)


def dot_products_with_rows(rows: Any, row: bytes, *, are_bits: bool) -> bytes:
    """Return the dot product of `row` with each row in a buffer, as packed floats.

    Components are signed bytes. If `are_bits` is set, return the Hamming distances instead. This
    function can run in any thread.
    """
    numpy = import_module("numpy")
    if not row or (are_bits and len(row) % 8):
        raise ValueError("the row length is invalid for these vectors")
    matrix = numpy.frombuffer(rows, "b").reshape(-1, len(row))
    query = numpy.frombuffer(row, "b")
    counts = numpy.array([byte.bit_count() for byte in range(256)], "B")
    results = numpy.empty(len(matrix), "f")
    step = 1 + _BLOCK_BYTES // len(row)
    for start in range(0, len(matrix), step):
        some = matrix[start : start + step]
        if are_bits:
            results[start : start + step] = counts[some ^ query].sum(axis=1, dtype="i")
        else:
            results[start : start + step] = numpy.einsum("ij,j->i", some, query, dtype="d")
    return bytes(results.data)
