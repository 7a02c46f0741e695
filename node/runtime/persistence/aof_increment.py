"""Switch to a new incremental file at the start of a rewrite, with minimal blocking.

The old increment must be on disk before the manifest lists the new one. Otherwise, a power failure
could lose the end of the old file but keep the start of the new one. A thread therefore syncs the
existing data and prepares the files. The main thread only syncs the data written in the meantime
and renames the manifest.
"""

import os

from ...formats.manifest import Manifest
from ...platforms import files
from ..system.disk import Disk
from .snapshots import write_file


class NewIncrementalAof:
    """A new increment and its manifest.

    All methods except `delete_unless_installed` may raise OSError.
    """

    def __init__(self, disk: Disk, directory: str, manifest: Manifest, old_descriptor: int) -> None:
        self._disk = disk
        self._directory = directory
        self.manifest = manifest.copy()
        self.name = self.manifest.add_incremental_file()
        self._temporary_manifest_path = os.path.join(directory, f"temp-{manifest.file_name}")
        #: The old increment's descriptor. It stays open until `install`, or until the rewrite is
        #: stopped.
        self._old_incremental_descriptor = old_descriptor
        self._new_descriptor: int | None = None

    def sync_old_and_create_files(self) -> None:
        """Sync the old increment and create the new files. This runs in a thread."""
        disk = self._disk
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_TRUNC
        disk.sync(self._old_incremental_descriptor)
        self._new_descriptor = disk.open(os.path.join(self._directory, self.name), flags)
        write_file(
            disk, self._temporary_manifest_path, [self.manifest.encode()], incremental_fsync=False
        )
        # After a power failure, the manifest must not name files that don't exist.
        disk.sync_directory(self._directory)
        # Sync again, because a lot of data may have been written during the first, slow fsync.
        disk.sync(self._old_incremental_descriptor)

    def install(self) -> int:
        """Replace the manifest and return the new increment's file descriptor.

        The caller must sync the directory.
        """
        assert self._new_descriptor is not None
        self._disk.sync(self._old_incremental_descriptor)
        self._disk.rename(
            self._temporary_manifest_path, os.path.join(self._directory, self.manifest.file_name)
        )
        descriptor = self._new_descriptor
        self._new_descriptor = None
        return descriptor

    def delete_unless_installed(self) -> None:
        """Delete the files, unless they were installed."""
        if self._new_descriptor is not None:
            files.close(self._new_descriptor)
            self._disk.unlink_ignoring_errors(os.path.join(self._directory, self.name))
            self._disk.unlink_ignoring_errors(self._temporary_manifest_path)
