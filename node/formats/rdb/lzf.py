"""LZF, the compression of strings in snapshots and DUMP payloads."""

from typing import Final

from ...core import lzf_compress, lzf_decompress
from .errors import CorruptDataError

#: Three bytes expand to at most 264, which bounds the compression ratio.
MAX_COMPRESSION_RATIO: Final = 89
#: Shorter strings aren't worth compressing.
MIN_COMPRESSIBLE_BYTES: Final = 128
#: The number of bytes that compression must save.
_MIN_SAVED_BYTES: Final = 4
#: A back reference reaches at most this far into the preceding output.
_WINDOW_BYTES: Final = 8192


def decompress_untrusted(data: bytes, size: int) -> bytes:
    """Decompress a string of `size` bytes. Raise CorruptDataError if it is corrupt."""
    if size > len(data) * MAX_COMPRESSION_RATIO or size <= 0:
        raise CorruptDataError("invalid length of a compressed string")
    text, used = lzf_decompress(bytes(data), size, b"")
    if used != len(data) or len(text) != size:
        raise CorruptDataError("compressed string is corrupt")
    return text


class Decompressor:
    """Decompresses a string of `size` bytes in chunks. Corrupt input raises CorruptDataError."""

    def __init__(self, size: int) -> None:
        self._remaining_bytes = size
        self._window = b""
        self._incomplete_token = b""

    def feed(self, chunk: bytes) -> bytes:
        """Return the output of all tokens that `chunk` completes."""
        if not self._remaining_bytes:
            raise CorruptDataError("compressed string is corrupt")
        data = self._incomplete_token + chunk
        window = self._window
        text, used = lzf_decompress(data, self._remaining_bytes, window)
        if used < 0:
            raise CorruptDataError("compressed string is corrupt")
        self._incomplete_token = data[used:]
        self._window = (window + text[-_WINDOW_BYTES:])[-_WINDOW_BYTES:]
        self._remaining_bytes -= len(text)
        return text

    def finish(self) -> None:
        """Check that the string is complete."""
        if self._incomplete_token or self._remaining_bytes:
            raise CorruptDataError("compressed string is corrupt")


def maybe_compress(text: bytes) -> bytes | None:
    """Compress a string, or return None if that doesn't make it shorter."""
    if len(text) < MIN_COMPRESSIBLE_BYTES:
        return None
    packed = lzf_compress(text)
    return packed if len(packed) < len(text) - _MIN_SAVED_BYTES else None
