"""The target side of an atomic slot migration: validates and stores incoming keys.

The keys go straight into the ordinary databases, so replicas, the AOF and snapshots get them like
any others. Their slots are hidden (`Keyspace.hide_slots`) for as long as the import lasts.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from ...slots.hashing import key_slot
from ...slots.slotset import SlotSet
from ..data.database import Database
from ..data.effects import ConsumerInterest, EffectBatch
from ..data.load_compression import StreamThrottle
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.registry import Command, Flag, Trait
from ..dispatch.session import Session
from ..errors import DB_OUT_OF_RANGE, OUT_OF_MEMORY, SYNTAX_ERROR, CommandError, unknown_command
from ..features.eviction import Eviction
from ..formats.rdb import (
    CorruptSnapshotError,
    PayloadFooterError,
    decode_value_untrusted,
    is_readable_by_redis_7_0,
)
from ..formats.rewriting import commands_to_replace_key
from ..values.numbers import parse_integer
from .exports import RAW_STRING_MARKER, SELECT_DB_MARKER
from .jobs import slot_byte_mask

_BAD_PAYLOAD = b"ERR The payload of a key is corrupt"


class SlotImport:
    """Receives the keys of one job, and hides its slots until `close()` is called."""

    wanted_effects: Final = ConsumerInterest(wants_events=False, wants_only_watched_keys=True)

    def __init__(
        self,
        context: NodeContext,
        eviction: Eviction,
        gate: Gate,
        session: Session,
        slots: list[int],
    ) -> None:
        self._context, self._keyspace = context, context.keyspace
        self._effects = context.keyspace.effects
        self._eviction, self._gate, self._session = eviction, gate, session
        self._slots = slots
        self._slot_mask = slot_byte_mask(slots)
        #: The database that the source has selected.
        self._selected_db = self._keyspace.database(0)
        #: The databases whose flush affects the import; -1 stands for a flush of all of them.
        self._used_databases = {-1, 0}
        self._throttle = StreamThrottle()
        #: Whether imported keys were deleted, in which case the slots must not be taken.
        self.is_flushed = False
        self._effects.add_consumer(self)
        self._keyspace.slot_deletion_listeners.append(self._on_deleting_slots)
        self._keyspace.hide_slots(self, SlotSet.of(slots).mask)

    def close(self) -> int:
        """Stop hiding the slots, and return the number of their keys, which are kept."""
        if self in self._effects.consumers:
            self._effects.remove_consumer(self)
            self._keyspace.slot_deletion_listeners.remove(self._on_deleting_slots)
            self._keyspace.hide_slots(self, 0)
        return sum(map(self._keyspace.count_keys_in_slot, self._slots))

    def on_effects(self, batch: EffectBatch) -> None:
        """Detect FLUSHALL and FLUSHDB."""
        if not self._used_databases.isdisjoint(batch.flushed_databases):
            self.is_flushed = True

    def _on_deleting_slots(self, slots: Collection[int]) -> None:
        if any(map(self._slot_mask.__getitem__, slots)):
            self.is_flushed = True

    def select_database(self, index: int) -> None:
        """Select the database of the following keys. Raise CommandError if it is out of range."""
        if not 0 <= index < self._keyspace.database_count:
            raise DB_OUT_OF_RANGE
        self._selected_db = self._keyspace.database(index)
        self._used_databases.add(index)

    def throttle_delay_ms(self, args: list[bytes]) -> int:
        """Return how long the source must wait after a request, so that compression can keep up."""
        if not self._context.compression.is_behind:
            return 0
        return self._throttle.pause_ms_after_input(sum(map(len, args)))

    def store_chunk(self, args: list[bytes]) -> None:
        """Store a chunk created by `SlotExport.next_chunk`."""
        if len(args) % 3:
            raise SYNTAX_ERROR
        if not self._eviction.evict_to_limit():
            raise OUT_OF_MEMORY
        database = self._selected_db
        propagated: list[Sequence[bytes]] = []
        #: Alternating keys and values of strings without a TTL.
        mset_args: list[bytes] = []
        for key, expiry, payload in zip(args[::3], args[1::3], args[2::3], strict=True):
            if expiry == SELECT_DB_MARKER:
                self._propagate(database, mset_args, propagated)
                mset_args, propagated = [], []
                self.select_database(self._parse_non_negative_int(payload))
                database = self._selected_db
                continue
            if not self._slot_mask[key_slot(key)]:
                raise CommandError(b"ERR A key is outside the slots of this migration")
            if expiry == RAW_STRING_MARKER:
                database.set(key, payload)
                mset_args += (key, payload)
            elif expiry[:1] == RAW_STRING_MARKER:
                propagated.append(self._store_string_with_ttl(key, expiry[1:], payload))
            elif payload:
                propagated += self._store_dump_payload(key, expiry, payload)
            elif database.remove_even_if_expired(key):
                propagated.append((b"DEL", key))
            self._effects.record_change(database.index, key, "g", b"")
        self._effects.dirty += len(args) // 3
        self._propagate(database, mset_args, propagated)

    def _propagate(
        self, database: Database, mset_args: list[bytes], propagated: list[Sequence[bytes]]
    ) -> None:
        if mset_args:
            propagated.append((b"MSET", *mset_args))
        self._effects.propagate_instead(database.index, *propagated)

    # --- importing keys that arrive as commands ---------------------------------------------------

    def run_source_command(self, args: list[bytes]) -> None:
        """Run SELECT, or a write that succeeded on the source. May raise CommandError."""
        if args[0].upper() == SELECT_DB_MARKER:
            index = parse_integer(args[1]) if len(args) == 2 else None
            if index is None:
                raise SYNTAX_ERROR
            self.select_database(index)
            return
        command = self._gate.commands_by_original_name.get(args[0].upper())
        if command is None:
            raise unknown_command(args)
        command = self._gate.resolve_subcommand(command, args)
        if not command.spec.accepts_arg_count(len(args)) or not self._writes_only_imported_slots(
            command, args
        ):
            raise CommandError(b"ERR A command changes keys outside the slots of this migration")
        if not self._eviction.evict_to_limit():
            raise OUT_OF_MEMORY
        clock, effects, session = self._context.clock, self._effects, self._session
        dirty_before, may_block = effects.dirty, session.may_block
        clock.is_replaying, session.may_block, session.db = True, False, self._selected_db
        try:
            command.function(session, list(args))
        finally:
            clock.is_replaying, session.may_block = False, may_block
        if effects.dirty != dirty_before or effects.has_pending_effects:
            effects.finish_command_and_deliver(session.db.index, args, dirty_before)

    def _writes_only_imported_slots(self, command: Command, args: list[bytes]) -> bool:
        if Flag.WRITE not in command.flags or Trait.MIGRATES_KEYS in command.traits:
            return False
        keys = () if command.key_finder is None else command.key_finder(args)
        return bool(keys) and all(self._slot_mask[key_slot(key)] for key in keys)

    # --- chunks ----------------------------------------------------------------------------------

    def _store_string_with_ttl(self, key: bytes, expiry: bytes, text: bytes) -> tuple[bytes, ...]:
        """Store a string with a TTL and return the command to propagate."""
        self._selected_db.set(key, text)
        self._selected_db.expire_at(key, self._parse_non_negative_int(expiry))
        return (b"SET", key, text, b"PXAT", expiry)

    def _store_dump_payload(
        self, key: bytes, expiry: bytes, payload: bytes
    ) -> Iterable[Sequence[bytes]]:
        """Store a serialized value and return the commands to propagate."""
        database = self._selected_db
        expires_at_ms = self._parse_non_negative_int(expiry)
        value = self._decode_payload(payload)
        database.set(key, value)
        database.pack_value_inline(key)
        if expires_at_ms:
            database.expire_at(key, expires_at_ms)
        if not is_readable_by_redis_7_0(payload):
            return commands_to_replace_key(key, value, expires_at_ms)
        return ((b"RESTORE", key, expiry, payload, b"REPLACE", b"ABSTTL"),)

    @staticmethod
    def _parse_non_negative_int(expiry: bytes) -> int:
        expires_at_ms = parse_integer(expiry)
        if expires_at_ms is None or expires_at_ms < 0:
            raise SYNTAX_ERROR
        return expires_at_ms

    def _decode_payload(self, payload: bytes) -> object:
        try:
            return decode_value_untrusted(payload, self._context.encoding_limits)
        except (PayloadFooterError, CorruptSnapshotError):
            raise CommandError(_BAD_PAYLOAD) from None
