"""The target side of an atomic slot migration: stages incoming keys until the handover.

Staged keys are kept in separate databases that clients can't access. Like all other keys, they are
propagated to replicas and the AOF as they arrive, but they can't be read there either, because
another node still owns the slots. Snapshots include them too (`Keyspace.import_staging_databases`),
so a replica or an AOF that starts during the migration is complete.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from ...slots.hashing import key_slot
from ..cluster.trimming import SlotTrimmer
from ..data.database import Database
from ..data.effects import ConsumerInterest, EffectBatch, Effects
from ..data.load_compression import StreamThrottle
from ..dispatch.context import NodeContext
from ..dispatch.registry import Command
from ..dispatch.session import Session
from ..errors import DB_OUT_OF_RANGE, OUT_OF_MEMORY, SYNTAX_ERROR, CommandError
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


class _FlushListener:
    """Drops staged keys on FLUSHALL and FLUSHDB, since replicas and the AOF have dropped them.

    It must not refer to its `SlotImport`, because a server leaks long-lived reference cycles.
    """

    wanted_effects: Final = ConsumerInterest(wants_events=False, wants_only_watched_keys=True)

    def __init__(self, context: NodeContext, staged_databases: dict[int, Database]) -> None:
        self._context = context
        self._staged_databases = staged_databases
        self.is_flushed = False

    def on_effects(self, batch: EffectBatch) -> None:
        for flushed in batch.flushed_databases:
            for index, staged in self._staged_databases.items():
                # -1 means all databases.
                if flushed in (-1, index):
                    self.is_flushed = True
                    self._context.lazy_free.enqueue_removed_keys(staged.clear())


class SlotImport:
    """The staged keys of one job."""

    #: Which effects `on_effects` receives from commands on staged keys (see
    #: `bind_session_to_staged_keys()`).
    wanted_effects: Final = ConsumerInterest(wants_events=False)

    def __init__(self, context: NodeContext, eviction: Eviction, slots: list[int]) -> None:
        self._context = context
        self._effects = context.keyspace.effects
        self._eviction = eviction
        self._slots = slots
        self._slot_mask = slot_byte_mask(slots)
        #: The effects of commands on staged keys.
        self._staged_effects = Effects()
        #: The staged keys of each database.
        self._staged_databases: dict[int, Database] = {}
        #: The database that the source has selected.
        self._selected_db = self._get_staged_database(0)
        self._throttle = StreamThrottle()
        self._flush_listener = _FlushListener(context, self._staged_databases)
        self._effects.add_consumer(self._flush_listener)

    @property
    def is_flushed(self) -> bool:
        """Whether a flush deleted staged keys, in which case the slots must not be taken."""
        return self._flush_listener.is_flushed

    def _get_staged_database(self, index: int) -> Database:
        staged = self._staged_databases.get(index)
        if staged is None:
            keyspace = self._context.keyspace
            if not 0 <= index < keyspace.database_count:
                raise DB_OUT_OF_RANGE
            staged = self._staged_databases[index] = keyspace.new_database(
                index, self._staged_effects
            )
            # The owner of the slots decides when their keys expire.
            staged.is_replica = True
            keyspace.import_staging_databases.append(staged)
        return staged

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
        staging = self._selected_db
        propagated: list[Sequence[bytes]] = []
        #: Alternating keys and values of strings without a TTL.
        mset_args: list[bytes] = []
        for key, expiry, payload in zip(args[::3], args[1::3], args[2::3], strict=True):
            if expiry == SELECT_DB_MARKER:
                self._propagate(staging, mset_args, propagated)
                mset_args, propagated = [], []
                staging = self._selected_db = self._get_staged_database(
                    self._parse_non_negative_int(payload)
                )
                continue
            if not self._slot_mask[key_slot(key)]:
                raise CommandError(b"ERR A key is outside the slots of this migration")
            if expiry == RAW_STRING_MARKER:
                staging.set(key, payload)
                mset_args += (key, payload)
            elif expiry[:1] == RAW_STRING_MARKER:
                propagated.append(self._store_string_with_ttl(key, expiry[1:], payload))
            elif payload:
                propagated += self._store_dump_payload(key, expiry, payload)
            elif staging.delete(key):
                propagated.append((b"DEL", key))
        self._effects.dirty += len(args) // 3
        self._propagate(staging, mset_args, propagated)

    def _propagate(
        self, database: Database, mset_args: list[bytes], propagated: list[Sequence[bytes]]
    ) -> None:
        if mset_args:
            propagated.append((b"MSET", *mset_args))
        self._effects.propagate_instead(database.index, *propagated)

    # --- importing keys that arrive as commands ---------------------------------------------------

    def bind_session_to_staged_keys(self, session: Session) -> None:
        """Make a session's commands operate on the staged keys."""
        session.db = self._selected_db
        session.may_block = False
        self._staged_effects.add_consumer(self)

    def select_staged_db(self, session: Session, index: int) -> None:
        """Switch a session to another staged database. Raise CommandError if it is out of range."""
        session.db = self._get_staged_database(index)

    def is_importing_slot_of(self, key: bytes) -> bool:
        """Return whether a key belongs to one of the slots being imported."""
        return bool(self._slot_mask[key_slot(key)])

    def run_source_command(self, session: Session, command: Command, args: list[bytes]) -> None:
        """Run a command that succeeded on the source. May raise CommandError."""
        if not self._eviction.evict_to_limit():
            raise OUT_OF_MEMORY
        clock, own, effects = self._context.clock, self._staged_effects, self._effects
        dirty_before = own.dirty
        clock.is_replaying = True
        try:
            command.function(session, list(args))
        finally:
            clock.is_replaying = False
        if own.dirty != dirty_before or own.has_pending_effects:
            effects.dirty += own.dirty - dirty_before
            own.finish_command_and_deliver(session.db.index, args, dirty_before)
            effects.finish_command(session.db.index, (), effects.dirty)
            effects.deliver()

    def on_effects(self, batch: EffectBatch) -> None:
        """Propagate commands on staged keys, without reporting events or key changes."""
        for each in batch.commands:
            self._effects.propagate_instead(each.database, each.args)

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
        staging = self._selected_db
        expires_at_ms = self._parse_non_negative_int(expiry)
        value = self._decode_payload(payload)
        staging.set(key, value)
        staging.pack_value_inline(key)
        if expires_at_ms:
            staging.expire_at(key, expires_at_ms)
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

    def merge_into_keyspace(self) -> int:
        """Make the keys visible now that this node owns the slots, and return their count."""
        keyspace = self._context.keyspace
        # The slots should be empty; any remaining keys would be obsolete.
        for database in keyspace.existing_databases():
            self._context.lazy_free.enqueue_removed_keys(database.remove_keys_of_slots(self._slots))
        count = sum(staged.key_count() for staged in self._staged_databases.values())
        for index, staged in self._staged_databases.items():
            database = keyspace.database(index)
            for slot in self._slots:
                database.adopt_slot(slot, staged)
                if database.effects.wants_events:
                    for key in database.keys_of_slot(slot):
                        database.effects.record_change(index, key, "g", b"")
            for key in staged.volatile_hashes:
                database.track_field_expiry(key, database.get_even_if_expired(key))
        self._release_staged_databases()
        return count

    def discard_staged_keys(self, trimmer: SlotTrimmer) -> None:
        """Discard the keys after a failure, and propagate their deletion."""
        for index, staged in self._staged_databases.items():
            for slot in self._slots:
                trimmer.queue_deletions(index, slot, staged.keys_of_slot(slot))
        self._release_staged_databases()
        trimmer.propagate_pending_if_durable(self._slots)

    def _release_staged_databases(self) -> None:
        self._effects.remove_consumer(self._flush_listener)
        for staged in self._staged_databases.values():
            self._context.keyspace.import_staging_databases.remove(staged)
            self._context.lazy_free.enqueue_removed_keys(staged.clear())
