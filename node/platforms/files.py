"""Files and directories. The functions raise OSError, like their namesakes in `os`.

Windows differs in several ways:

* An open file can be renamed or deleted only if everyone opened it through this module. Other
  programs, such as virus scanners, are given a second to close it.
* Not every file system can replace a file that is open.
* Files are opened in text mode, and text is in a legacy encoding, unless requested otherwise.
* Directories can't be locked, or synced reliably.
* Some names refer to drives, devices or alternate data streams instead of files.
"""

import errno
import glob
import os
import re
import shutil
import stat
import sys
from contextlib import suppress
from io import BufferedReader, FileIO
from typing import BinaryIO, Final

StrPath = str | os.PathLike[str]
NULL_DEVICE_PATH: Final = os.devnull

#: Whether `replace` always works while the replaced file is open.
CAN_REPLACE_OPEN_FILES: Final[bool] = sys.platform != "win32"
#: Whether `sync_directory` guarantees that names survive a power failure.
CAN_SYNC_DIRECTORIES: Final[bool] = sys.platform != "win32"

#: Windows ignores trailing dots and spaces, and a device name is reserved with any extension.
_INVALID_WINDOWS_NAME_PATTERN: Final = re.compile(
    r'[\x00-\x1f<>:"/\\|?*]|[. ]\Z'
    r"|\A(?:con|conin\$|conout\$|prn|aux|nul|(?:com|lpt)[0-9\xb9\xb2\xb3]) *(?:\.|\Z)",
    re.IGNORECASE,
)

# --- primitives -----------------------------------------------------------------------------------

close = os.close
duplicate = os.dup
read = os.read
write = os.write
truncate = os.ftruncate
link = os.link
make_directory = os.mkdir
list_directory = os.listdir
working_directory = os.getcwd

if sys.platform == "win32":
    from . import _windows_files

    open_descriptor = _windows_files.open_descriptor
    read_at = _windows_files.read_at
    write_at = _windows_files.write_at
    replace = _windows_files.replace
    unlink = _windows_files.unlink
    change_directory = _windows_files.change_directory
    sync = os.fsync
    sync_directory = _windows_files.sync_directory
    try_lock = _windows_files.try_lock
    unlock = _windows_files.unlock
    copy_permissions = _windows_files.copy_permissions

    def open_for_reading(path: StrPath) -> BinaryIO:
        return BufferedReader(FileIO(path, opener=open_descriptor))

    def is_valid_file_name(name: str) -> bool:
        return is_valid_windows_file_name(name)

    def is_owned_by_current_user(path: StrPath) -> bool:
        return True

    def per_user_temp_suffix() -> str:
        return ""

    def describe_unsafe_permissions(path: StrPath, descriptor: int) -> str | None:
        return None

else:
    import fcntl

    read_at = os.pread
    write_at = os.pwrite
    #: Rename a file atomically, replacing any existing file.
    replace = os.rename
    #: Delete a file. Its name can be reused immediately, even if the file is still open.
    unlink = os.unlink
    change_directory = os.chdir

    def _sync_through_drive_cache(descriptor: int, /) -> None:
        """Sync a file on macOS, where fsync leaves the data in the drive's cache."""
        try:
            fcntl.fcntl(descriptor, getattr(fcntl, "F_FULLFSYNC"))  # noqa: B009
        except OSError as failure:
            # Network file systems don't have this operation. Any other error must be reported,
            # because a second attempt could succeed although the data is lost.
            if failure.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY):
                raise
            os.fsync(descriptor)

    #: Wait until a file's data would survive a power failure.
    sync = _sync_through_drive_cache if hasattr(fcntl, "F_FULLFSYNC") else os.fsync

    def open_descriptor(path: StrPath, flags: int, mode: int = 0o644) -> int:
        """Open a file like `os.open`, in binary mode. Child processes don't inherit it."""
        return os.open(path, flags, mode)

    def open_for_reading(path: StrPath) -> BinaryIO:
        """Open a binary file without preventing others from renaming or deleting it."""
        # A test may have mocked `open` in the process of an embedded server.
        return BufferedReader(FileIO(path))

    def sync_directory(path: StrPath) -> None:
        """Wait until a directory's entries are on disk. An empty path is the working directory."""
        descriptor = open_descriptor(path or ".", os.O_RDONLY)
        try:
            sync(descriptor)
        finally:
            close(descriptor)

    def try_lock(descriptor: int) -> None:
        """Lock a file until it is closed. Raise BlockingIOError if it is already locked."""
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def unlock(descriptor: int) -> None:
        """Release the lock that `try_lock` acquired."""
        fcntl.flock(descriptor, fcntl.LOCK_UN)

    def copy_permissions(source: StrPath, descriptor: int) -> None:
        """Give an open file the permissions and, if possible, the owner of `source`."""
        status = os.stat(source)
        with suppress(PermissionError):
            os.fchown(descriptor, status.st_uid, status.st_gid)
        os.fchmod(descriptor, stat.S_IMODE(status.st_mode))

    def is_valid_file_name(name: str) -> bool:
        """Return whether `name` is a single part of a path, with no special meaning on Windows."""
        return "/" not in name and "\0" not in name

    def is_owned_by_current_user(path: StrPath) -> bool:
        """Return whether a file belongs to the current user. Windows doesn't check this."""
        return os.stat(path).st_uid == os.getuid()

    def per_user_temp_suffix() -> str:
        """Return a suffix that keeps users apart in the temporary directory, if they share it."""
        return f"-{os.getuid()}"

    def describe_unsafe_permissions(path: StrPath, descriptor: int) -> str | None:
        """Describe how other users could modify an open file, if so. Windows doesn't check this."""
        parent = os.path.dirname(path) or "."
        for location, each in ((path, os.fstat(descriptor)), (parent, os.stat(parent))):
            if each.st_uid not in (0, os.geteuid()):
                return f"{location} belongs to another user"
            # Allow per-user groups, which on many systems have the same ID as the user.
            by_group = each.st_mode & stat.S_IWGRP and each.st_gid != each.st_uid
            by_all = each.st_mode & stat.S_IWOTH and not each.st_mode & stat.S_ISVTX
            if by_group or by_all:
                return f"other users can modify {location}: run `chmod go-w {location}`"
        return None


def exists(path: StrPath) -> bool:
    return os.path.exists(path)


def is_same_file(path: StrPath, descriptor: int) -> bool:
    """Return whether a path exists and refers to an open file."""
    try:
        return os.path.samestat(os.stat(path), os.fstat(descriptor))
    except FileNotFoundError:
        return False


def size_of(path: StrPath) -> int:
    """Return the size of a file in bytes."""
    return os.stat(path).st_size


def size_of_open_file(descriptor: int) -> int:
    """Return the size of an open file in bytes."""
    return os.fstat(descriptor).st_size


def free_and_total_bytes(directory: str) -> tuple[int, int]:
    """Return the free space and the size of the volume that contains a directory."""
    usage = shutil.disk_usage(directory)
    return usage.free, usage.total


def absolute_path(path: str) -> str:
    """Resolve a path against the working directory, unless that has been deleted."""
    try:
        return os.path.abspath(path)
    except FileNotFoundError:
        return path  # Using the path fails in the same way, and callers expect the error there.


def is_working_directory(path: str) -> bool:
    """Return whether a path leads to the working directory, possibly through a symbolic link."""
    return os.path.samefile(path, os.curdir)


def matching_paths(pattern: str, directory: str | None = None) -> list[str]:
    """Return the paths that match a shell pattern, sorted, and relative to `directory` if given."""
    return sorted(glob.glob(pattern, root_dir=directory))


# --- helpers that only use the primitives ---------------------------------------------------------


def is_valid_windows_file_name(name: str) -> bool:
    """Return whether Windows takes `name` for an ordinary file in the current directory."""
    return _INVALID_WINDOWS_NAME_PATTERN.search(name) is None


def read_bytes(path: StrPath) -> bytes:
    """Return the contents of a file."""
    with open_for_reading(path) as file:
        return file.read()


def read_text(path: StrPath) -> str:
    """Return the contents of a UTF-8 file, with Unix line endings and without a byte order mark."""
    return read_bytes(path).decode("utf-8-sig").replace("\r\n", "\n")


def write_bytes(path: StrPath, data: bytes, *, append: bool = False, mode: int = 0o666) -> None:
    """Write or append to a file, which is created if necessary."""
    flags = os.O_WRONLY | os.O_CREAT | (os.O_APPEND if append else os.O_TRUNC)
    descriptor = open_descriptor(path, flags, mode)
    try:
        rest = memoryview(data)
        while rest:
            rest = rest[write(descriptor, rest) :]
    finally:
        close(descriptor)
