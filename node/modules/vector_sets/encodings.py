"""Vector quantization: full precision, one byte per component, or one bit per component.

The stored bytes are identical to Redis', so similarity scores are too.
"""

from importlib import import_module
from typing import Any, Final

from ....extension import Error
from ....extension.unstable import compare_rows_with


def _numpy() -> Any:
    try:
        return import_module("numpy")
    except ImportError:
        return None


#: Imported with this module, because a command could be interrupted in the middle of an import.
np: Final = _numpy()
#: Rows per matrix multiplication. With many more, NumPy would start its own threads.
_PORTION: Final = 2048
_HIGHEST: Final = 127
_WORD_BITS: Final = 64


def need_numpy() -> None:
    """Raise Error if NumPy isn't installed."""
    if np is None:
        raise Error('vector sets need numpy on each node: pip install "clustrio[vectors]"')


class Exact:
    """NOQUANT: 32-bit floats."""

    name, code, kind = b"f32", 0, "<f4"

    def width(self, dimensions: int) -> int:
        """Return the number of items of type `kind` in an encoded vector."""
        return dimensions

    def encode(self, unit: Any) -> tuple[Any, float]:
        """Encode a unit vector. Return the row and, if needed, its largest component."""
        return unit, 0.0

    def decode(self, rows: Any, dimensions: int) -> Any:
        """Decode rows into unscaled vectors."""
        return rows

    def products(self, rows: Any, row: Any, dimensions: int) -> Any:
        """Return the unscaled dot product of each row with `row`."""
        starts = range(0, len(rows), _PORTION)
        return np.concatenate([rows[start : start + _PORTION] @ row for start in starts])

    def scale(self, greatest: Any, dimensions: int) -> Any:
        """Return the factor that scales decoded vectors to unit length."""
        return np.float32(1)

    def restore(self, numbers: Any, greatest: float, length: float) -> Any:
        """Reconstruct the original vector as closely as possible from a decoded row."""
        return numbers * np.float32(length)


class Bytes(Exact):
    """Q8: integers from -127 to 127, relative to the largest component."""

    name, code, kind = b"int8", 1, "i1"

    def encode(self, unit: Any) -> tuple[Any, float]:
        greatest = np.abs(unit).max()
        if not greatest:
            return np.zeros(len(unit), self.kind), 0.0
        scaled = unit * (np.float32(_HIGHEST) / greatest)
        # Round half away from zero.
        rounded = np.trunc(scaled + np.copysign(np.float32(0.5), scaled))
        return np.clip(rounded, -_HIGHEST, _HIGHEST).astype(self.kind), float(greatest)

    def decode(self, rows: Any, dimensions: int) -> Any:
        return rows.astype("f4")

    def products(self, rows: Any, row: Any, dimensions: int) -> Any:
        return np.frombuffer(compare_rows_with(rows, row.tobytes(), are_bits=False), "f4")

    def scale(self, greatest: Any, dimensions: int) -> Any:
        return greatest / np.float32(_HIGHEST)

    def restore(self, numbers: Any, greatest: float, length: float) -> Any:
        return numbers * self.scale(np.float32(greatest), 0) * np.float32(length)


class Bits(Exact):
    """BIN: one bit per component, set if the component is positive."""

    name, code, kind = b"bin", 2, "u1"

    def width(self, dimensions: int) -> int:
        return -(-dimensions // _WORD_BITS) * (_WORD_BITS // 8)

    def encode(self, unit: Any) -> tuple[Any, float]:
        row = np.zeros(self.width(len(unit)), self.kind)
        packed = np.packbits(unit > 0, bitorder="little")
        row[: len(packed)] = packed
        return row, 0.0

    def decode(self, rows: Any, dimensions: int) -> Any:
        bits = np.unpackbits(rows, axis=1, count=dimensions, bitorder="little")
        return bits.astype("f4") * np.float32(2) - np.float32(1)

    def products(self, rows: Any, row: Any, dimensions: int) -> Any:
        # Each differing bit contributes -1 instead of 1.
        different = np.frombuffer(compare_rows_with(rows, row.tobytes(), are_bits=True), "f4")
        return dimensions - 2 * different.astype("f8")

    def scale(self, greatest: Any, dimensions: int) -> Any:
        return np.float64(dimensions**-0.5)

    def restore(self, numbers: Any, greatest: float, length: float) -> Any:
        return numbers


#: Encodings by their VADD option.
ENCODINGS: Final[dict[bytes, Exact]] = {b"NOQUANT": Exact(), b"Q8": Bytes(), b"BIN": Bits()}
BY_CODE: Final = {encoding.code: encoding for encoding in ENCODINGS.values()}
