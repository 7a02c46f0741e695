"""The chore that updates the existing keys after a change of `maxmemory` or its policy."""

from collections.abc import Callable
from typing import Final

from .chores import Chores
from .database import Database
from .keyspace import Keyspace

_KEYS_PER_BATCH: Final = 256


def add_refresh_chore(keyspace: Keyspace, chores: Chores) -> None:
    """Register the chore. It calls `Database.refresh_keys` until no database has stale keys."""

    def stale_databases() -> list[Database]:
        return [each for each in keyspace.existing_databases() if each.stale_fields]

    def step(is_time_up: Callable[[], bool]) -> bool:
        for database in stale_databases():
            while database.stale_fields:
                database.refresh_keys(_KEYS_PER_BATCH)
                if is_time_up():
                    return True
        return False

    chores.add("refresh", step, lambda: len(stale_databases()), high_backlog=1)
