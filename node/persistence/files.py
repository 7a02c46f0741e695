"""The interface to snapshots and the append-only file, implemented by the runtime."""

import errno
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from .snapshot import KeySelection


class DataFiles(Protocol):
    """The files of one node."""

    def save_now(self) -> bool:
        """Write a snapshot, blocking all clients. Return False on failure."""

    def start_background_save(self) -> bool:
        """Start writing a snapshot in the background. Return False if it can't be started."""

    def start_rewrite(self) -> bool:
        """Start rewriting the AOF in the background. Return False if it can't be started."""

    def stop_saving(self) -> None:
        """Stop the snapshot or rewrite that is running."""

    def prepare_shutdown(self, save: bool | None, force: bool) -> bool:
        """Write everything to disk. Return False if the node can't shut down.

        `save` forces or skips a final snapshot. If it is None, a snapshot is saved if save points
        are configured.
        """

    def reload_snapshot(self, flush: bool, save: bool, merge: bool) -> bool:
        """Reload the snapshot, optionally flushing or saving first, or replacing old keys."""

    def reload_aof(self) -> bool:
        """Load the append-only file again."""

    def flush_aof(self) -> None:
        """Write all pending data to the AOF, even if the disk blocks."""

    def request_fsync(self) -> int:
        """Start syncing the AOF in the background, and return the position for `is_on_disk`."""

    def aof_buffer_bytes(self) -> int:
        """Return the size of the pending AOF data."""

    def aof_total_appended_bytes(self) -> int:
        """Return the total size of all data ever added to the AOF."""


#: Receives the path of the file, the error, or None if the work was canceled.
SetAsideCallback = Callable[[str | OSError | None], None]


class SetAsideStorage(Protocol):
    """The files containing keys that this node has set aside."""

    def save_in_background(self, selection: KeySelection, on_end: SetAsideCallback) -> None:
        """Start writing some keys to a new file. No other snapshot may be running."""

    def paths(self) -> Sequence[str]:
        """Return the paths of the files that still exist, oldest first."""

    def file_sizes(self) -> Sequence[int]:
        """Return the size in bytes of each file that still exists."""

    def aof_commands_after(self, offset: int) -> Iterator[list[list[bytes]]]:
        """Yield batches of the AOF's commands after an offset, or raise LookupError."""


class NoFiles:
    """A node without files: nothing is ever saved."""

    def save_now(self) -> bool:
        """Return False, because there is no disk."""
        return False

    start_background_save = save_now
    start_rewrite = save_now
    reload_aof = save_now

    def stop_saving(self) -> None:
        """Do nothing."""

    flush_aof = stop_saving

    def prepare_shutdown(self, save: bool | None, force: bool) -> bool:
        """Return False if a snapshot is required, unless the shutdown is forced."""
        return not save or force

    def reload_snapshot(self, flush: bool, save: bool, merge: bool) -> bool:
        """Return False, because there is no snapshot."""
        return False

    def aof_buffer_bytes(self) -> int:
        """Return 0, because there is no AOF."""
        return 0

    aof_total_appended_bytes = aof_buffer_bytes
    request_fsync = aof_buffer_bytes

    def save_in_background(self, selection: KeySelection, on_end: SetAsideCallback) -> None:
        """Fail, because there is no disk."""
        on_end(OSError(errno.EROFS, "this node has no files"))

    def paths(self) -> tuple[()]:
        """Return nothing, because there are no set-aside files."""
        return ()

    file_sizes = paths

    def aof_commands_after(self, offset: int) -> Iterator[list[list[bytes]]]:
        """Raise LookupError, because there is no AOF."""
        raise LookupError(offset)
