"""WATCH: aborts a transaction if a watched key has changed."""

from collections.abc import Sequence
from typing import Final

from ...slots.hashing import key_slot
from ..data.effects import ConsumerInterest, EffectBatch
from ..dispatch.context import NodeContext
from ..dispatch.session import Session
from ..dispatch.transaction import ClientWatchState


class WatchedKeys:
    """The watched keys of one node. Consumes effects."""

    wanted_effects: Final = ConsumerInterest(wants_only_watched_keys=True)

    def __init__(self, context: NodeContext) -> None:
        self.keyspace = context.keyspace
        self.watchers: dict[tuple[int, bytes], set[ClientWatchState]] = {}

    def _get_or_create_watch(self, session: Session) -> ClientWatchState:
        own = session.feature_state(ClientWatchState)
        if own is None:
            own = ClientWatchState(self.keyspace, self._unregister)
            session.start_feature(own)
            session.is_watching = True
        return own

    def watch(self, session: Session, keys: Sequence[bytes]) -> None:
        """Abort the next EXEC of a session if one of the keys changes before it."""
        own = self._get_or_create_watch(session)
        database, effects = session.db, self.keyspace.effects
        exists_by_key = {key: database.lookup_no_touch(key) is not None for key in keys}
        # Deliver the deletion of expired keys first, because it doesn't count as a change.
        if effects.has_pending_effects:
            effects.deliver()
        for key, exists in exists_by_key.items():
            db_key = (database.index, key)
            if db_key in own.existed_by_watched_key:
                continue
            if not self.watchers:
                effects.add_consumer(self)
            own.existed_by_watched_key[db_key] = exists
            self.watchers.setdefault(db_key, set()).add(own)
            effects.adjust_key_watch_count(key, 1)

    def watch_remote_keys(self, session: Session, keys: Sequence[bytes]) -> None:
        """Note that a session watches these keys on another node."""
        self._get_or_create_watch(session).remote_keys += keys
        session.watches_remote_keys = True

    def _unregister(self, watch: ClientWatchState) -> None:
        for db_key in watch.existed_by_watched_key:
            watchers = self.watchers[db_key]
            watchers.discard(watch)
            self.keyspace.effects.adjust_key_watch_count(db_key[1], -1)
            if not watchers:
                del self.watchers[db_key]
        watch.existed_by_watched_key.clear()
        if not self.watchers:
            self.keyspace.effects.remove_consumer(self)

    def on_slots_lost(self, slots: set[int]) -> None:
        """Abort transactions that watch keys in these slots, which other nodes can now modify."""
        for (_, key), watchers in self.watchers.items():
            if key_slot(key) in slots:
                for watch in watchers:
                    watch.is_dirty = True

    def on_effects(self, batch: EffectBatch) -> None:
        """Abort the transactions whose watched keys have changed."""
        for db_key in batch.touched_keys:
            watchers = self.watchers.get(db_key)
            if not watchers or _is_only_change_expiration(batch, db_key):
                continue
            for watch in watchers:
                watch.is_dirty = True
        for database in batch.flushed_databases:
            for db_key, others in self.watchers.items():
                if database in (-1, db_key[0]):
                    for watch in others:
                        watch.on_flush(db_key)


def _is_only_change_expiration(batch: EffectBatch, db_key: tuple[int, bytes]) -> bool:
    """Return whether the key's only change was expiration, which EXEC checks itself."""
    kinds = {event.event_class for event in batch.events if (event.database, event.key) == db_key}
    return kinds - {"m"} == {"x"}


def remote_watched_keys(session: Session) -> list[bytes]:
    """Return the keys that a session watches on another node."""
    own = session.feature_state(ClientWatchState)
    return [] if own is None else own.remote_keys[:]
