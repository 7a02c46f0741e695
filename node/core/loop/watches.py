"""The keys that clients watch. Both cores share this module, like `loop/frames.py`.

It contains everything that WATCH and EXEC need unless a watched key changes, so that the compiled
core can run them without calling Python. `features/watching.py` handles the changes.
"""

from collections.abc import Callable
from typing import Any

from ..state import EffectsBase
from .frame_support import is_key_live

__all__ = ["WatchStateBase", "WatchTable", "unwatch_keys", "watch_key"]

#: A session. The compiled core reads the fields of its base class directly.
SessionBase = Any


class WatchStateBase:
    """The part of `ClientWatchState` that the core uses."""

    #: The watched keys, and whether each existed at the time of WATCH.
    existed_by_watched_key: dict[tuple[int, bytes], bool]
    is_dirty: bool
    #: Keys that are watched on another node, to which this one forwards requests.
    remote_keys: list[bytes]


class WatchTable:
    """The part of `WatchedKeys` that the core uses."""

    watchers: dict[tuple[int, bytes], set[Any]]
    #: Whether the table receives the changes to keys. This stays set until Python finds no
    #: watchers, so that a client that watches keys again needs no Python.
    is_consuming_effects: bool
    effects: EffectsBase
    #: The class of `Session.watch_state`, and a function that returns a database by its index.
    state_class: Any
    database_at: Callable[[int], Any]

    def state_of(self, session: SessionBase) -> WatchStateBase:
        """Return the state of a session that starts to watch keys, or already does."""
        if session.watch_state is None:
            session.watch_state = self.state_class()
        if not session.is_watching:
            session.features[self.state_class] = session.watch_state
            session.is_watching = True
        return session.watch_state  # type: ignore[no-any-return]

    def add_watch(self, session: SessionBase, key: bytes) -> None:
        """Abort the next EXEC of a session if the key changes before it."""
        own: WatchStateBase = self.state_of(session)
        db_key = session.db.index, key
        if db_key in own.existed_by_watched_key:
            return
        if not self.is_consuming_effects:
            self.start_consuming_effects()
        own.existed_by_watched_key[db_key] = is_key_live(session.db, key)
        self.watchers.setdefault(db_key, set()).add(own)
        self.effects.watch_counts_by_key[key] = self.effects.watch_counts_by_key.get(key, 0) + 1

    def is_intact(self, session: SessionBase) -> bool:
        """Return whether no watched key was changed, or has expired without being deleted yet."""
        own: WatchStateBase = session.watch_state
        if not session.is_watching:
            return True
        for (index, key), existed in own.existed_by_watched_key.items():
            database = session.db if index == session.db.index else self.database_at(index)
            if existed and not is_key_live(database, key):
                return False
        return not own.is_dirty

    def unwatch_all(self, session: SessionBase) -> None:
        """Unwatch all keys of a session."""
        own: WatchStateBase = session.watch_state
        if not session.is_watching:
            return
        for db_key in own.existed_by_watched_key:
            self.watchers[db_key].discard(own)
            if not self.watchers[db_key]:
                del self.watchers[db_key]
            if count := self.effects.watch_counts_by_key.pop(db_key[1]) - 1:
                self.effects.watch_counts_by_key[db_key[1]] = count
        own.existed_by_watched_key = {}
        own.remote_keys = []
        own.is_dirty = False
        session.is_watching = False
        session.watches_remote_keys = False
        session.features.pop(self.state_class, None)

    def start_consuming_effects(self) -> None:
        """Start receiving effects."""
        raise NotImplementedError


def watch_key(session: SessionBase, key: bytes) -> None:
    """See `WatchTable.add_watch`."""
    session.db.effects.watch_table.add_watch(session, key)


def is_watch_intact(session: SessionBase) -> bool:
    """See `WatchTable.is_intact`."""
    return session.db.effects.watch_table.is_intact(session)  # type: ignore[no-any-return]


def unwatch_keys(session: SessionBase) -> None:
    """See `WatchTable.unwatch_all`."""
    session.db.effects.watch_table.unwatch_all(session)
