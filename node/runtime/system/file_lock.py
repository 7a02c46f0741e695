"""Keeps two servers from writing the same data files.

Snapshots and AOF manifests are replaced whenever they are saved, so the lock is on an empty file
next to them. The operating system releases it when the process exits, so a lock file that remains
after a crash is harmless.
"""

import contextlib
import errno
import os
from typing import Final

from ...dispatch.context import Log
from ...platforms import files

SEPARATE_DIRECTORIES_HINT: Final = (
    "Create a separate directory for each server, and pass it with --dir."
)
#: On a file system without stable inode numbers, no attempt to lock a file can be verified.
_LOCK_ATTEMPTS_MAX: Final = 100


class FileLock:
    """The lock on one data file."""

    def __init__(self, log: Log) -> None:
        self._log = log
        #: The absolute path and the descriptor of the lock file, while the lock is held.
        self._held_lock_file: tuple[str, int] | None = None

    def acquire(self, path: str) -> bool:
        """Lock a file instead of the previous one. Return False if another server has locked it.

        Other errors are only logged, because the file system may be read-only or have no locks.
        """
        path = files.absolute_path(f"{path}.lock")
        if self._held_lock_file is not None and self._held_lock_file[0] == path:
            return True
        try:
            descriptor = _open_locked(path)
        except BlockingIOError:
            return False
        except OSError as failure:
            self._log.notice(f"Continuing without the lock file {path}: {failure.strerror}")
            return True
        self.release()
        self._held_lock_file = path, descriptor
        return True

    def release(self) -> None:
        """Release the lock, if it is held."""
        if self._held_lock_file is not None:
            (path, descriptor) = self._held_lock_file
            self._held_lock_file = None
            # Closing isn't enough if a program that embeds the server has forked.
            with contextlib.suppress(OSError):
                files.unlink(path)
            files.close(descriptor)


def _open_locked(path: str) -> int:
    for _ in range(_LOCK_ATTEMPTS_MAX):
        descriptor = files.open_descriptor(path, os.O_RDWR | os.O_CREAT)
        try:
            files.try_lock(descriptor)
        except OSError:
            files.close(descriptor)
            raise
        # The previous owner may have deleted the file after it was opened here, and a third server
        # may have created a new one.
        if files.is_same_file(path, descriptor):
            return descriptor
        files.close(descriptor)
    raise OSError(errno.ESTALE, "its inode number keeps changing")
