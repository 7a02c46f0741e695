"""Estimate the memory usage of collections, for `MEMORY USAGE`, `INFO memory` and `maxmemory`.

Python can't report the deep size of an object. The constants here apply to CPython on 64-bit
machines, and were validated against the growth of a process filled with a million keys.
"""

from typing import Any, Final, Protocol

#: A bytes object is a 33-byte header plus its contents, rounded up to a multiple of 16.
_BYTES_OBJECT_HEADER_SIZE: Final = 33
_BYTEARRAY_HEADER_SIZE: Final = 57
_ALLOCATION_ALIGNMENT: Final = 16
#: The size of a dict entry: its index, hash, two pointers, and share of the dict's free space.
DICT_ENTRY_BYTES: Final = 48
#: The size of a TTL: another dict entry and an integer.
TTL_ENTRY_BYTES: Final = DICT_ENTRY_BYTES + 32
DEFAULT_SAMPLE_COUNT: Final = 5


class SupportsEstimateBytes(Protocol):
    """A collection that can estimate its memory usage."""

    def estimate_bytes(self, samples: int) -> int:
        """Estimate the size in bytes from `samples` elements (0 means all)."""


def bytes_object_size(length: int) -> int:
    """Return the memory used by a bytes object of this length."""
    return -(-(_BYTES_OBJECT_HEADER_SIZE + length) // _ALLOCATION_ALIGNMENT) * _ALLOCATION_ALIGNMENT


def value_size(value: Any, samples: int = DEFAULT_SAMPLE_COUNT) -> int:
    """Return the memory used by a stored value, excluding its key."""
    if isinstance(value, bytes):
        return bytes_object_size(len(value))
    if isinstance(value, bytearray):
        return _BYTEARRAY_HEADER_SIZE + value.__alloc__()
    collection: SupportsEstimateBytes = value
    return collection.estimate_bytes(samples)
