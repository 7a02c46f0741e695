"""Vector quantization: full precision, one byte per component, or one bit per component.

The stored bytes are identical to Redis', so similarity scores are too.
"""

from importlib import import_module
from typing import Any, Final

from ....extension import Error
from ....extension.unstable import dot_products_with_rows


def _try_import_numpy() -> Any:
    try:
        return import_module("numpy")
    except ImportError:
        return None


#: Imported with this module, because a command could be interrupted in the middle of an import.
np: Final = _try_import_numpy()
#: Rows per matrix multiplication. With many more, NumPy would start its own threads.
_ROWS_PER_MATMUL: Final = 2048
_INT8_MAX: Final = 127
_WORD_BITS: Final = 64


def require_numpy() -> None:
    """Raise Error if NumPy isn't installed."""
    if np is None:
        raise Error('vector sets need numpy on each node: pip install "clustrio[vectors]"')


class Float32Encoding:
    """NOQUANT: 32-bit floats."""

    name = b"f32"
    rdb_code = 0
    dtype = "<f4"

    def encoded_row_length(self, dimensions: int) -> int:
        """Return the number of items of type `dtype` in an encoded vector."""
        return dimensions

    def encode(self, unit_vector: Any) -> tuple[Any, float]:
        """Encode a unit vector. Return the row and, if needed, its largest component."""
        return unit_vector, 0.0

    def decode(self, rows: Any, dimensions: int) -> Any:
        """Decode rows into unscaled vectors."""
        return rows

    def dot_products(self, rows: Any, row: Any, dimensions: int) -> Any:
        """Return the unscaled dot product of each row with `row`."""
        starts = range(0, len(rows), _ROWS_PER_MATMUL)
        return np.concatenate([rows[start : start + _ROWS_PER_MATMUL] @ row for start in starts])

    def scale_factor(self, max_component: Any, dimensions: int) -> Any:
        """Return the factor that scales decoded vectors to unit length."""
        return np.float32(1)

    def reconstruct_vector(self, components: Any, max_component: float, norm: float) -> Any:
        """Reconstruct the original vector as closely as possible from a decoded row."""
        return components * np.float32(norm)


class Int8Encoding(Float32Encoding):
    """Q8: integers from -127 to 127, relative to the largest component."""

    name = b"int8"
    rdb_code = 1
    dtype = "i1"

    def encode(self, unit_vector: Any) -> tuple[Any, float]:
        max_component = np.abs(unit_vector).max()
        if not max_component:
            return np.zeros(len(unit_vector), self.dtype), 0.0
        scaled = unit_vector * (np.float32(_INT8_MAX) / max_component)
        # Round half away from zero.
        rounded = np.trunc(scaled + np.copysign(np.float32(0.5), scaled))
        return np.clip(rounded, -_INT8_MAX, _INT8_MAX).astype(self.dtype), float(max_component)

    def decode(self, rows: Any, dimensions: int) -> Any:
        return rows.astype("f4")

    def dot_products(self, rows: Any, row: Any, dimensions: int) -> Any:
        return np.frombuffer(dot_products_with_rows(rows, row.tobytes(), are_bits=False), "f4")

    def scale_factor(self, max_component: Any, dimensions: int) -> Any:
        return max_component / np.float32(_INT8_MAX)

    def reconstruct_vector(self, components: Any, max_component: float, norm: float) -> Any:
        return components * self.scale_factor(np.float32(max_component), 0) * np.float32(norm)


class BinaryEncoding(Float32Encoding):
    """BIN: one bit per component, set if the component is positive."""

    name = b"bin"
    rdb_code = 2
    dtype = "u1"

    def encoded_row_length(self, dimensions: int) -> int:
        return -(-dimensions // _WORD_BITS) * (_WORD_BITS // 8)

    def encode(self, unit_vector: Any) -> tuple[Any, float]:
        row = np.zeros(self.encoded_row_length(len(unit_vector)), self.dtype)
        packed = np.packbits(unit_vector > 0, bitorder="little")
        row[: len(packed)] = packed
        return row, 0.0

    def decode(self, rows: Any, dimensions: int) -> Any:
        bits = np.unpackbits(rows, axis=1, count=dimensions, bitorder="little")
        return bits.astype("f4") * np.float32(2) - np.float32(1)

    def dot_products(self, rows: Any, row: Any, dimensions: int) -> Any:
        # Each differing bit contributes -1 instead of 1.
        differing_bits = np.frombuffer(
            dot_products_with_rows(rows, row.tobytes(), are_bits=True), "f4"
        )
        return dimensions - 2 * differing_bits.astype("f8")

    def scale_factor(self, max_component: Any, dimensions: int) -> Any:
        return np.float64(dimensions**-0.5)

    def reconstruct_vector(self, components: Any, max_component: float, norm: float) -> Any:
        return components


#: Encodings by their VADD option.
ENCODINGS: Final[dict[bytes, Float32Encoding]] = {
    b"NOQUANT": Float32Encoding(),
    b"Q8": Int8Encoding(),
    b"BIN": BinaryEncoding(),
}
ENCODINGS_BY_CODE: Final = {encoding.rdb_code: encoding for encoding in ENCODINGS.values()}
