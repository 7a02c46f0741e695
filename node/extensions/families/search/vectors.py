"""Vectors, which are all compared with that of a query: the result is exact.

Up to about 100,000 vectors a node, this takes milliseconds, adding one takes a microsecond, and
filters make it faster.

A thread compares while the loop goes on changing the rows. That is safe because a row never moves:
if its document is still there afterwards, the row has not changed.
"""

from collections.abc import Collection, Mapping, Sequence, Set
from functools import cache
from importlib import import_module
from itertools import repeat
from math import inf, nan
from typing import Any, Final

from attrs import frozen

from .....extension import Error
from .schema import Field

#: Rows that are multiplied at once. With many more, the library would start threads of its own.
_BLOCK: Final = 64
#: Rows of which only the nearest counts when a first limit for the distance is chosen.
_GROUP: Final = 16
#: Rows whose exact distances are calculated at once.
_PORTION: Final = 1024
#: With more numbers than this, a comparison is worth a thread.
_QUICK_NUMBERS_MAX: Final = 500_000
#: Up to this size, rows get much more room at once. It takes no memory until it is used.
_SMALL_BYTES: Final = 32 * 1024 * 1024
#: Below this, the squared length of a vector is not exact enough.
_SQUARE_MIN: Final = 1e-25
#: What a document costs besides its row.
_PLACE_BYTES: Final = 90


@cache
def numpy() -> Any:
    """The library, which takes a quarter of a second to import."""
    try:
        return import_module("numpy")
    except ImportError:
        raise Error(
            "fields of vectors need numpy on each node: pip install 'clustrio[search]'"
        ) from None


class VectorColumn:
    """The vectors of one field."""

    def __init__(self, field: Field) -> None:
        assert field.vector is not None
        self.field, self.type = field, field.vector
        library, name = numpy(), self.type.numbers.decode().lower()
        self._is_halved, self._size_bytes = name == "bfloat16", self.type.size_bytes
        self._kind = library.dtype("uint16" if self._is_halved else name).newbyteorder("<")
        #: Smaller types are stored like this, too.
        self._exact = library.float64 if name == "float64" else library.float32
        self._is_exact = self._kind == self._exact
        self.clear()

    def clear(self) -> None:
        library = numpy()
        self._rows = library.zeros((_BLOCK, self.type.dimensions), self._exact)
        #: The squared length of each row. For COSINE: 1 / length, or NaN if that is unknown.
        self._sizes = library.zeros(_BLOCK, self._exact)
        #: The document of each row, or 0; and the row of each document.
        self._numbers = library.zeros(_BLOCK, library.int64)
        self._places: dict[int, int] = {}
        self._free: list[int] = []
        self._newest = 0

    @property
    def documents(self) -> Set[int]:
        return self._places.keys()

    def estimate_bytes(self) -> int:
        # Free rows don't count: they are used again, and no eviction could make them fewer.
        row_bytes: int = self._rows.strides[0]
        return (row_bytes + _PLACE_BYTES) * len(self._places)

    def parse(self, value: bytes) -> bytes:
        if len(value) != self._size_bytes:
            raise ValueError("this vector has another length")
        if self._is_exact:
            return value
        vector = numpy().frombuffer(value, self._kind)
        # BFLOAT16 is the upper half of FLOAT32.
        wider = vector.astype("uint32") << 16 if self._is_halved else vector.astype(self._exact)
        return bytes(wider.data)

    def parse_json(self, values: Sequence[Any]) -> bytes:
        if len(values) != 1 or type(values[0]) is not list:
            raise ValueError("this is no vector")
        if len(values[0]) != self.type.dimensions:
            raise ValueError("this vector has another length")
        if not {*map(type, values[0])} <= {int, float}:
            raise ValueError("this is no vector")
        with numpy().errstate(all="ignore"):
            return bytes(numpy().array(values[0], self._exact).data)

    def add(self, documents: Mapping[int, bytes]) -> None:
        if not documents:
            return
        used = len(self._places) + len(self._free)
        places = [self._free.pop() for _ in range(min(len(documents), len(self._free)))]
        places += range(used, used + len(documents) - len(places))
        self._places.update(zip(documents, places, strict=True))
        while len(self._places) + len(self._free) > len(self._numbers):
            factor = 8 if self._rows.nbytes < _SMALL_BYTES else 2
            self._rows, self._sizes, self._numbers = (
                _enlarged(each, factor) for each in (self._rows, self._sizes, self._numbers)
            )
        # A slice is much quicker than a list of places.
        rows = slice(used, used + len(places)) if places[0] == used else numpy().array(places)
        self._rows[rows] = vectors = self._matrix(b"".join(documents.values()))
        sizes = numpy().einsum("ij,ij->i", vectors, vectors)
        if self.type.metric == b"COSINE":
            # Squares may have overflowed, or lost their digits.
            sizes = numpy().where((sizes > _SQUARE_MIN) & (sizes < inf), sizes, nan) ** -0.5
        self._sizes[rows] = sizes
        self._numbers[rows], self._newest = [*documents], max(documents)

    def remove(self, number: int) -> None:
        place = self._places.pop(number, None)
        if place is not None:
            self._free.append(place)
            self._numbers[place] = self._sizes[place] = 0

    def _matrix(self, vectors: bytes) -> Any:
        return numpy().frombuffer(vectors, self._exact).reshape(-1, self.type.dimensions)

    # --- queries ---------------------------------------------------------------------------------

    def compare(self, blob: bytes, among: Collection[int] | None) -> "Comparison":
        """Prepare to compare the vector of a query with some documents or all; raises Error."""
        if len(blob) != self._size_bytes:
            raise Error(
                f"Error parsing vector similarity query: query vector blob size ({len(blob)}) does "
                f"not match index's expected size ({self._size_bytes}).",
                "",
            )
        library = numpy()
        query = self._matrix(self.parse(blob))
        (query,) = _normal(query) if self.type.metric == b"COSINE" else query
        if among is None:
            used = len(self._places) + len(self._free)
            places = None
            numbers = self._numbers[: used + -used % _BLOCK]
        else:
            found = map(self._places.get, among, repeat(-1))
            places = library.fromiter(found, library.int64, len(among))
            places = places[places >= 0]
            numbers = self._numbers[places]
        rows, sizes, metric = self._rows, self._sizes, self.type.metric
        return Comparison(rows, sizes, places, numbers, self._newest, query, metric)


def _normal(rows: Any) -> Any:
    """Vectors with a length of 1, or else of 0."""
    library, wide = numpy(), rows.astype("float64")
    with library.errstate(all="ignore"):
        lengths = library.sqrt(library.einsum("ij,ij->i", wide, wide))
        # RediSearch rounds the length first, but it may be too large or too small for that.
        rounded = lengths.astype(rows.dtype)
        fits = (rounded >= library.finfo(rows.dtype).tiny) & (rounded < inf)
        lengths = library.where(fits, rounded, library.where(lengths, lengths, 1))
        return (wide / lengths[:, None]).astype(rows.dtype)


def _enlarged(array: Any, factor: int) -> Any:
    larger = numpy().zeros((factor * len(array), *array.shape[1:]), array.dtype)
    larger[: len(array)] = array
    return larger


@frozen(eq=False)
class Comparison:
    """A query and the rows of a column, for any thread."""

    _rows: Any
    _sizes: Any
    #: The rows to compare and their documents; None: the first ones, which fill whole blocks.
    _places: Any
    _numbers: Any
    #: Documents with higher numbers are added meanwhile.
    _newest: int
    _query: Any
    _metric: bytes

    @property
    def is_slow(self) -> bool:
        return len(self._numbers) * len(self._query) > _QUICK_NUMBERS_MAX

    def nearest(self, count: int | None, radius: float) -> dict[int, float]:
        """The nearest documents within a radius and their distances, the nearest first."""
        library = numpy()
        if not len(self._numbers):
            return {}
        with library.errstate(all="ignore"):
            # Documents that go meanwhile stay in the result: the query has to notice their loss.
            numbers = self._numbers.copy()
            chosen = self._candidates((numbers > 0) & (numbers <= self._newest), count, radius)
            numbers = numbers[chosen]
            distances = self._distances(chosen if self._places is None else self._places[chosen])
        order = library.lexsort((numbers, distances))
        order = order[distances[order] <= radius][:count]
        return dict(zip(numbers[order].tolist(), distances[order].tolist(), strict=True))

    def _candidates(self, is_used: Any, count: int | None, radius: float) -> Any:
        """Where in `_numbers` the nearest documents can be, whatever the errors of rounding.

        One product with the matrix is several times as fast as exact differences.
        """
        library, query, places = numpy(), self._query, self._places
        used = len(self._numbers) if places is None else int(places.max()) + 1
        if places is not None and len(places) < used // 6:
            products = library.einsum("ij,j->i", self._rows[places], query)
        else:
            blocks = self._rows[: used + -used % _BLOCK].reshape(-1, _BLOCK, len(query))
            products = (blocks @ query).reshape(-1)
            products = products if places is None else products[places]
        sizes = self._sizes[: len(products)] if places is None else self._sizes[places]
        own = query @ query
        # In place: each new array of this size would come from the system, page by page.
        rough, largest = products, 1 if self._metric == b"COSINE" else sizes.max()
        if self._metric == b"L2":
            rough *= -2
            rough += sizes
            rough += own
        else:
            if self._metric == b"COSINE":
                rough *= sizes
            library.subtract(1, rough, out=rough)
        error = 4 * (len(query) + 4) * library.finfo(query.dtype).eps * (largest + own + 1)
        rough[~is_used] = inf
        if count is not None and count < len(rough):
            # The best of each group of rows give a limit that is almost as good.
            group = _GROUP if len(rough) > _GROUP * _GROUP * count else 1
            best = library.fmin.reduce(rough[len(rough) % group :].reshape(group, -1))
            radius = min(radius, library.partition(best, count - 1)[count - 1])
        # After an overflow, something is NaN, and such rows remain.
        return library.flatnonzero(~(rough > radius + error) & is_used)

    def _distances(self, places: Any) -> Any:
        library, query = numpy(), self._query
        distances = library.empty(len(places), query.dtype)
        for start in range(0, len(places), _PORTION):
            rows = self._rows[places[start : start + _PORTION]]
            rows = _normal(rows) if self._metric == b"COSINE" else rows
            if self._metric == b"L2":
                rows -= query
                distances[start : start + _PORTION] = library.einsum("ij,ij->i", rows, rows)
            else:
                distances[start : start + _PORTION] = 1 - library.einsum("ij,j->i", rows, query)
        distances[library.isnan(distances)] = inf
        return distances.astype("float64")
