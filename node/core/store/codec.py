"""The state of a node's value compression. `data/compression.py` decides how it is set.

A value is *raw* if it could be compressed but hasn't been tried yet. It is *thawed* when it is
stored raw again because it is used often.
"""

from collections.abc import Callable
from typing import Any, Final
from weakref import WeakSet

from .dictionaries import (
    COMPRESSIBLE_MIN_BYTES,
    HEADER_BYTES,
    Dictionary,
    is_compression_worthwhile,
)

#: One in this many reads or overwrites thaws a value.
ACCESSES_PER_HOT_DECOMPRESSION: Final = 16
#: After failed attempts on this many bytes, only one write in `_WRITES_PER_COMPRESSION_RETRY` makes
#: an attempt. Each byte that is saved makes up for `_WRITES_PER_COMPRESSION_RETRY` bytes of
#: failures.
_FAILED_ATTEMPT_BYTES_MAX: Final = 256 * 1024
_WRITES_PER_COMPRESSION_RETRY: Final = 16


class DictionaryUsage:
    """A dictionary and the statistics of the values that use it."""

    def __init__(self, codec: Codec, content: bytes) -> None:
        self.codec = codec
        self.dictionary = Dictionary(content)
        self.value_count = 0
        self.saved_bytes = 0


class Compressed:
    """A compressed value. A block as long as the value is the value itself."""

    __slots__ = ("block", "dictionary_usage", "uncompressed_size", "value_type")

    def __init__(self, coder: DictionaryUsage, block: bytes, size: int, kind: type[Any]) -> None:
        self.dictionary_usage = coder
        self.block = block
        self.uncompressed_size = size
        #: The class of the value.
        self.value_type = kind
        coder.value_count += 1
        coder.saved_bytes += size - len(self)

    def __len__(self) -> int:
        return HEADER_BYTES + len(self.block)

    def decompress(self) -> bytes:
        """Return the bytes that were compressed."""
        return (
            self.block
            if len(self.block) == self.uncompressed_size
            else self.dictionary_usage.codec.decompress(self)
        )

    def __del__(self) -> None:
        self.dictionary_usage.value_count -= 1
        self.dictionary_usage.saved_bytes -= self.uncompressed_size - len(self)


#: The stored forms whose length is their size, and that are quick to free.
INLINE_STORED_TYPES: Final = frozenset({bytes, Compressed})


class Codec:
    """The dictionaries, thresholds and statistics that all stores of a node share."""

    def __init__(self, timer: Callable[[], int]) -> None:
        self._timer = timer
        self.current_dictionary: DictionaryUsage | None = None
        #: All dictionaries. An earlier one is freed with its last value.
        self._dictionaries: WeakSet[DictionaryUsage] = WeakSet()
        #: Values are only compressed while the store's budget has at least this many bytes in use.
        self.compress_above_used_bytes = 0
        #: Values are only thawed while it has fewer than this many.
        self.decompress_below_used_bytes = 0
        #: For tests: compress all values, even if they are short, grow or are used often.
        self.compresses_everything = False
        #: The size of the raw values that were stored since the last reset. Deletions don't count.
        self.uncompressed_written_bytes = 0
        #: Above this, the loop doesn't evict keys by itself, because compressing may be enough.
        self.uncompressed_written_max_bytes = 1 << 62
        #: The size of all candidates for compression that were written, before and after it.
        self.candidate_input_bytes = 0
        self.candidate_output_bytes = 0
        self.compressions = 0
        self.decompressions = 0
        self.hot_decompressions = 0
        self.compressing_ns = 0
        self.decompressing_ns = 0
        self._failed_attempt_bytes = 0
        self._skipped_write_count = 0

    def set_dictionary(self, content: bytes | None) -> bool:
        """Use another dictionary, or none, for new values. Return False if there are too many."""
        self.current_dictionary = None if content is None else DictionaryUsage(self, content)
        if self.current_dictionary is not None:
            self._dictionaries.add(self.current_dictionary)
        self._failed_attempt_bytes = 0
        return True

    def usage_stats(self) -> tuple[int, int, int]:
        """Return the number of dictionaries, of compressed values, and of bytes that they save."""
        coders = list(self._dictionaries)
        value_count = sum(each.value_count for each in coders)
        return len(coders), value_count, sum(each.saved_bytes for each in coders)

    def is_candidate(self, size: int) -> bool:
        """Return whether a value is long enough to be compressed."""
        return size >= COMPRESSIBLE_MIN_BYTES or self.compresses_everything

    def should_defer_compression(self) -> bool:
        """Return whether a write should leave its value to a round, as most attempts fail."""
        if self._failed_attempt_bytes < _FAILED_ATTEMPT_BYTES_MAX:
            return False
        self._skipped_write_count += 1
        return self._skipped_write_count % _WRITES_PER_COMPRESSION_RETRY != 0

    def compress(self, value: bytes, kind: type[Any]) -> Compressed | None:
        """Compress a value with the current dictionary. Return None if that isn't worthwhile."""
        assert self.current_dictionary is not None
        size = len(value)
        started_ns = self._timer()
        block = self.current_dictionary.dictionary.compress(value)
        self.compressions += 1
        self.compressing_ns += self._timer() - started_ns
        if block is not None and is_compression_worthwhile(size, len(block)):
            form = Compressed(self.current_dictionary, block, size, kind)
            self._failed_attempt_bytes = max(
                0, self._failed_attempt_bytes - _WRITES_PER_COMPRESSION_RETRY * (size - len(form))
            )
            return form
        if self.compresses_everything:
            return Compressed(self.current_dictionary, value, size, kind)
        self._failed_attempt_bytes = min(
            self._failed_attempt_bytes + size, 2 * _FAILED_ATTEMPT_BYTES_MAX
        )
        return None

    def decompress(self, value: Compressed) -> bytes:
        """Decompress the block of a value."""
        started_ns = self._timer()
        original = value.dictionary_usage.dictionary.decompress(
            value.block, value.uncompressed_size
        )
        self.decompressions += 1
        self.decompressing_ns += self._timer() - started_ns
        return original
