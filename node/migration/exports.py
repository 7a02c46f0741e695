"""The source side of an atomic slot migration: tracks which keys still need to be sent.

The source sends the current values of keys, never commands. It reads the slots one at a time while
clients continue to write. A key that changes after its slot was read is marked as dirty and sent
again, in repeated rounds, until few dirty keys remain. As a result, writes are never queued,
regardless of their rate, and their order doesn't matter.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from ...slots.hashing import key_slot
from ..data.database import Database
from ..data.effects import ConsumerInterest, EffectBatch
from ..dispatch.context import NodeContext
from ..formats.rdb import RdbDialect, encode_value
from .jobs import slot_byte_mask

#: The approximate size of a chunk.
CHUNK_BYTES: Final = 16 * 1024
#: The time limit for building a chunk, because clients on both nodes wait while it is processed. A
#: single large value may exceed it.
_CHUNK_TIME_LIMIT_NS: Final = 150_000
#: The maximum number of keys in a chunk. PERFORMANCE: 40,000 small strings took 0.2 s with 64 keys
#: per chunk, 0.27 s with 32 and 0.4 s with 16; the p99 latency of clients was 3, 2.7 and 1.5 times
#: that of an idle node.
CHUNK_KEYS_MAX: Final = 24
#: The factor by which chunks are enlarged while the slots are paused, to shorten the pause.
#: PERFORMANCE: 20,000 changed strings took 0.2 s instead of 0.37 s.
PAUSED_CHUNK_SIZE_FACTOR: Final = 4
#: The overhead per key, in addition to its name and payload.
_KEY_OVERHEAD_BYTES: Final = 40
#: The payload of a deleted key.
DELETED_KEY_PAYLOAD: Final = b""
#: Marks a raw string instead of a serialized payload. It goes in the expiration field, before the
#: time if there is one. PERFORMANCE: payloads and their checksums were half of the work on both
#: sides.
RAW_STRING_MARKER: Final = b"="
#: Placed in the expiration field, with an empty key, to switch databases. The payload is the
#: database number for all following keys; the default is 0.
SELECT_DB_MARKER: Final = b"SELECT"


class MigrationChunk:
    """A chunk of (key, expiration time or 0, payload or GONE) triples."""

    def __init__(
        self, timer: Callable[[], int], scale: int, dialect: RdbDialect, selected_db: int
    ) -> None:
        self._dialect = dialect
        self.args: list[bytes] = []
        self.key_count = 0
        #: The database that the target has selected.
        self.selected_db = selected_db
        self._timer = timer
        self._deadline_ns = timer() + _CHUNK_TIME_LIMIT_NS * scale
        self._bytes_left = CHUNK_BYTES * scale
        self._keys_left = CHUNK_KEYS_MAX * scale

    def add(self, database: Database, key: bytes) -> bool:
        """Add a key's current value. Return whether there is room for more keys."""
        if database.index != self.selected_db:
            self.selected_db = database.index
            self.args += (b"", SELECT_DB_MARKER, b"%d" % self.selected_db)
        # Don't use `peek()`: an expired key is sent with its expiration time, and the target
        # deletes it.
        value, expires_at_ms = database.get_even_if_expired(key), database.expiry(key)
        if type(value) is bytes:
            payload = value
            expiry = (
                b"%b%d" % (RAW_STRING_MARKER, expires_at_ms) if expires_at_ms else RAW_STRING_MARKER
            )
        elif value is None:
            payload, expiry = DELETED_KEY_PAYLOAD, b"0"
        else:
            payload = encode_value(value, compress=False, dialect=self._dialect)
            expiry = b"%d" % (expires_at_ms or 0)
        self.args += (key, expiry, payload)
        self.key_count += 1
        self._keys_left -= 1
        self._bytes_left -= len(key) + len(payload) + _KEY_OVERHEAD_BYTES
        return self._keys_left > 0 and self._bytes_left > 0 and self._timer() < self._deadline_ns


class SlotExport:
    """Reads the slots of one job, and tracks changes to them until `close()` is called."""

    wanted_effects: Final = ConsumerInterest(wants_only_watched_keys=True)

    def __init__(
        self,
        context: NodeContext,
        slots: list[int],
        on_flush: Callable[[], None],
        dialect: RdbDialect = RdbDialect.REDIS,
    ) -> None:
        self._dialect = dialect
        self._context = context
        self._keyspace = context.keyspace
        #: The database that the target has selected.
        self._selected_db = 0
        self._on_flush = on_flush
        self._slots = slots
        self._unread_slots = slots[::-1]
        #: One byte per slot: 1 once reading has started.
        self._started_slots_mask = slot_byte_mask(())
        #: The remaining keys of the slot that is being read, for each database.
        self._unread_keys: list[tuple[Database, list[bytes]]] = []
        #: Keys to resend, in the order of their first change. PERFORMANCE: a regular dict would
        #: have to skip all deleted entries each time to find its first key.
        self._dirty_keys: OrderedDict[tuple[int, bytes], None] = OrderedDict()
        #: The number of keys sent, including resends.
        self.sent_key_count = 0
        context.keyspace.effects.add_consumer(self)
        for slot in slots:
            context.keyspace.effects.adjust_slot_watch_count(slot, 1)

    def close(self) -> None:
        """Stop recording changes."""
        effects = self._context.keyspace.effects
        if self in effects.consumers:
            effects.remove_consumer(self)
            for slot in self._slots:
                effects.adjust_slot_watch_count(slot, -1)

    def on_effects(self, batch: EffectBatch) -> None:
        """Record changed keys in slots that have already been read."""
        if batch.flushed_databases:
            self._on_flush()
            return
        started_slots_mask = self._started_slots_mask
        for db_key in batch.touched_keys:
            if started_slots_mask[key_slot(db_key[1])]:
                self._dirty_keys[db_key] = None

    def force_select_db(self) -> None:
        """Force a SELECT before the next key."""
        self._selected_db = -1

    @property
    def dirty_count(self) -> int:
        """The number of keys to be sent again."""
        return len(self._dirty_keys)

    @property
    def has_read_all_slots(self) -> bool:
        """Whether all slots have been read once."""
        return not self._unread_slots and not self._unread_keys

    @property
    def has_unsent_changes(self) -> bool:
        """Whether `next_chunk` has anything left to send."""
        return bool(self.dirty_count) or not self.has_read_all_slots

    def next_chunk(self, scale: int = 1) -> list[bytes]:
        """Return the arguments of the next chunk, or an empty list if everything has been sent.

        Dirty keys are sent last, so that frequently modified keys are resent less often. A chunk
        contains at least one key regardless of the time limit, because an empty chunk signals the
        end.
        """
        chunk = MigrationChunk(self._context.timer_ns, scale, self._dialect, self._selected_db)
        if self._add_unread_keys(chunk):
            self._add_dirty_keys(chunk)
        self._selected_db = chunk.selected_db
        self.sent_key_count += chunk.key_count
        return chunk.args

    def _add_unread_keys(self, chunk: MigrationChunk) -> bool:
        """Add unread keys to the chunk. Return True if none are left and there is still room."""
        add = chunk.add
        while self._unread_keys or self._start_next_slot():
            while self._unread_keys:
                database, keys = self._unread_keys.pop()
                while keys:
                    if not add(database, keys.pop()):
                        if keys:
                            self._unread_keys.append((database, keys))
                        return False
        return True

    def _start_next_slot(self) -> bool:
        """Start reading the next slot. Return False if there is none."""
        if not self._unread_slots:
            return False
        slot = self._unread_slots.pop()
        self._started_slots_mask[slot] = 1
        self._unread_keys = [
            (database, keys)
            for database in self._keyspace.existing_databases()
            if (keys := database.keys_of_slot(slot))
        ]
        return True

    def _add_dirty_keys(self, chunk: MigrationChunk) -> None:
        dirty = self._dirty_keys
        while dirty:
            (index, key), _ = dirty.popitem(last=False)
            if not chunk.add(self._keyspace.database(index), key):
                return
