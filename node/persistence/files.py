"""The interface to snapshots and the append-only file, implemented by the runtime."""

import errno
from collections.abc import Collection
from typing import Protocol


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

    def sync_aof(self) -> bool:
        """Write and fsync the AOF, if there is one, blocking all clients. Return False on failure.

        With `appendfsync no`, this only writes it.
        """

    def aof_buffer_bytes(self) -> int:
        """Return the size of the pending AOF data."""

    def aof_total_appended_bytes(self) -> int:
        """Return the total size of all data ever added to the AOF."""

    def set_aside_slots(self, slots: Collection[int]) -> str:
        """Write the keys of some slots to a set-aside file, and return its path. Raises OSError."""


class NoFiles:
    """A node without files: nothing is ever saved."""

    def save_now(self) -> bool:
        """Return False, because there is no disk."""
        return False

    start_background_save = start_rewrite = reload_aof = save_now

    def stop_saving(self) -> None:
        """Do nothing."""

    flush_aof = stop_saving

    def sync_aof(self) -> bool:
        """Return True, because there is no AOF."""
        return True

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

    def set_aside_slots(self, slots: Collection[int]) -> str:
        """Raise OSError, because there is no disk."""
        raise OSError(errno.EROFS, "this node has no files")
