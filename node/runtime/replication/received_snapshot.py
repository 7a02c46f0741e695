"""The snapshot of a full sync on its way from the socket to the disk.

It is written to a temporary file. Once that file is synced and has been loaded, it can become both
the base of the AOF and the RDB file:

    UNUSABLE --write_and_yield--> UNSYNCED --truncate_and_sync--> SYNCED --restart_aof--> AOF_BASE

If the fsync fails, or the node skips some of its keys, the file is `UNUSABLE` again. The node still
loads the data, but starts its AOF with a rewrite, and keeps its old RDB file.
"""

import contextlib
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing
from enum import Enum, auto
from typing import Final

import trio

from ...machine import Machine
from ...platforms import files, process, threads
from ...replication.replica import EOF_MARK_BYTES, LinkError, SnapshotFraming
from ..persistence.persistence import ServerPersistence
from ..persistence.snapshots import temporary_full_sync_path
from ..system.log import RedisLog

_READ_BYTES: Final = 64 * 1024


class SnapshotChunks:
    """Extracts a snapshot from the input: a number of bytes, or everything up to an end marker."""

    def __init__(self, transfer: SnapshotFraming, receive: Callable[[], Awaitable[bytes]]) -> None:
        self._remaining_bytes = transfer.total_bytes
        self._eof_mark = transfer.eof_mark
        self._receive = receive
        self._possible_eof_mark_prefix = b""
        self._is_complete = False
        #: The input after the snapshot.
        self.trailing_input = b""

    async def iter_chunks(self) -> AsyncGenerator[bytes]:
        """Yield the remaining chunks."""
        while not self._is_complete:
            chunk = await self._receive()
            chunk = (
                self._cut_at_eof_mark(chunk)
                if self._remaining_bytes is None
                else self._cut_at_length(chunk)
            )
            if chunk:
                yield chunk

    def _cut_at_length(self, chunk: bytes) -> bytes:
        assert self._remaining_bytes is not None
        taken = chunk[: self._remaining_bytes]
        self._remaining_bytes -= len(taken)
        if not self._remaining_bytes:
            self._is_complete = True
            self.trailing_input = chunk[len(taken) :]
        return taken

    def _cut_at_eof_mark(self, chunk: bytes) -> bytes:
        data = self._possible_eof_mark_prefix + chunk
        index = data.find(self._eof_mark)
        if index >= 0:
            self._is_complete = True
            self.trailing_input = data[index + EOF_MARK_BYTES :]
            return data[:index]
        keep = min(len(data), EOF_MARK_BYTES - 1)
        self._possible_eof_mark_prefix = data[len(data) - keep :]
        return data[: len(data) - keep]


class FileState(Enum):
    """Whether a restart could rely on a `ReceivedFile`."""

    #: The file hasn't been created, couldn't be synced, or has keys that this node has skipped.
    UNUSABLE = auto()
    UNSYNCED = auto()
    SYNCED = auto()
    #: The synced file has been moved into the directory of the AOF.
    AOF_BASE = auto()


class ReceivedFile:
    """The file of one full sync."""

    def __init__(self, machine: Machine, persistence: ServerPersistence, log: RedisLog) -> None:
        self._machine = machine
        self._persistence = persistence
        self._disk = persistence.disk
        self._log = log
        self._rdb_path = machine.config.dbfilename
        self._temporary_path = temporary_full_sync_path(self._rdb_path, process.current_pid())
        #: The current location of the file.
        self.path = self._temporary_path
        self.state = FileState.UNUSABLE

    async def write_and_yield(self, chunks: SnapshotChunks) -> AsyncGenerator[bytes]:
        """Create the file, and yield each chunk after writing it. May raise LinkError."""
        disk = self._disk
        with translate_disk_errors(self._machine):
            descriptor = disk.create(self.path)
        self.state = FileState.UNSYNCED
        try:
            async with aclosing(chunks.iter_chunks()) as parts:
                async for chunk in parts:
                    # Write synchronously. Writing to the page cache is about as fast as handing
                    # the data to a thread.
                    with translate_disk_errors(self._machine):
                        disk.write_all(descriptor, chunk)
                    yield chunk
        finally:
            disk.close(descriptor)

    async def read_chunks(self) -> AsyncGenerator[bytes]:
        """Yield the contents of the file."""
        with files.open_for_reading(self.path) as file:
            while chunk := file.read(_READ_BYTES):
                yield chunk

    async def truncate_and_sync(self, size_bytes: int) -> None:
        """Truncate the file to the snapshot, and sync it to disk. A failure is only logged."""
        disk = self._disk

        def sync() -> None:
            descriptor = disk.open(self.path, os.O_RDWR)
            try:
                if files.size_of_open_file(descriptor) > size_bytes:
                    disk.truncate(descriptor, size_bytes)
                disk.sync(descriptor)
            finally:
                disk.close(descriptor)

        try:
            await threads.run_in_thread(sync)
            # Stop here if the node's primary was changed in the meantime, because clients may
            # already be writing to the old data.
            await trio.lowlevel.checkpoint_if_cancelled()
        except OSError as failure:
            self._log.warning(f"Cannot sync the snapshot received from master: {failure.strerror}")
            self.state = FileState.UNUSABLE
        else:
            self.state = FileState.SYNCED

    def on_keys_skipped(self) -> None:
        """Stop using the file, because a restart must not depend on skipping the same keys."""
        self.state = FileState.UNUSABLE

    def restart_aof(self) -> None:
        """Start a new AOF if it is enabled, with this file as its base if possible."""
        is_usable = self.state is FileState.SYNCED
        new_path = self._persistence.restart_aof(self.path if is_usable else None)
        if new_path is not None and new_path != self.path:
            self.path = new_path
            self.state = FileState.AOF_BASE

    async def install_as_rdb_file(self) -> None:
        """Replace the RDB file, if this node keeps one. A failure is only logged."""
        disk = self._disk
        rdb_path = self._rdb_path
        is_kept = not self._machine.persistence.deletes_sync_files or files.exists(rdb_path)
        if not is_kept or self.state not in (FileState.SYNCED, FileState.AOF_BASE):
            return

        def replace() -> None:
            if self.state is FileState.AOF_BASE:
                # A base never changes, so both names can refer to the same file.
                disk.link(self.path, self._temporary_path)
            disk.rename(self._temporary_path, rdb_path)
            disk.sync_directory(os.path.dirname(rdb_path))

        try:
            await threads.run_in_thread(replace)
        except OSError as failure:
            self._log.warning(
                f"Cannot rename the snapshot received from master to {rdb_path}: {failure.strerror}"
            )

    def delete_unless_installed(self) -> None:
        """Delete the temporary file, if there still is one."""
        self._disk.unlink_ignoring_errors(self._temporary_path)


@contextlib.contextmanager
def translate_disk_errors(machine: Machine) -> Iterator[None]:
    """Report disk errors separately from connection errors, which are also OSErrors."""
    try:
        yield
    except OSError as failure:
        if machine.cluster is not None:
            machine.cluster.disk_backoff.record_error(failure)
        raise LinkError(
            f"Cannot write the snapshot received from master: {failure.strerror}"
        ) from None
