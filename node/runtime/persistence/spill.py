"""Temporary files that buffer old values or the replication stream for a slow reader.

The files are unlinked immediately, so they disappear with the process. They are never synced.
"""

import os
import weakref
from collections.abc import Callable
from functools import partial
from typing import Final

from ...machine import Machine
from ...platforms import files, process
from ..system.disk import Disk, require_spare_space
from .snapshots import temporary_spill_path

#: A file is only freed once it has been read completely, so a long queue uses several files.
_FILE_MAX_BYTES: Final = 64 * 1024 * 1024


class _SpillFile:
    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.size_bytes = 0

    def read(self, start: int, size_bytes: int) -> bytes:
        block = b""
        while len(block) < size_bytes:
            if not (
                more := files.read_at(self.descriptor, size_bytes - len(block), start + len(block))
            ):
                raise OSError(0, "a temporary file has been truncated")
            block += more
        return block


class SpillFiles:
    """A server's `SpillFunction`.

    `close` is called with the descriptors of files no longer needed.
    """

    def __init__(self, machine: Machine, disk: Disk, close: Callable[[int], None]) -> None:
        self._machine = machine
        self._disk = disk
        self._close_descriptor = close
        #: A weak reference to the current file. Only the functions that read its blocks keep it
        #: alive.
        self._current_file_weakref: Callable[[], _SpillFile | None] = lambda: None

    def __call__(self, block: bytes) -> Callable[[], bytes] | None:
        file = self._current_file_weakref()
        try:
            directory = os.path.dirname(self._machine.config.dbfilename) or "."
            require_spare_space(directory, len(block))
            if file is None or file.size_bytes >= _FILE_MAX_BYTES:
                file = self._create()
            self._disk.write_all(file.descriptor, block)
        except OSError as failure:
            self._current_file_weakref = lambda: None
            self._machine.log.recurring_warning(
                f"Cannot write a temporary file: {failure.strerror}. Data that is buffered for a "
                "snapshot or a replica stays in memory, even above maxmemory, until there is "
                "free space in `dir`."
            )
            return None
        file.size_bytes += len(block)
        return partial(file.read, file.size_bytes - len(block), len(block))

    def _create(self) -> _SpillFile:
        path = temporary_spill_path(self._machine.config.dbfilename, process.current_pid())
        file = _SpillFile(self._disk.create(path, 0o600))
        weakref.finalize(file, self._close_descriptor, file.descriptor)
        self._disk.unlink(path)
        self._current_file_weakref = weakref.ref(file)
        return file
