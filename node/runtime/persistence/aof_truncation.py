"""Remove the end of an AOF file that can't be loaded, or refuse to start.

| The end of the file | Usual cause | It is removed |
|---|---|---|
| Incomplete | A crash during a write | With `aof-load-truncated` |
| Unacknowledged | The same, in a durable shard | Always |
| Corrupt | A bad disk, or an edit | If shorter than `aof-load-corrupt-tail-max-size` |
| Ambiguous | Incomplete, in a corrupt file | As incomplete if set aside, else as corrupt |
| With a hole | A power failure | As corrupt if it had been synced, else as incomplete |

Only the last file of an AOF is ever truncated, or the log would have a gap. A durable member never
removes a corrupt or ambiguous end. It may have acknowledged those writes, and its vote must not
count as if it still had them.
"""

import os
from collections.abc import Generator, Iterator
from typing import IO, Final

from ...formats.aof_checksums import Integrity, Verification, skip_closing_line
from ...machine import Machine
from ...persistence.loading import LoadError
from ...platforms import files
from ..system.disk import Disk
from .set_aside import set_aside_tail

_CHUNK_BYTES: Final = 64 * 1024


class AofTruncator:
    """Truncates one file. Each public method raises LoadError if that isn't allowed, or fails.

    `offset` is where the problem was found. `kept_bytes` is the new size of the file, which is less
    if that offset is inside a transaction.
    """

    def __init__(
        self, machine: Machine, file: IO[bytes], path: str, disk: Disk, *, is_last_file: bool
    ) -> None:
        self._machine = machine
        self._file = file
        self._path = path
        self._disk = disk
        self._is_last_file = is_last_file

    @property
    def _is_durable(self) -> bool:
        has_log = self._machine.persistence.aof_position_reader is not None
        return self._machine.config.cluster_durable or has_log

    @property
    def _may_remove_incomplete_end(self) -> bool:
        return self._is_last_file and self._machine.config.aof_load_truncated

    def remove_incomplete_end(self, kept_bytes: int) -> None:
        """Remove an incomplete command or transaction."""
        log = self._machine.log
        path = self._path
        self._check_may_remove_incomplete_end()
        log.warning(f"!!! Warning: short read while loading the AOF file {path}!!!")
        log.warning(f"Truncating the AOF {path} at offset {kept_bytes}")
        self._truncate(kept_bytes)
        log.warning(f"AOF {path} loaded anyway because aof-load-truncated is enabled")

    def remove_unacknowledged_end(self, position_line_end: int) -> None:
        """Remove everything after a durable member's last position line."""
        if not self._is_last_file:
            raise LoadError(f"Unexpected end of the append only file {self._path}")
        self._machine.log.notice(f"The end of {self._path} was never acknowledged, and is dropped")
        # Without its closing line, an acknowledged write would look unfinished.
        self._truncate(skip_closing_line(self._file, position_line_end))

    def remove_corrupt_end(self, offset: int, kept_bytes: int) -> None:
        """Remove an end that may have acknowledged writes."""
        log = self._machine.log
        path = self._path
        lost_bytes = self._file.seek(0, os.SEEK_END) - kept_bytes
        is_removable = self._is_last_file and not self._is_durable
        if not is_removable or lost_bytes >= self._machine.config.aof_load_corrupt_tail_max_size:
            hint = f", or set aof-load-corrupt-tail-max-size to {lost_bytes + 1}"
            raise LoadError(
                f"Bad file format reading the append only file {path} at offset {offset}: make a "
                f"backup of your AOF file, then use {self._repair_command()}"
                + (hint if is_removable else "")
            ) from None
        log.warning(
            f"Truncating the corrupt AOF file tail of {path}: {lost_bytes} bytes at {kept_bytes}"
        )
        self._truncate(kept_bytes)
        log.warning(f"AOF {path} loaded anyway because aof-load-corrupt-tail-max-size is enabled")

    def remove_ambiguous_end(self, offset: int, kept_bytes: int) -> Iterator[None]:
        """Truncate a corrupt file that appears incomplete, as Redis does, but save its end."""
        may_remove = self._may_remove_incomplete_end and not self._is_durable
        if may_remove and (yield from self._try_set_aside(kept_bytes)):
            self.remove_incomplete_end(kept_bytes)
        else:
            self.remove_corrupt_end(offset, kept_bytes)

    def remove_end_with_hole(self, verification: Verification) -> Iterator[None]:
        """Truncate the file before its first unverified write."""
        integrity, _, offset = verification
        cluster = self._machine.cluster
        if cluster is not None and integrity is not Integrity.HOLE_IN_UNFINISHED_WRITE:
            # This has to be on disk before the truncation removes the evidence.
            error = cluster.durable_shard.try_record_lost_write()
            if error:
                raise LoadError(f"Cannot save the cluster config file: {error}")
        # Every file but the last was synced before the next one was started.
        if integrity is Integrity.HOLE_IN_SYNCED_WRITE or not self._is_last_file:
            self.remove_corrupt_end(offset, kept_bytes=offset)
            return
        self._check_may_remove_incomplete_end()
        if (yield from _has_only_zeros(self._file, offset)):
            self._machine.log.notice(
                f"Truncating the zeros at the end of {self._path}, from offset {offset}. "
                "They are normal after a power failure."
            )
            self._truncate(offset)
        else:
            # The copy is a precaution. A full disk must not keep the node from starting.
            yield from self._try_set_aside(offset)
            self.remove_incomplete_end(offset)

    def _check_may_remove_incomplete_end(self) -> None:
        if not self._may_remove_incomplete_end:
            raise LoadError(
                f"Unexpected end of file reading the append only file {self._path}. You can: 1) "
                f"Make a backup of your AOF file, then use {self._repair_command()}. "
                "2) Alternatively you can set the 'aof-load-truncated' configuration option to "
                "yes and restart the server."
            )

    def _try_set_aside(self, offset: int) -> Generator[None, None, bool]:
        """Copy the file from an offset on, and return whether that has succeeded."""
        try:
            self._file.seek(offset)
            path = yield from set_aside_tail(self._machine, self._disk, self._file)
        except OSError as failure:
            self._machine.log.warning(f"Cannot set aside the end of the AOF: {failure.strerror}")
            return False
        self._machine.log.warning(f"The unreadable end of the AOF was saved in {path}")
        return True

    def _repair_command(self) -> str:
        directory = os.path.dirname(files.absolute_path(self._path))
        manifest = os.path.join(directory, f"{self._machine.config.appendfilename}.manifest")
        return f"'clustrio dump --fix {manifest}'"

    def _truncate(self, offset: int) -> None:
        path = self._path
        try:
            descriptor = self._disk.open(path, os.O_WRONLY)
            try:
                self._disk.truncate(descriptor, offset)
                self._disk.sync(descriptor)
            finally:
                files.close(descriptor)
        except OSError as failure:
            raise LoadError(f"Error truncating the AOF file {path}: {failure.strerror}") from None


def _has_only_zeros(file: IO[bytes], offset: int) -> Generator[None, None, bool]:
    """Return whether a file contains nothing but zeros from an offset on."""
    file.seek(offset)
    while chunk := file.read(_CHUNK_BYTES):
        if chunk.count(0) != len(chunk):
            return False
        yield
    return True
