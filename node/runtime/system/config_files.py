"""File system access for the configuration."""

import contextlib
import os
from typing import Final

from ...config.syntax import decode_lossless, without_byte_order_mark
from ...platforms import files
from .disk import Disk

_OWNER_ONLY_MODE: Final = 0o600


class DiskFiles:
    """Reads configuration files and changes the working directory."""

    def read(self, path: str) -> str:
        """Return the contents of a file, preserving invalid UTF-8."""
        return decode_lossless(without_byte_order_mark(files.read_bytes(path)))

    def glob(self, pattern: str) -> list[str]:
        """Return the matching paths, sorted."""
        return files.matching_paths(pattern)

    def change_directory(self, path: str) -> str:
        """Change the working directory and return its absolute path."""
        files.change_directory(path)
        return files.working_directory()

    def is_valid_file_name(self, name: str) -> bool:
        """Return whether this system accepts `name` as the name of an ordinary file."""
        return files.is_valid_file_name(name)

    def for_dry_run(self, directory: str) -> DiskFiles:
        """Return a view of the same files that has its own working directory."""
        return _DryRunFiles(directory)


class _DryRunFiles(DiskFiles):
    """Resolves paths against its own working directory, so that the process keeps the real one."""

    def __init__(self, directory: str) -> None:
        self._directory = directory

    def read(self, path: str) -> str:
        return super().read(os.path.join(self._directory, path))

    def glob(self, pattern: str) -> list[str]:
        return files.matching_paths(pattern, self._directory)

    def change_directory(self, path: str) -> str:
        self._directory = os.path.join(self._directory, path)
        # Like a real change, resolve symbolic links and other spellings of the same directory.
        if files.is_working_directory(self._directory):
            self._directory = files.working_directory()
        return self._directory


def replace_file(path: str, data: bytes) -> None:
    """Replace the contents of a file atomically, even if the machine crashes.

    The file keeps its owner and permissions. A new file is readable only by its owner, because
    files with users and directives contain passwords.
    """
    disk = Disk()

    def keep_access(descriptor: int) -> None:
        with contextlib.suppress(FileNotFoundError):
            files.copy_permissions(path, descriptor)

    files.close(disk.replace_atomically(path, data, mode=_OWNER_ONLY_MODE, claim=keep_access))
    disk.sync_directory(os.path.dirname(path))
