"""Files and directories.

Windows differs in four ways. Files are opened in text mode by default. An open file can be renamed
or deleted only if everyone opened it with `open_descriptor`, and it can't be replaced at all. Locks
are mandatory. Directories can't be synced.
"""

import errno
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

if sys.platform == "win32":
    import _winapi
    import msvcrt

    _SHARE_EVERYTHING: Final = 7
    _NORMAL_FILE: Final = 0x80
    _CREATE_NEW: Final = 1
    _CREATION: Final = {os.O_CREAT | os.O_TRUNC: 2, 0: 3, os.O_CREAT: 4, os.O_TRUNC: 5}
    #: A locked byte can't be read by other processes, so lock one far beyond the end of the file.
    _LOCKED_OFFSET: Final = 1 << 30
    _seeking: Final = threading.Lock()

    def open_descriptor(path: str | os.PathLike[str], flags: int, mode: int = 0o644) -> int:
        """Open a file like `os.open`, in binary mode. Child processes don't inherit it."""
        access = _winapi.GENERIC_READ
        if flags & (os.O_WRONLY | os.O_RDWR):
            access |= _winapi.GENERIC_WRITE
        how = _CREATE_NEW if flags & os.O_EXCL else _CREATION[flags & (os.O_CREAT | os.O_TRUNC)]
        name = os.fspath(path)
        try:
            handle = _winapi.CreateFile(name, access, _SHARE_EVERYTHING, 0, how, _NORMAL_FILE, 0)
        except OSError as failure:
            raise OSError(failure.errno, os.strerror(failure.errno or 0), name) from None
        return msvcrt.open_osfhandle(handle, flags & os.O_APPEND | os.O_NOINHERIT)

    @contextmanager
    def _positioned(descriptor: int, offset: int) -> Iterator[None]:
        with _seeking:
            before = os.lseek(descriptor, 0, os.SEEK_CUR)
            os.lseek(descriptor, offset, os.SEEK_SET)
            try:
                yield
            finally:
                os.lseek(descriptor, before, os.SEEK_SET)

    def read_at(descriptor: int, size: int, offset: int, /) -> bytes:
        """Read at an offset, without changing the position of the file."""
        with _positioned(descriptor, offset):
            return os.read(descriptor, size)

    def write_at(descriptor: int, data: bytes | memoryview, offset: int, /) -> int:
        """Write at an offset, without changing the position of the file."""
        with _positioned(descriptor, offset):
            return os.write(descriptor, data)

    def try_lock(descriptor: int) -> None:
        """Lock a file until it is closed. Raise BlockingIOError if it is already locked."""
        try:
            with _positioned(descriptor, _LOCKED_OFFSET):
                msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except PermissionError:
            raise BlockingIOError(errno.EAGAIN, "the file is locked") from None

    def unlock(descriptor: int) -> None:
        """Release the lock that `try_lock` acquired."""
        with _positioned(descriptor, _LOCKED_OFFSET):
            msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)

else:
    import fcntl

    read_at = os.pread
    write_at = os.pwrite

    def open_descriptor(path: str | os.PathLike[str], flags: int, mode: int = 0o644) -> int:
        """Open a file like `os.open`, in binary mode. Child processes don't inherit it."""
        return os.open(path, flags, mode)

    def try_lock(descriptor: int) -> None:
        """Lock a file until it is closed. Raise BlockingIOError if it is already locked."""
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def unlock(descriptor: int) -> None:
        """Release the lock that `try_lock` acquired."""
        fcntl.flock(descriptor, fcntl.LOCK_UN)
