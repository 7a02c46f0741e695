"""Which keys a snapshot still needs; `persistence/snapshot.py` has the whole story.

`begin_saving` makes all keys of a store *unsaved*. Before such a key changes or goes, the store
passes it to its `saver`. Keys that are created later are never unsaved. In the compiled core, this
is one bit of the entry, which differs from a bit of its slot; `begin_saving` flips the latter. So
it may only be called while no key is unsaved.
"""

from collections.abc import Callable
from typing import Any, Protocol

from ....slots.hashing import key_slot
from ..state import ClockBase, MemoryBudget
from .eviction import AccessStats

#: A key, its value and its expiry time.
Item = tuple[bytes, Any, int | None]
#: How a core encodes strings: it leaves texts above this length to that function.
Texts = tuple[int, Callable[[bytes], bytes]]


class Saver(Protocol):
    """Receives the unsaved keys of one store before they change. It must not change the store."""

    #: None if `on_item` wants strings, too.
    texts: Texts | None

    def on_string(self, encoded: bytes) -> None:
        """A key with a string, as it is in an RDB file."""

    def on_item(self, item: Item, may_change: bool) -> None:
        """Any other key. Unless it `may_change`, its value stays as it is, and can be kept."""

    def on_removing(self, slots: list[int] | None) -> None:
        """Slots, or all of them, are about to be emptied. This may move them to another store."""

    def on_moving(self, slot: int, target: Any) -> None:
        """Another store is about to adopt a slot."""

    def on_exchanged(self, other: Any) -> None:
        """All keys are in another store now, whose saver this is."""


class Saving(AccessStats):
    """The unsaved keys of a store; `Store` adds everything else."""

    def __init__(self, clock: ClockBase, budget: MemoryBudget, seed: int) -> None:
        super().__init__(clock, budget, seed)
        self.saver: Saver | None = None
        self._unsaved: dict[int, set[bytes]] = {}

    def begin_saving(self) -> None:
        """Make all keys unsaved."""
        self._unsaved = {slot: {*values} for slot, values in enumerate(self._values) if values}

    def is_unsaved(self, key: bytes) -> bool:
        """Whether the snapshot still needs a key."""
        return bool(self._unsaved) and key in self._unsaved.get(key_slot(key), ())

    def mark_saved(self, key: bytes) -> None:
        """Record that the snapshot needs a key no longer."""
        slot = key_slot(key)
        keys = self._unsaved.get(slot, set())
        keys.discard(key)
        if not keys:
            self._unsaved.pop(slot, None)

    def preserve_key(self, key: bytes, may_change: bool = True) -> None:
        """Pass a key to the saver if it is unsaved."""
        if self.is_unsaved(key):
            if self.saver is not None:
                self.saver.on_item(self._item(key_slot(key), key), may_change)
            self.mark_saved(key)

    def _item(self, slot: int, key: bytes) -> Item:
        return key, self._values[slot][key], self._ends[slot].get(key)

    # A cursor goes through a slot with one of the following methods. Each takes a position (at
    # first 0), and returns the next one (at the end 0). The store may change between two calls.

    def save_keys(
        self, slot: int, start: int, texts: Texts | None, most_bytes: int, only_unsaved: bool
    ) -> tuple[bytes, int, list[Item], int]:
        """Take about `most_bytes` of a slot: encoded strings, their number, and the other keys.

        With `only_unsaved`, the strings are marked as saved, and the caller marks the others. This
        core encodes no strings.
        """
        keys = self._values[slot]
        wanted = self._unsaved.get(slot, ()) if only_unsaved else keys
        return b"", 0, [self._item(slot, key) for key in keys if key in wanted], 0

    def unsaved_values(self, slot: int, start: int) -> tuple[list[Any], int]:
        """The values of some unsaved keys; strings may be left out."""
        return [self._values[slot][key] for key in self._unsaved.get(slot, ())], 0

    def skip_keys(self, slot: int, start: int) -> int:
        """Mark some keys as saved."""
        self._unsaved.pop(slot, None)
        return 0
