"""The `set-aside` directory, for data that a node must discard but that may exist nowhere else.

Each file is an ordinary RDB snapshot, named after the time in UTC and the number of keys in it. The
node never deletes them.
"""

import os
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from itertools import count
from typing import Final

from ...formats.aof_reader import AofFormatError, read_entries
from ...formats.rdb.layout import encode_dataset
from ...machine import Machine
from ...persistence.files import SetAsideCallback
from ...persistence.snapshot import KeySelection
from ...persistence.status import AofState, BackgroundSaveKind
from ...persistence.stored_history import commands_after_offset
from ...platforms import files
from ...protocol_events import PersistenceStep
from .aof_files import AofFiles
from .background import BackgroundSaver, SnapshotCanceledError, describe_failure
from .snapshots import install_snapshot, rdb_layout, write_file

_DIRECTORY: Final = "set-aside"
_CHUNK_BYTES: Final = 64 * 1024
_SNAPSHOT_NAME_PATTERN: Final = re.compile(r"[0-9T.-]{1,32}Z-[0-9]{1,20}-keys?\.rdb")
#: A partial file left by a crash is overwritten by the next attempt.
_TEMPORARY_FILE_PATH: Final = os.path.join(_DIRECTORY, "partial.tmp")


class SetAsideFiles:
    """The files that one node has set aside. Paths are relative to `dir`."""

    def __init__(self, machine: Machine, aof: AofFiles, saver: BackgroundSaver) -> None:
        self._machine, self._aof, self._disk = machine, aof, aof.disk
        self._saver = saver
        self._files_may_exist = True

    def save_in_background(self, selection: KeySelection, on_end: SetAsideCallback) -> None:
        """Start writing some keys to a new file. No other snapshot may be running."""
        state, path = self._machine.persistence, ""

        def install(temporary: str) -> None:
            nonlocal path
            assert state.background_save is not None
            assert state.background_save.snapshot is not None
            path = self._install(temporary, state.background_save.snapshot.keys_done)

        def finish(failure: BaseException | None) -> None:
            state.record_background_save_end()
            if failure is None:
                self._on_saved()
                on_end(path)
            elif isinstance(failure, SnapshotCanceledError):
                on_end(None)
            else:
                on_end(OSError(0, describe_failure(failure)))

        self._saver.start_run(BackgroundSaveKind.SET_ASIDE, finish)
        try:
            self._disk.make_directory(_DIRECTORY)
        except OSError as failure:
            self._saver.finish(failure)
        else:
            self._saver.write_snapshot_file(
                rdb_layout(self._machine, is_partial=True),
                _TEMPORARY_FILE_PATH,
                install,
                incremental_fsync=True,
                selection=selection,
                keeps_reserve=True,
            )

    def save_loaded_keys(self) -> str:
        """Write all keys of a node that isn't serving yet, and return the path. Raises OSError."""
        keyspace = self._machine.keyspace
        self._disk.make_directory(_DIRECTORY)
        chunks = encode_dataset(keyspace, rdb_layout(self._machine, is_partial=True))
        write_file(self._disk, _TEMPORARY_FILE_PATH, chunks, incremental_fsync=True)
        path = self._install(_TEMPORARY_FILE_PATH, keyspace.key_count())
        self._on_saved()
        return path

    def _install(self, temporary: str, key_count: int) -> str:
        """Give a synced file an unused name, and return its path. Raises OSError."""
        paths = (_set_aside_path(ms, key_count) for ms in count(self._machine.clock.now_ms))
        path = next(each for each in paths if not files.exists(each))
        install_snapshot(self._disk, path, temporary)
        return path

    def _on_saved(self) -> None:
        self._files_may_exist = True
        self._machine.observers.notify(PersistenceStep.KEYS_SET_ASIDE)

    def aof_commands_after(self, offset: int) -> Iterator[list[list[bytes]]]:
        """Yield batches of the commands in the AOF that may come after a replication offset.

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
            with files.open_for_reading(self._aof.path_in_aof_directory(increment.name)) as file:
                yield from read_entries(iter(partial(file.read, _CHUNK_BYTES), b""))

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


def _set_aside_path(unix_ms: int, key_count: int) -> str:
    return f"{_path_prefix(unix_ms)}-{key_count}-{'key' if key_count == 1 else 'keys'}.rdb"


def _path_prefix(unix_ms: int) -> str:
    seconds, milliseconds = divmod(unix_ms, 1000)
    time = f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H-%M-%S}.{milliseconds:03}Z"
    return os.path.join(_DIRECTORY, time)
