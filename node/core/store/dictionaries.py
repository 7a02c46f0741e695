"""Train zstd dictionaries, and compress single values with them.

Values are shorter than zstd's block size, so a frame always has exactly one block. Only that block
is stored. The rest of the frame would add 10 or more bytes to each value, and `decompress` can
rebuild it from the two sizes (RFC 8878, section 3.1.1).
"""

from collections.abc import Sequence
from functools import cache
from importlib import import_module
from typing import Any, Final

#: The compression level. Level 1 saves 5% to 11% less, and higher levels make writes much slower.
ZSTD_LEVEL: Final = 3
#: Shorter values gain too little, and longer ones aren't stored in their key's entry.
COMPRESSIBLE_MIN_BYTES: Final = 64
COMPRESSIBLE_MAX_BYTES: Final = 65_000
#: A compressed value starts with the number of its dictionary and its original size.
HEADER_BYTES: Final = 3
#: Larger dictionaries save little more, but take longer to train and need more memory.
_DICTIONARY_SIZE_BYTES: Final = 64 * 1024
#: The magic number, and the descriptor of a frame with one segment and a size of four bytes.
_ZSTD_FRAME_PREFIX: Final = b"\x28\xb5\x2f\xfd\xa0"
#: The lowest three bits of the header of a block that is compressed and ends its frame.
_LAST_COMPRESSED_BLOCK_BITS: Final = 0b101


class MissingLibraryError(Exception):
    """This Python has no zstd module. The message tells the user what to do."""


@cache
def load_zstd() -> Any:
    """Return the zstd module, or raise MissingLibraryError."""
    try:
        return import_module("compression.zstd")
    except ImportError:
        raise MissingLibraryError(
            "it needs the compression.zstd module, but this Python was built without it"
        ) from None


def zstd_library_path() -> str:
    """Return the extension module that may export zstd's C functions, or an empty string."""
    return str(getattr(load_zstd()._zstd, "__file__", ""))


def train(samples: Sequence[bytes]) -> bytes | None:
    """Return the content of a new dictionary, or None if the samples aren't enough for one.

    This takes a few hundred milliseconds, during which it releases the GIL.
    """
    zstd = load_zstd()
    try:
        return bytes(zstd.train_dict(samples, _DICTIONARY_SIZE_BYTES).dict_content)
    except zstd.ZstdError, ValueError:
        return None


def is_compression_worthwhile(size: int, block_size: int) -> bool:
    """Return whether a value shrinks enough to justify the cost of expanding it on every read."""
    return block_size <= size - size // 8 - HEADER_BYTES


class Dictionary:
    """A trained dictionary. Its content includes parts of users' values, so never expose it."""

    def __init__(self, content: bytes) -> None:
        self._zstd = load_zstd()
        self._dictionary = self._zstd.ZstdDict(content)
        self._compressor: Any = None

    def compress(self, value: bytes) -> bytes | None:
        """Return the compressed block of a value, or None if zstd can't shorten it."""
        if self._compressor is None:
            digested = self._dictionary.as_digested_dict
            self._compressor = self._zstd.ZstdCompressor(ZSTD_LEVEL, zstd_dict=digested)
        frame: bytes = self._compressor.compress(value, self._compressor.FLUSH_FRAME)
        start = _header_size(frame[4])
        return frame[start + 3 :] if frame[start] & 7 == _LAST_COMPRESSED_BLOCK_BITS else None

    def decompress(self, block: bytes, size: int) -> bytes:
        """Return the value of `size` bytes that `compress` turned into `block`."""
        header = (len(block) << 3 | _LAST_COMPRESSED_BLOCK_BITS).to_bytes(3, "little")
        frame = b"".join((_ZSTD_FRAME_PREFIX, size.to_bytes(4, "little"), header, block))
        value: bytes = self._zstd.ZstdDecompressor(self._dictionary).decompress(frame, size)
        return value


def _header_size(descriptor: int) -> int:
    """Return the size of a frame's header, including the magic number."""
    is_one_segment = descriptor >> 5 & 1
    magic_and_descriptor_bytes = 5
    window_bytes = 0 if is_one_segment else 1
    dictionary_id_bytes = (0, 1, 2, 4)[descriptor & 3]
    content_size_bytes = (1 if is_one_segment else 0, 2, 4, 8)[descriptor >> 6]
    return magic_and_descriptor_bytes + window_bytes + dictionary_id_bytes + content_size_bytes
