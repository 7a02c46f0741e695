"""The vector set value type.

Vectors are stored as the rows of a matrix. Unlike Redis, which uses a graph, a search compares the
query with every row, so results are exact.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count as counting
from struct import Struct
from sys import getsizeof
from typing import Any, Final

from ....extension import Error, SavedParts, Value, check_memory, parse_float, parse_integer
from .encodings import ENCODINGS_BY_CODE, Float32Encoding, np, require_numpy

#: The maximum number of entries in a projection matrix (64 MB).
_PROJECTION_MATRIX_SIZE_MAX: Final = 1 << 24
#: Object overhead per set, element and attribute, excluding vectors, strings and dicts.
_SET_OVERHEAD_BYTES = 720
_ELEMENT_OVERHEAD_BYTES = 96
_ATTRIBUTE_OVERHEAD_BYTES = 96
#: The flags of a set in a snapshot.
_RDB_FLAG_PROJECTION = 1
_RDB_FLAG_ATTRIBUTES = 2
#: RESTORE can set the counter of additions to this value, and a larger one couldn't be loaded.
_ADD_OR_UPDATE_COUNT_MAX: Final = (1 << 63) - 1
#: Loaded vectors are sanitized in batches of this size, to limit the size of temporary copies.
_SANITIZE_BATCH_ROWS: Final = 64
VALID_HNSW_M: Final = range(4, 4097)
_UINT64_STRUCT: Final = Struct("<Q")
_UID_COUNTER: Final = counting()
INVALID_VECTOR_ERROR: Final = Error("invalid vector specification")


def parse_vector(args: Sequence[bytes]) -> tuple[Any, Sequence[bytes]]:
    """Parse a vector from the leading arguments. Return it and the remaining arguments."""
    require_numpy()
    form, size = (args[0].upper(), args[1]) if len(args) > 1 else (b"", b"")
    with np.errstate(over="ignore"):
        if form == b"FP32" and size and len(size) % 4 == 0:
            vector = np.frombuffer(size, "<f4")
            after = 2
        elif form == b"VALUES" and 0 < (parse_integer(size) or 0) <= len(args) - 2:
            after = 2 + int(size)
            numbers = [*map(parse_float, args[2:after])]
            if None in numbers:
                raise INVALID_VECTOR_ERROR
            vector = np.array(numbers, "f8").astype("f4")
        else:
            raise INVALID_VECTOR_ERROR
    return _require_finite_norm(vector), args[after:]


def _require_finite_norm(vector: Any) -> Any:
    """Return the vector, or raise Error if its norm isn't finite.

    Redis accepts such vectors, but they never match anything.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        if not np.isfinite(_norm(vector)):
            raise INVALID_VECTOR_ERROR
    return vector


def _norm(vector: Any) -> Any:
    # Don't use matrix multiplication here or in `project`: its rounding depends on the CPU, and
    # replicas must store identical values.
    return np.float32(np.sqrt(np.square(vector, dtype="f8").sum()))


def _normalize_and_encode(encoding: Float32Encoding, vector: Any) -> tuple[Any, float, float]:
    norm = _norm(vector)
    # A zero vector isn't similar to anything.
    norm = norm if norm else np.float32(1)
    row, max_component = encoding.encode(vector / norm)
    return row, max_component, float(norm)


def projection_matrix(dimensions: int, reduced_dimensions: int) -> Any:
    """Return the projection matrix that Redis uses, made of rows of a Hadamard matrix."""
    if dimensions * reduced_dimensions > _PROJECTION_MATRIX_SIZE_MAX:
        raise Error(
            f"REDUCE supports at most {_PROJECTION_MATRIX_SIZE_MAX} numbers, {dimensions} x "
            f"{reduced_dimensions}"
        )
    check_memory(4 * dimensions * reduced_dimensions)
    bits = np.arange(reduced_dimensions, dtype="u4")[:, None] & np.arange(dimensions, dtype="u4")
    for shift in (16, 8, 4, 2, 1):
        bits ^= bits >> shift
    signs = np.float32(1) - np.float32(2) * (bits & 1).astype("f4")
    return signs * np.float32(dimensions**-0.5)


class VectorSet(Value, name="vectorset", version=1000):
    """A set of elements with vectors and attributes.

    Snapshots use the Redis format without the graph links, under a different version number. Redis
    rejects that version, while `load` accepts both.
    """

    __slots__ = (
        "_encoded_vectors",
        "_name_and_attribute_bytes",
        "_norms_and_max_components",
        "_snapshots",
        "_sorted_names",
        "add_or_update_count",
        "attributes",
        "dimensions",
        "element_names",
        "encoding",
        "hnsw_m",
        "projection_matrix",
        "row_index_by_name",
        "uid",
    )  # fmt: skip

    def __init__(
        self, dimensions: int, encoding: Float32Encoding, hnsw_m: int, projection: Any
    ) -> None:
        self.dimensions = dimensions
        self.encoding = encoding
        self.hnsw_m = hnsw_m
        self.projection_matrix = projection
        self.element_names: list[bytes] = []
        self.row_index_by_name: dict[bytes, int] = {}
        self.attributes: dict[bytes, bytes] = {}
        self._encoded_vectors = np.zeros(
            (1, encoding.encoded_row_length(dimensions)), encoding.dtype
        )
        self._norms_and_max_components = np.zeros((1, 2), "<f4")
        self._sorted_names: list[bytes] | None = None
        self._name_and_attribute_bytes = 0
        self._snapshots: list[VectorSetSnapshot] = []
        #: The number of times a vector was added or updated.
        self.add_or_update_count = 0
        self.uid = next(_UID_COUNTER)

    # --- elements --------------------------------------------------------------------------------

    def project(self, vector: Any) -> Any:
        """Reduce a vector's dimensions with this set's projection matrix."""
        with np.errstate(over="ignore", invalid="ignore"):
            reduced = (self.projection_matrix * vector).sum(axis=1, dtype="f8").astype("f4")
        return _require_finite_norm(reduced)

    def add(self, name: bytes, vector: Any) -> bool:
        """Add an element or update its vector. Return whether the element is new."""
        row, max_component, norm = _normalize_and_encode(self.encoding, vector)
        index = self.row_index_by_name.get(name)
        is_new = index is None
        if index is None:
            index = len(self.element_names)
            if index == len(self._encoded_vectors):
                self._resize(index + index // 2 + 1)
            self.row_index_by_name[name] = index
            self.element_names.append(name)
            self._name_and_attribute_bytes += len(name)
            self._sorted_names = None
        self._preserve_for_snapshots(index)
        self._encoded_vectors[index] = row
        self._norms_and_max_components[index] = norm, max_component
        self.add_or_update_count = min(self.add_or_update_count + 1, _ADD_OR_UPDATE_COUNT_MAX)
        return is_new

    def remove(self, name: bytes) -> bool:
        """Remove an element and return whether it existed."""
        if name not in self.row_index_by_name:
            return False
        self.set_attribute(name, b"")
        index = self.row_index_by_name.pop(name)
        self._preserve_for_snapshots(index)
        self._preserve_for_snapshots(len(self.element_names) - 1)
        self._name_and_attribute_bytes -= len(name)
        self._sorted_names = None
        last = self.element_names.pop()
        if last != name:
            self.element_names[index] = last
            self.row_index_by_name[last] = index
            self._encoded_vectors[index] = self._encoded_vectors[len(self.element_names)]
            self._norms_and_max_components[index] = self._norms_and_max_components[
                len(self.element_names)
            ]
        if len(self.element_names) < len(self._encoded_vectors) // 4:
            self._resize(len(self._encoded_vectors) // 2)
        return True

    def _resize(self, count: int) -> None:
        old = self._encoded_vectors, self._norms_and_max_components
        filled = min(count, len(self._encoded_vectors))
        self._encoded_vectors, self._norms_and_max_components = (
            np.zeros((count, each.shape[1]), each.dtype) for each in old
        )
        self._encoded_vectors[:filled], self._norms_and_max_components[:filled] = (
            each[:filled] for each in old
        )

    def set_attribute(self, name: bytes, text: bytes) -> None:
        """Set an element's attributes. An empty string removes them."""
        self._preserve_for_snapshots(self.row_index_by_name[name])
        self._name_and_attribute_bytes += len(text) - len(self.attributes.pop(name, b""))
        if text:
            self.attributes[name] = text

    def vector(self, name: bytes) -> Any:
        """Return an element's vector, at the precision with which it was stored."""
        index = self.row_index_by_name[name]
        (numbers,) = self.encoding.decode(self._encoded_vectors[index : index + 1], self.dimensions)
        norm, max_component = self._norms_and_max_components[index].tolist()
        return self.encoding.reconstruct_vector(numbers, max_component, norm)

    def raw_vector_data(self, name: bytes) -> tuple[bytes, float, float]:
        """Return an element's encoded vector, its norm and its largest component."""
        index = self.row_index_by_name[name]
        norm, max_component = self._norms_and_max_components[index].tolist()
        return self._encoded_vectors[index].tobytes(), norm, max_component

    def sorted_names(self) -> list[bytes]:
        """Return all elements in lexicographic order."""
        if self._sorted_names is None:
            self._sorted_names = sorted(self.element_names)
        return self._sorted_names

    # --- search ----------------------------------------------------------------------------------

    @contextmanager
    def snapshot(self) -> Iterator[VectorSetSnapshot]:
        """Provide a point-in-time view of the set for a search in another thread."""
        snapshot = VectorSetSnapshot(self, self._encoded_vectors, self._norms_and_max_components)
        self._snapshots.append(snapshot)
        try:
            yield snapshot
        finally:
            self._snapshots.remove(snapshot)

    def _preserve_for_snapshots(self, index: int) -> None:
        for snapshot in self._snapshots:
            snapshot.preserve_row(index)

    # --- persistence ------------------------------------------------------------------------------

    def save(self) -> Iterator[int | float | bytes]:
        yield from (
            self.dimensions,
            len(self.element_names),
            self.encoding.rdb_code | self.hnsw_m << 8,
        )
        projection_flag = 0 if self.projection_matrix is None else _RDB_FLAG_PROJECTION
        yield projection_flag | _RDB_FLAG_ATTRIBUTES
        if self.projection_matrix is not None:
            yield self.projection_matrix.shape[1]
            yield self.projection_matrix.tobytes()
        for index, name in enumerate(self.element_names):
            yield name
            yield self.attributes.get(name, b"")
            yield self._encoded_vectors[index].tobytes()
            yield 1
            yield _UINT64_STRUCT.unpack(self._norms_and_max_components[index].tobytes())[0]
        yield self.add_or_update_count

    @classmethod
    def load(cls, parts: SavedParts, version: int) -> VectorSet:
        require_numpy()
        dimensions, count, options, flags = [parts.integer() for _ in range(4)]
        encoding = ENCODINGS_BY_CODE[options & 255]
        hnsw_m = options >> 8
        if version not in (0, cls.module_id & 1023) or dimensions < 1 or not count:
            raise ValueError("unsupported version, or an empty set")
        projection = None
        if flags & _RDB_FLAG_PROJECTION:
            columns = parts.integer(1)
            projection = np.frombuffer(parts.string(), "<f4").reshape(dimensions, columns)
            if not np.isfinite(projection).all():
                raise ValueError("a projection matrix with an infinite number or NaN")
        rows = bytearray()
        sizes = bytearray()
        names = []
        attributes: dict[bytes, bytes] = {}
        row_bytes = encoding.encoded_row_length(dimensions) * np.dtype(encoding.dtype).itemsize
        for _ in range(count):
            name = parts.string()
            if flags & _RDB_FLAG_ATTRIBUTES and (text := parts.string()):
                attributes[name] = text
            row = parts.string()
            numbers = parts.integer(1)
            if len(row) != row_bytes:
                raise ValueError("unexpected length")
            # Skip the graph links that Redis stores before the last number.
            for _ in range(numbers - 1):
                next(parts)
            names.append(name)
            rows += row
            sizes += _UINT64_STRUCT.pack(parts.uint64())
        self = cls(dimensions, encoding, hnsw_m, projection)
        self.element_names = names
        self.row_index_by_name = {name: index for index, name in enumerate(names)}
        if len(self.row_index_by_name) != count:
            raise ValueError("a duplicate element")
        self._encoded_vectors = np.frombuffer(rows, encoding.dtype).reshape(count, -1)
        self._norms_and_max_components = np.nan_to_num(
            np.frombuffer(sizes, "<f4").reshape(count, 2)
        )
        if not encoding.rdb_code:
            # Redis accepts NaN. Here, such a vector isn't similar to anything.
            for start in range(0, count, _SANITIZE_BATCH_ROWS):
                batch = self._encoded_vectors[start : start + _SANITIZE_BATCH_ROWS]
                np.clip(np.nan_to_num(batch), -1, 1, out=batch)
        self._name_and_attribute_bytes = sum(map(len, names))
        for name, text in attributes.items():
            self.set_attribute(name, text)
        self.add_or_update_count = parts.integer() if version else count
        return self

    def estimate_bytes(self, samples: int) -> int:
        size = (
            self._encoded_vectors.nbytes
            + self._norms_and_max_components.nbytes
            + self._name_and_attribute_bytes
        )
        if self.projection_matrix is not None:
            size += self.projection_matrix.nbytes
        size += getsizeof(self.row_index_by_name) + getsizeof(self.attributes)
        size += _ELEMENT_OVERHEAD_BYTES * len(self.element_names) + _ATTRIBUTE_OVERHEAD_BYTES * len(
            self.attributes
        )
        return int(size) + _SET_OVERHEAD_BYTES


class VectorSetSnapshot:
    """A copy-on-write view of a vector set that another thread can read while it changes.

    The set calls `preserve_row` to save a row before modifying it. Readers must read the live set
    first and the saved rows second, so that any modified row they saw has already been saved.
    """

    def __init__(self, vector_set: VectorSet, rows: Any, sizes: Any) -> None:
        self._vector_set = vector_set
        self._count = len(vector_set.element_names)
        self._encoded_vectors = rows[: self._count]
        self._largest_component_by_row = sizes[: self._count, 1]
        #: Saved rows by index: the name and attributes, the row, and its largest component.
        self._preserved_rows: dict[int, tuple[tuple[bytes, bytes | None], Any, float]] = {}

    def preserve_row(self, index: int) -> None:
        """Save a row's contents, unless they have been saved already."""
        if index < self._count and index not in self._preserved_rows:
            self._preserved_rows[index] = (
                self.name_and_attributes(index),
                self._encoded_vectors[index].copy(),
                self._largest_component_by_row[index],
            )

    def name_and_attributes(self, index: int) -> tuple[bytes, bytes | None]:
        """Return an element's name and attributes."""
        # Use a slice, because the list may have shrunk.
        name = b"".join(self._vector_set.element_names[index : index + 1])
        present = name, self._vector_set.attributes.get(name)
        return self._preserved_rows[index][0] if index in self._preserved_rows else present

    def similarity_scores(self, vector: Any) -> Any:
        """Return each element's similarity to a vector, from 0 (opposite) to 1 (same direction)."""
        scores = self._similarity_of_rows(
            self._encoded_vectors, self._largest_component_by_row, vector
        )
        if saved := self._preserved_rows.copy():
            _, rows, max_component = zip(*saved.values(), strict=True)
            scores[[*saved]] = self._similarity_of_rows(
                np.array(rows), np.array(max_component), vector
            )
        return scores

    def _similarity_of_rows(self, rows: Any, max_component: Any, vector: Any) -> Any:
        dimensions = self._vector_set.dimensions
        encoding = self._vector_set.encoding
        row, query_max_component, _ = _normalize_and_encode(encoding, vector)
        products = encoding.dot_products(rows, row, dimensions)
        scales = encoding.scale_factor(max_component, dimensions) * encoding.scale_factor(
            query_max_component, dimensions
        )
        cosines = (products * scales).astype("f4")
        return 1 - np.clip(1 - cosines, 0, 2).astype("f8") / 2
