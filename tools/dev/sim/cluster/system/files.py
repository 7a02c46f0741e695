"""Open files: what a descriptor of a process can refer to, apart from sockets."""

import errno
import io
import os
from typing import Any, Final, Protocol

from .disk import Directory, Inode
from .world import Process, calling_process, os_error

#: Event masks, as in epoll.
READABLE: Final = 1
WRITABLE: Final = 4
ERROR_OR_HANGUP: Final = 8 | 16


class File:
    """An open file or directory on the disk of the calling process."""

    def __init__(self, target: Inode | Directory, flags: int) -> None:
        self._process = calling_process()
        self._disk = self._process.host.disk
        self.inode_or_directory = target
        self.flags = flags
        self._offset = 0
        self.descriptor = self._process.add_file(self)

    @classmethod
    def open(cls, path: str, flags: int) -> File:
        """Open a path, as `os.open` does."""
        disk = calling_process().host.disk
        if flags & os.O_CREAT and (flags & os.O_EXCL or disk.lookup(path) is None):
            disk.link(path, Inode())
        target = disk.lookup_or_raise(path)
        if flags & os.O_TRUNC and isinstance(target, Inode) and target.data:
            disk.truncate(target, 0)
        return cls(target, flags)

    @property
    def inode(self) -> Inode:
        if isinstance(self.inode_or_directory, Directory):
            raise os_error(errno.EISDIR)
        return self.inode_or_directory

    def pread(self, size: int, offset: int) -> bytes:
        return bytes(self.inode.data[offset : offset + size])

    def read(self, size: int) -> bytes:
        data = self.pread(size, self._offset)
        self._offset += len(data)
        return data

    def pwrite(self, data: bytes, offset: int) -> int:
        return self._disk.write(self.inode, offset, data)

    def write(self, data: bytes) -> int:
        if self.flags & os.O_APPEND:
            self._offset = len(self.inode.data)
        written = self.pwrite(data, self._offset)
        self._offset += written
        return written

    def truncate(self, size: int) -> None:
        self._disk.truncate(self.inode, size)

    def sync(self) -> None:
        if not self._process.is_in_background_thread:
            self._process.block(self._disk.sync_delay_s)
        self._disk.sync(self.inode_or_directory)

    def close(self) -> None:
        self._process.files.pop(self.descriptor, None)


class BinaryFileReader(io.BytesIO):
    """The result of `open_for_reading`."""

    def __init__(self, file: File) -> None:
        super().__init__(bytes(file.inode.data))
        self._file = file

    def fileno(self) -> int:
        return self._file.descriptor

    def close(self) -> None:
        if not self.closed:
            self._file.close()
        super().close()


class FileEventWatcher(Protocol):
    """Waits for events on files."""

    def on_file_change(self, file: Pollable) -> None:
        """Take note that a file may have new events."""

    def on_file_close(self, file: Pollable) -> None:
        """Stop watching a file that is being closed."""


class Pollable:
    """A file that can be waited for."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.descriptor = process.add_file(self)
        self.watchers: list[FileEventWatcher] = []
        #: The trio tasks that wait for this file, by event mask.
        self.waiting_tasks: dict[int, Any] = {}

    def fileno(self) -> int:
        return self.descriptor

    def pending_event_mask(self) -> int:
        """Return the mask of the events that are pending."""
        raise NotImplementedError

    def notify(self) -> None:
        """Wake everything that waits for this file."""
        for watcher in self.watchers:
            watcher.on_file_change(self)
        if self.waiting_tasks:
            self.process.changed_files.append(self)
            self.process.wake()

    def close(self) -> None:
        if self.descriptor >= 0:
            for watcher in list(self.watchers):
                watcher.on_file_close(self)
            del self.process.files[self.descriptor]
            self.descriptor = -1


class WakeupPipe(Pollable):
    """The reading end of a pipe that only carries wakeups, so the bytes are just counted."""

    unread_bytes = 0

    def pending_event_mask(self) -> int:
        return READABLE if self.unread_bytes else 0

    def read(self, size: int) -> bytes:
        self.unread_bytes -= size
        return b"!" * size


class PipeWriter:
    """The writing end of a `WakeupPipe`."""

    def __init__(self, pipe: WakeupPipe) -> None:
        self._pipe = pipe
        self.descriptor = pipe.process.add_file(self)

    def write(self, data: bytes) -> int:
        self._pipe.unread_bytes += len(data)
        self._pipe.notify()
        return len(data)

    def close(self) -> None:
        del self._pipe.process.files[self.descriptor]
