"""The interface to snapshots and the append-only file, implemented by the runtime."""

from typing import Protocol


class DataFiles(Protocol):
    """The files of one node."""

    def save_now(self) -> bool:
        """Write a snapshot while all clients wait; False if that failed."""

    def start_background_save(self) -> bool:
        """Write a snapshot in the background; False if it could not be started."""

    def start_rewrite(self) -> bool:
        """Write a new base in the background; False if it could not be started."""

    def stop_saving(self) -> None:
        """Stop the snapshot or rewrite that is running."""

    def prepare_shutdown(self, save: bool | None, force: bool) -> bool:
        """Write everything to disk; False if the node cannot shut down.

        `save` requests or forbids a final snapshot; None means that one is saved if there are save
        points.
        """

    def reload(self, flush: bool, save: bool, merge: bool) -> bool:
        """Load the snapshot again, optionally after a flush or a save, or replacing old keys."""

    def reload_aof(self) -> bool:
        """Load the append-only file again."""

    def flush_aof(self) -> None:
        """Write all pending data to the AOF, even if the disk blocks."""

    def aof_buffer_bytes(self) -> int:
        """The size of the pending data of the AOF."""

    def aof_position(self) -> int:
        """The total size of all data ever added to the AOF."""


class NoFiles:
    """A node without files: nothing is ever saved."""

    def save_now(self) -> bool:
        """Fails, because there is no disk."""
        return False

    start_background_save = start_rewrite = reload_aof = save_now

    def stop_saving(self) -> None:
        """Nothing is running."""

    flush_aof = stop_saving

    def prepare_shutdown(self, save: bool | None, force: bool) -> bool:
        """Nothing can be saved."""
        return not save or force

    def reload(self, flush: bool, save: bool, merge: bool) -> bool:
        """There is nothing to read."""
        return False

    def aof_buffer_bytes(self) -> int:
        """There is no AOF."""
        return 0

    aof_position = aof_buffer_bytes
