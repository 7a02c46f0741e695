"""Repack small collections and small `PackedValue` objects after use.

`Database` unpacks a collection when a command reads it, and new collections start out unpacked. In
both cases, the collection is registered here. Once more than `_UNPACKED_COLLECTIONS_MAX`
collections are registered, the oldest are packed. As a result, a frequently used collection is only
unpacked once per thousand uses of other collections, and millions of small collections take little
more memory than Redis' listpacks.

With value compression, packing a value also compresses it. An *overflow* is a value that a command
has expanded although there was no room for that. It is compressed again even if compression has
been disabled in the meantime.

Packing runs as a chore because a running command may hold a reference to the value.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from ..callbacks import do_nothing
from ..core import Store
from ..core.store.dictionaries import COMPRESSIBLE_MAX_BYTES, COMPRESSIBLE_MIN_BYTES
from .chores import Chores

#: The number of collections that stay unpacked.
_UNPACKED_COLLECTIONS_MAX: Final = 1024
#: The number of collections packed between two reads of the clock.
_BATCH_SIZE: Final = 32
#: Wake the chore once 1/N as many collections are waiting, which is at most one step's work.
_WAKE_THRESHOLD_DIVISOR: Final = 4


class CollectionPacker:
    """A queue of the keyspace's collections that were unpacked when they were registered."""

    __slots__ = ("_unpacked_keys", "_unpacked_max", "_wake_chore")

    def __init__(self) -> None:
        #: The registered keys, oldest first, and whether each is an overflow.
        self._unpacked_keys: OrderedDict[tuple[Store, bytes], bool] = OrderedDict()
        self._wake_chore: Callable[[], object] = do_nothing
        self._unpacked_max = _UNPACKED_COLLECTIONS_MAX

    def set_unpacked_max(self, count: int | None) -> None:
        """Leave at most `count` collections unpacked, or with None, the usual number."""
        self._unpacked_max = (
            _UNPACKED_COLLECTIONS_MAX if count is None else min(count, _UNPACKED_COLLECTIONS_MAX)
        )

    def register_chore(self, chores: Chores) -> None:
        """Register the chore that packs collections."""
        self._wake_chore = chores.add(
            "packing", self.step, self.backlog, high_backlog=_UNPACKED_COLLECTIONS_MAX
        ).wake

    def record_unpacked(self, database: Store, key: bytes, is_overflow: bool = False) -> None:
        """Register the collection under `key`, which is in use, unless it is already waiting."""
        if is_overflow or (database, key) not in self._unpacked_keys:
            self._unpacked_keys[database, key] = is_overflow
        if self.is_step_due:
            self._wake_chore()

    def awaits_recompression(self, database: Store, key: bytes) -> bool:
        """Return whether a key is waiting to be compressed again."""
        return self._unpacked_keys.get((database, key), False)

    @property
    def is_step_due(self) -> bool:
        """Whether enough collections are waiting to make a step worthwhile."""
        return (
            len(self._unpacked_keys)
            > self._unpacked_max + self._unpacked_max // _WAKE_THRESHOLD_DIVISOR
        )

    def backlog(self) -> int:
        """Return the number of collections waiting to be packed."""
        return max(0, len(self._unpacked_keys) - self._unpacked_max)

    def step(self, is_time_up: Callable[[], bool]) -> bool:
        """Pack the oldest registered collections. Don't call this while a command is running."""
        unpacked_keys = self._unpacked_keys
        while count := min(self.backlog(), _BATCH_SIZE):
            for _ in range(count):
                (database, key), is_overflow = unpacked_keys.popitem(last=False)
                _pack(database, key)
                if is_overflow:
                    database.compress_key(key)
            if is_time_up():
                break
        return len(unpacked_keys) > self._unpacked_max


def _pack(database: Store, key: bytes) -> None:
    value = None if database.codec is None else database.get_even_if_expired(key)
    if type(value) is bytearray and COMPRESSIBLE_MIN_BYTES <= len(value) <= COMPRESSIBLE_MAX_BYTES:
        # A `bytearray` object can't be compressed. At this size, `bytes` has the same encoding.
        database.set_without_event(key, bytes(value))
    else:
        database.pack_value_inline(key)
