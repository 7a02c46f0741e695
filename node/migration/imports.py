"""The target side of an atomic slot migration: stages incoming keys until the handover.

Staged keys are kept in separate databases that clients can't access. Like all other keys, they are
propagated to replicas and the AOF as they arrive, but they can't be read there either, because
another node still owns the slots. Snapshots include them too (`Keyspace.staged`), so a replica or
an AOF that starts during the migration is complete.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from ...slots.hashing import key_slot
from ..cluster.trimming import SlotTrimmer
from ..data.database import Database
from ..data.effects import EffectBatch, Effects, Interest
from ..data.intake import Trickle
from ..dispatch.kernel import Kernel
from ..dispatch.registry import Command
from ..dispatch.session import Session
from ..errors import DB_OUT_OF_RANGE, OUT_OF_MEMORY, SYNTAX, CommandError
from ..features.eviction import Eviction
from ..formats.rdb import (
    CorruptSnapshotError,
    PayloadSealError,
    decode_value_untrusted,
    is_readable_everywhere,
)
from ..formats.rewriting import replace_key
from ..values.numbers import parse_integer
from .exports import BARE, SELECT
from .jobs import mask_of

_BAD_PAYLOAD = b"ERR The payload of a key is corrupt"


class _FlushWatch:
    """Listens for FLUSHALL and FLUSHDB, without subscribing to key changes."""

    interest: Final = Interest(events=False, marked_slots=True)

    def __init__(self, on_flush: Callable[[int], None]) -> None:
        self._on_flush = on_flush

    def on_effects(self, batch: EffectBatch) -> None:
        for index in batch.flushed:
            self._on_flush(index)


class Import:
    """The staged keys of one job."""

    #: Which effects `on_effects` receives from commands on staged keys (see `serve()`).
    interest: Final = Interest(events=False)

    def __init__(self, kernel: Kernel, memory: Eviction, slots: list[int]) -> None:
        self._kernel = kernel
        self._effects = kernel.keyspace.effects
        self._memory = memory
        self._slots = slots
        self._mask = mask_of(slots)
        #: The effects of commands on staged keys.
        self._own_effects = Effects()
        #: The staged keys of each database.
        self._staged: dict[int, Database] = {}
        #: The database that the source has selected.
        self._selected = self._select(0)
        #: Whether a flush deleted staged keys, in which case the slots must not be taken.
        self.is_flushed = False
        self._trickle = Trickle()
        self._flush_watch = _FlushWatch(self._on_flush)
        self._effects.add_consumer(self._flush_watch)

    def _on_flush(self, flushed: int) -> None:
        """Drop a flushed database's staged keys, since replicas and the AOF have dropped them.

        -1 means all databases.
        """
        for index, staged in self._staged.items():
            if flushed in (-1, index):
                self.is_flushed = True
                self._kernel.garbage.take(staged.clear())

    def _select(self, index: int) -> Database:
        staged = self._staged.get(index)
        if staged is None:
            keyspace = self._kernel.keyspace
            if not 0 <= index < keyspace.database_count:
                raise DB_OUT_OF_RANGE
            staged = self._staged[index] = keyspace.new_database(index, self._own_effects)
            # The owner of the slots decides when their keys expire.
            staged.is_replica = True
            keyspace.staged.append(staged)
        return staged

    def pause_ms(self, words: list[bytes]) -> int:
        """Return how long the source must wait after a request, so that compression can keep up."""
        if not self._kernel.compression.is_behind:
            return 0
        return self._trickle.pause_ms(sum(map(len, words)))

    def apply(self, words: list[bytes]) -> None:
        """Store a chunk created by `Export.next_piece`."""
        if len(words) % 3:
            raise SYNTAX
        if not self._memory.make_room():
            raise OUT_OF_MEMORY
        staging = self._selected
        told: list[Sequence[bytes]] = []
        #: Alternating keys and values of strings without a TTL.
        plain: list[bytes] = []
        for key, expiry, payload in zip(words[::3], words[1::3], words[2::3], strict=True):
            if expiry == SELECT:
                self._propagate(staging, plain, told)
                plain, told = [], []
                staging = self._selected = self._select(self._parsed(payload))
                continue
            if not self._mask[key_slot(key)]:
                raise CommandError(b"ERR A key is outside the slots of this migration")
            if expiry == BARE:
                staging.set(key, payload)
                plain += (key, payload)
            elif expiry[:1] == BARE:
                told.append(self._take_volatile_string(key, expiry[1:], payload))
            elif payload:
                told += self._take_payload(key, expiry, payload)
            elif staging.delete(key):
                told.append((b"DEL", key))
        self._effects.dirty += len(words) // 3
        self._propagate(staging, plain, told)

    def _propagate(
        self, database: Database, plain: list[bytes], told: list[Sequence[bytes]]
    ) -> None:
        if plain:
            told.append((b"MSET", *plain))
        self._effects.propagate_instead(database.index, *told)

    # --- importing keys that arrive as commands ---------------------------------------------------

    def serve(self, session: Session) -> None:
        """Make a session's commands operate on the staged keys."""
        session.db = self._selected
        session.may_block = False
        self._own_effects.add_consumer(self)

    def select(self, session: Session, index: int) -> None:
        """Switch a session to another staged database. Raise CommandError if it is out of range."""
        session.db = self._select(index)

    def holds_slot_of(self, key: bytes) -> bool:
        """Return whether a key belongs to one of the slots being imported."""
        return bool(self._mask[key_slot(key)])

    def run(self, session: Session, command: Command, args: list[bytes]) -> None:
        """Run a command that succeeded on the source. May raise CommandError."""
        if not self._memory.make_room():
            raise OUT_OF_MEMORY
        clock, own, effects = self._kernel.clock, self._own_effects, self._effects
        dirty_before = own.dirty
        clock.is_replaying = True
        try:
            command.function(session, list(args))
        finally:
            clock.is_replaying = False
        if own.dirty != dirty_before or own.pending:
            effects.dirty += own.dirty - dirty_before
            own.settle(session.db.index, args, dirty_before)
            effects.finish_command(session.db.index, (), effects.dirty)
            effects.deliver()

    def on_effects(self, batch: EffectBatch) -> None:
        """Propagate commands on staged keys, without reporting events or key changes."""
        for each in batch.commands:
            self._effects.propagate_instead(each.database, each.args)

    # --- chunks ----------------------------------------------------------------------------------

    def _take_volatile_string(self, key: bytes, expiry: bytes, text: bytes) -> tuple[bytes, ...]:
        """Store a string with a TTL and return the command to propagate."""
        self._selected.set(key, text)
        self._selected.expire_at(key, self._parsed(expiry))
        return (b"SET", key, text, b"PXAT", expiry)

    def _take_payload(self, key: bytes, expiry: bytes, payload: bytes) -> Iterable[Sequence[bytes]]:
        """Store a serialized value and return the commands to propagate."""
        staging = self._selected
        expires_at_ms = self._parsed(expiry)
        value = self._decoded(payload)
        staging.set(key, value)
        staging.pack(key)
        if expires_at_ms:
            staging.expire_at(key, expires_at_ms)
        if not is_readable_everywhere(payload):
            return replace_key(key, value, expires_at_ms)
        return ((b"RESTORE", key, expiry, payload, b"REPLACE", b"ABSTTL"),)

    @staticmethod
    def _parsed(expiry: bytes) -> int:
        expires_at_ms = parse_integer(expiry)
        if expires_at_ms is None or expires_at_ms < 0:
            raise SYNTAX
        return expires_at_ms

    def _decoded(self, payload: bytes) -> object:
        try:
            return decode_value_untrusted(payload, self._kernel.limits)
        except (PayloadSealError, CorruptSnapshotError):
            raise CommandError(_BAD_PAYLOAD) from None

    def reveal(self) -> int:
        """Make the keys visible now that this node owns the slots, and return their count."""
        keyspace = self._kernel.keyspace
        # The slots should be empty; any remaining keys would be obsolete.
        for database in keyspace.existing():
            self._kernel.garbage.take(database.take_slots(self._slots))
        count = sum(staged.key_count() for staged in self._staged.values())
        for index, staged in self._staged.items():
            database = keyspace.database(index)
            for slot in self._slots:
                database.adopt_slot(slot, staged)
                if database.effects.wants_events:
                    for key in database.keys_of_slot(slot):
                        database.effects.record_change(index, key, "g", b"")
            for key in staged.volatile_hashes:
                database.note_fields(key, database.stored(key))
        self._forget()
        return count

    def drop(self, trimmer: SlotTrimmer) -> None:
        """Discard the keys after a failure, and propagate their deletion."""
        for index, staged in self._staged.items():
            for slot in self._slots:
                trimmer.queue_deletions(index, slot, staged.keys_of_slot(slot))
        self._forget()
        trimmer.flush_if_durable(self._slots)

    def _forget(self) -> None:
        self._effects.remove_consumer(self._flush_watch)
        for staged in self._staged.values():
            self._kernel.keyspace.staged.remove(staged)
            self._kernel.garbage.take(staged.clear())
