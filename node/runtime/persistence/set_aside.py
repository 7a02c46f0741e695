"""The `set-aside` directory, for data that a node must discard but that may exist nowhere else.

Each file is an ordinary RDB snapshot, named after the time in UTC and the number of keys in it. The
node never deletes them.
"""

import os
import re
from collections.abc import Collection, Iterator
from datetime import UTC, datetime
from itertools import count
from typing import Final

from ....slots.hashing import key_slot
from ...data.keyspace import Keyspace
from ...formats.aof_reader import AofFormatError, AofReader
from ...formats.rdb.layout import encode_dataset
from ...machine import Machine
from ...persistence.status import AofState
from ...persistence.stored_history import commands_after_offset
from ...platforms import files
from ...protocol_events import PersistenceStep
from .aof_files import AofFiles
from .snapshots import install_snapshot, rdb_layout, write_file

_DIRECTORY: Final = "set-aside"
_CHUNK_BYTES: Final = 64 * 1024
#: Older versions didn't put the number of keys in the name.
_SNAPSHOT_NAME_PATTERN: Final = re.compile(r"[0-9T.-]{1,32}Z(-[0-9]{1,20}-keys?)?\.rdb")
#: A partial file left by a crash is overwritten by the next attempt.
_TEMPORARY_FILE_PATH: Final = os.path.join(_DIRECTORY, "partial.tmp")


class SetAsideFiles:
    """The files that one node has set aside. Paths are relative to `dir`."""

    def __init__(self, machine: Machine, aof: AofFiles) -> None:
        self._machine, self._aof, self._disk = machine, aof, aof.disk
        self._files_may_exist = True

    def save_keys(
        self, slots: Collection[int] | None, keys: Collection[bytes] | None = None
    ) -> str:
        """Write the keys that match both filters, and return the path. Raises OSError.

        Like SAVE, this blocks the node.
        """
        machine, disk = self._machine, self._disk
        slot_filter = None if slots is None else frozenset(slots)
        key_count = _count_keys(machine.keyspace, slot_filter, keys)
        candidates = (
            _set_aside_path(unix_ms, key_count) for unix_ms in count(machine.clock.now_ms)
        )
        path = next(each for each in candidates if not files.exists(each))
        self._files_may_exist = True
        disk.make_directory(_DIRECTORY)
        chunks = encode_dataset(
            machine.keyspace, rdb_layout(machine, is_partial=True), slot_filter, keys=keys
        )
        write_file(disk, _TEMPORARY_FILE_PATH, chunks, incremental_fsync=True)
        install_snapshot(disk, path, _TEMPORARY_FILE_PATH)
        machine.observers.notify(PersistenceStep.KEYS_SET_ASIDE)
        return path

    def aof_commands_after(self, offset: int) -> Iterator[list[bytes]]:
        """Yield the commands in the AOF that may come after a replication offset.

        Raise LookupError if the AOF doesn't have all of them.
        """
        state = self._machine.persistence
        if state.aof_state is not AofState.ON:
            raise LookupError(offset)
        state.files.flush_aof()
        if self._aof.pending_bytes:
            raise LookupError(offset)
        try:
            yield from commands_after_offset(self._aof_entries(), offset)
        except (OSError, AofFormatError) as failure:
            raise LookupError(offset) from failure

    def _aof_entries(self) -> Iterator[list[bytes]]:
        for increment in list(self._aof.manifest.incremental_files):
            reader = AofReader(with_annotations=True)
            with files.open_for_reading(self._aof.path_in_aof_directory(increment.name)) as file:
                while chunk := file.read(_CHUNK_BYTES):
                    yield from reader.feed(chunk)
            while entries := reader.finish():
                yield from entries

    def move_corrupt_files(self, snapshot: str, path: str) -> str:
        """Move a corrupt file or directory, and return its new path. Raises OSError."""
        new_path = snapshot.removesuffix(".rdb") + "-corrupt"
        self._disk.rename(path, new_path)
        self._disk.sync_directory(_DIRECTORY)
        self._disk.sync_directory(os.path.dirname(path))
        return new_path

    def link_aof(self, label: str) -> None:
        """Preserve the AOF's files before a rewrite deletes them, and log the result."""
        aof, log, manifest = self._aof, self._machine.log, self._aof.manifest
        directory = f"{_path_prefix(self._machine.clock.now_ms)}-{label}"
        names = [each.name for each in (*manifest.files(), *manifest.history_files)]
        try:
            self._disk.make_directory(_DIRECTORY)
            self._disk.make_directory(directory)
            for name in (manifest.file_name, *names):
                if files.exists(path := aof.path_in_aof_directory(name)):
                    self._disk.link(path, os.path.join(directory, name))
            self._disk.sync_directory(directory)
        except OSError as failure:
            log.warning(f"Cannot set aside the {label} AOF: {failure.strerror}")
        else:
            log.warning(f"The {label} AOF was set aside in {directory}.")

    def paths(self) -> list[str]:
        """Return the paths of the snapshots that still exist, oldest first."""
        if not self._files_may_exist:
            return []
        try:
            names = sorted(
                filter(_SNAPSHOT_NAME_PATTERN.fullmatch, files.list_directory(_DIRECTORY))
            )
        except OSError as failure:
            # After another error, such as too many open files, the next call tries again.
            self._files_may_exist = not isinstance(failure, FileNotFoundError)
            return []
        self._files_may_exist = bool(names)
        return [os.path.join(_DIRECTORY, name) for name in names]

    def file_sizes(self) -> list[int]:
        """Return the size in bytes of each snapshot that still exists."""
        sizes = []
        for path in self.paths():
            try:
                sizes.append(files.size_of(path))
            except OSError:
                continue  # An operator has just deleted the file.
        return sizes


def _count_keys(
    keyspace: Keyspace, slots: Collection[int] | None, keys: Collection[bytes] | None
) -> int:
    """Return the number of keys that match both filters."""
    databases = (*keyspace.existing_databases(), *keyspace.import_staging_databases)
    if keys is not None:
        matching_keys = (key for key in keys if slots is None or key_slot(key) in slots)
        return sum(
            each.get_even_if_expired(key) is not None for key in matching_keys for each in databases
        )
    return sum(
        each.count_keys_in_slot(slot)
        for each in databases
        for slot in each.non_empty_slots()
        if slots is None or slot in slots
    )


def _set_aside_path(unix_ms: int, key_count: int) -> str:
    return f"{_path_prefix(unix_ms)}-{key_count}-{'key' if key_count == 1 else 'keys'}.rdb"


def _path_prefix(unix_ms: int) -> str:
    seconds, milliseconds = divmod(unix_ms, 1000)
    time = f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H-%M-%S}.{milliseconds:03}Z"
    return os.path.join(_DIRECTORY, time)
