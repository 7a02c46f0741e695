"""Find a key that occurs twice in a backup, whose keys may not fit in memory."""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager

from .failures import AdminError
from .rdb_reader import RdbKey


class DuplicateKeyFinder:
    """Collects the names of keys, and then sorts them."""

    def __init__(self, names: sqlite3.Connection) -> None:
        self._names = names
        # An index would need a random disk access for each key, while sorting is sequential.
        names.execute("CREATE TABLE keys (db, name)")

    def add(self, keys: Iterable[RdbKey]) -> None:
        rows = [(key.database, key.name) for key in keys]
        self._names.executemany("INSERT INTO keys VALUES (?, ?)", rows)

    def maybe_duplicate(self) -> bytes | None:
        query = "SELECT name FROM keys GROUP BY name, db HAVING count(*) > 1 LIMIT 1"
        return next((name for (name,) in self._names.execute(query)), None)


@contextmanager
def open_duplicate_key_finder() -> Iterator[DuplicateKeyFinder]:
    """Yield a finder, which moves its data to a temporary file once it exceeds a few megabytes."""
    try:
        with closing(sqlite3.connect("")) as names:
            yield DuplicateKeyFinder(names)
    except sqlite3.Error as failure:
        raise AdminError(
            f"cannot search the backup for duplicate keys: {failure}",
            "set TMPDIR to a directory with enough space for two copies of all key names",
        ) from None
