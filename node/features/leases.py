"""Leases: stampede protection, by allowing one client at a time to load a value.

On a cache miss, a client takes the lease on the key, loads the value and fills the key, while other
clients wait. A lease ends early if:

* its client disconnects, so that another client can load the value immediately;
* the key is changed or deleted, even if it doesn't exist. The value being loaded may be stale, so
  it must not be stored;
* the key's slot is migrated or the node becomes a replica, since writes may then happen elsewhere.
  Leases aren't transferred, so the value is loaded again on the new owner.

When a lease ends, its key is reported as touched, which wakes clients that are blocked on the key
or tracking it. Expiration and eviction don't end a lease, because they don't make the loaded value
stale.
"""

from collections.abc import Callable, Collection
from typing import Final

from attrs import define

from ...slots.hashing import key_slot
from ..data.effects import ConsumerInterest, EffectBatch
from ..data.timers import NEVER_MS
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.session import ClientFeature, Session
from ..errors import CommandError

#: The event kinds for expiration and eviction.
_EXPIRED_AND_EVICTED_CLASSES: Final = frozenset({"x", "e"})
#: High enough for any realistic number of concurrent loads.
_LEASES_MAX: Final = 100_000
_TOKEN_BYTES_MAX: Final = 64
#: The approximate memory usage of a lease, excluding its key, for `maxmemory`.
_LEASE_OVERHEAD_BYTES: Final = 400
#: The number of keys that can be reported as touched in one batch without noticeably delaying other
#: clients.
_MAX_LEASES_ENDED_PER_BATCH: Final = 5_000
#: A key is hot at 500 or more reads per second.
_HOT_KEY_WINDOW_MS: Final = 100
_HOT_KEY_MIN_READS_PER_WINDOW: Final = 50
#: A database index and a key.
DbKey = tuple[int, bytes]


@define(eq=False)
class Lease:
    """The right to load one value."""

    #: Chosen by the client; unique for each lease.
    token: bytes
    holder: Session
    expire_at_ms: int


class Leases(ClientFeature):
    """All leases of one node. Consumes effects while there are any."""

    wanted_effects: Final = ConsumerInterest(wants_only_watched_keys=True)

    def __init__(self, context: NodeContext, gate: Gate) -> None:
        self._clock = context.clock
        self._effects = context.keyspace.effects
        self._keyspace = context.keyspace
        self._gate = gate
        self._leases: dict[DbKey, Lease] = {}
        #: How often each key was requested in the current interval.
        self._read_counts: dict[DbKey, int] = {}
        self._read_window_end_ms = 0
        self._effects.on_delete_of_missing_key = self._on_delete_of_missing_key
        self._ticker = context.timers.add_ticker(
            "leases", self.on_tick, lambda: self._read_counts or self in self._effects.consumers
        )

    def find(self, db_key: DbKey) -> Lease | None:
        """Return the active lease on a key, or None."""
        lease = self._leases.get(db_key)
        return None if lease is None or lease.expire_at_ms <= self._clock.now_ms else lease

    def count_read_and_check_hot(self, db_key: DbKey) -> bool:
        """Count a read, and return whether the key is hot enough for client-side caching."""
        if self._clock.unfrozen_now_ms >= self._read_window_end_ms:
            self._read_counts.clear()
            self._read_window_end_ms = self._clock.unfrozen_now_ms + _HOT_KEY_WINDOW_MS
        count = self._read_counts.get(db_key, 0) + 1
        self._read_counts[db_key] = count
        if self._ticker.due_ms == NEVER_MS:
            self._ticker.update()
        return count >= _HOT_KEY_MIN_READS_PER_WINDOW

    def acquire(self, session: Session, db_key: DbKey, token: bytes, ttl_ms: int) -> bool:
        """Acquire the lease; return False if another client holds it. This is idempotent."""
        if len(token) > _TOKEN_BYTES_MAX:
            raise CommandError(b"ERR a lease token can be at most %d bytes long" % _TOKEN_BYTES_MAX)
        lease = self.find(db_key)
        if lease is not None:
            if lease.token != token:
                return False
            # The client may have reconnected, so transfer the lease to its new session.
            lease.holder = session
            session.start_feature(self)
            return True
        if len(self._leases) >= _LEASES_MAX:
            raise CommandError(b"OOM too many values are being loaded")
        if self not in self._effects.consumers:
            self._effects.add_consumer(self)
            self._ticker.update()
        if db_key not in self._leases:
            self._update_accounting(db_key[1], 1)
        self._leases[db_key] = Lease(token, session, self._clock.now_ms + ttl_ms)
        session.start_feature(self)
        return True

    def _drop(self, db_key: DbKey) -> None:
        del self._leases[db_key]
        self._update_accounting(db_key[1], -1)

    def _update_accounting(self, key: bytes, change: int) -> None:
        self._effects.adjust_key_watch_count(key, change)
        self._keyspace.add_lease_bytes(change * (len(key) + _LEASE_OVERHEAD_BYTES))

    def renew(self, db_key: DbKey, token: bytes, ttl_ms: int) -> bool:
        """Renew a lease; return False if it has already ended."""
        lease = self.find(db_key)
        if lease is None or lease.token != token:
            return False
        lease.expire_at_ms = self._clock.now_ms + ttl_ms
        return True

    def release(self, db_key: DbKey, token: bytes) -> bool:
        """Release a lease before filling the key; return False if the token doesn't hold it."""
        lease = self.find(db_key)
        if lease is None or lease.token != token:
            return False
        self._drop(db_key)
        return True

    # --- invalidation -----------------------------------------------------------------------------

    def on_effects(self, batch: EffectBatch) -> None:
        """End the leases on changed keys. Other clients are notified of the change itself."""
        touched = [db_key for db_key in batch.touched_keys if db_key in self._leases]
        removed = _keys_only_expired_or_evicted(batch) if touched else ()
        for db_key in touched:
            if db_key not in removed:
                self._drop(db_key)
        for index in batch.flushed_databases:
            for db_key in [each for each in self._leases if index in (-1, each[0])]:
                self._drop(db_key)

    def _on_delete_of_missing_key(self, index: int, key: bytes) -> None:
        if (index, key) in self._leases:
            self._drop((index, key))
            self._effects.record_change(index, key, "g", b"")

    def on_stop(self, session: Session) -> None:
        """End the leases of a client that has disconnected or sent RESET."""
        self._end_leases_where(lambda _, lease: lease.holder is session)

    def on_slots_lost(self, slots: Collection[int]) -> None:
        """End the leases in slots that other nodes can now write to."""
        self._end_leases_where(lambda db_key, _: key_slot(db_key[1]) in slots)

    def on_demoted(self) -> None:
        """End all leases, because the node is becoming a replica."""
        self._end_leases_where(lambda _, __: True)

    def on_tick(self) -> None:
        """End the leases that have expired."""
        now_ms = self._clock.now_ms
        if self._clock.unfrozen_now_ms >= self._read_window_end_ms:
            self._read_counts.clear()
        self._end_leases_where(lambda _, lease: lease.expire_at_ms <= now_ms)
        if not self._leases:
            self._effects.remove_consumer(self)

    def _end_leases_where(self, should_end: Callable[[DbKey, Lease], bool]) -> None:
        ended = [db_key for db_key, lease in self._leases.items() if should_end(db_key, lease)]
        if not ended:
            return
        # All leases end now, but beyond `_MAX_LEASES_ENDED_PER_BATCH`, their waiters are notified
        # later.
        for db_key in ended[_MAX_LEASES_ENDED_PER_BATCH:]:
            self._leases[db_key].expire_at_ms = 0
        for index, key in ended[:_MAX_LEASES_ENDED_PER_BATCH]:
            self._drop((index, key))
            self._effects.record_change(index, key, "g", b"")
        self._effects.deliver()
        self._gate.wake_blocked_clients()


def _keys_only_expired_or_evicted(batch: EffectBatch) -> Collection[DbKey]:
    """Return the keys whose only change in this batch was expiration or eviction."""
    kinds: dict[DbKey, set[str]] = {}
    for event in batch.events:
        kinds.setdefault((event.database, event.key), set()).add(event.event_class)
    # Ignore key miss events ("m"), which aren't changes.
    return {
        db_key
        for db_key, found in kinds.items()
        if found & _EXPIRED_AND_EVICTED_CLASSES and found <= _EXPIRED_AND_EVICTED_CLASSES | {"m"}
    }
