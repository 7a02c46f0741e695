"""Files on the simulated disk of the calling process's host."""

import os
from typing import BinaryIO

from clustrio.node.platforms.files import (
    StrPath,
    is_valid_file_name,
    is_valid_windows_file_name,
    read_bytes,
    read_text,
    sync_directory,
    write_bytes,
)

from ..system.disk import DATA_DIRECTORY, VOLUME_BYTES, Directory, Disk, Inode, absolute_path_of
from ..system.files import BinaryFileReader, File
from ..system.world import calling_process

__all__ = [
    "absolute_path",
    "close",
    "duplicate",
    "exists",
    "free_and_total_bytes",
    "is_same_file",
    "is_valid_file_name",
    "is_valid_windows_file_name",
    "link",
    "list_directory",
    "make_directory",
    "open_descriptor",
    "open_for_reading",
    "read",
    "read_at",
    "read_bytes",
    "read_text",
    "replace",
    "size_of",
    "size_of_open_file",
    "sync",
    "sync_directory",
    "truncate",
    "try_lock",
    "unlink",
    "working_directory",
    "write",
    "write_at",
    "write_bytes",
]


def _current_disk() -> Disk:
    return calling_process().host.disk


def _file_for_descriptor(descriptor: int) -> File:
    file: File = calling_process().file_for_descriptor(descriptor)
    return file


def _size(target: Inode | Directory) -> int:
    return len(target.data) if isinstance(target, Inode) else 0


# --- open files ----------------------------------------------------------------------------------


def open_descriptor(path: StrPath, flags: int, mode: int = 0o644) -> int:
    return File.open(os.fspath(path), flags).descriptor


def open_for_reading(path: StrPath) -> BinaryIO:
    return BinaryFileReader(File.open(os.fspath(path), os.O_RDONLY))


def duplicate(descriptor: int) -> int:
    file = _file_for_descriptor(descriptor)
    return File(file.inode_or_directory, file.flags).descriptor


def close(descriptor: int) -> None:
    _file_for_descriptor(descriptor).close()


def read(descriptor: int, size: int) -> bytes:
    return _file_for_descriptor(descriptor).read(size)


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    return _file_for_descriptor(descriptor).pread(size, offset)


def write(descriptor: int, data: bytes) -> int:
    return _file_for_descriptor(descriptor).write(data)


def write_at(descriptor: int, data: bytes, offset: int) -> int:
    return _file_for_descriptor(descriptor).pwrite(data, offset)


def truncate(descriptor: int, size: int) -> None:
    _file_for_descriptor(descriptor).truncate(size)


def sync(descriptor: int) -> None:
    _file_for_descriptor(descriptor).sync()


def size_of_open_file(descriptor: int) -> int:
    return _size(_file_for_descriptor(descriptor).inode_or_directory)


def try_lock(descriptor: int) -> None:
    """Succeed, because each host runs one process at a time."""


# --- names ---------------------------------------------------------------------------------------

absolute_path = absolute_path_of


def working_directory() -> str:
    return DATA_DIRECTORY


def exists(path: StrPath) -> bool:
    return _current_disk().lookup(os.fspath(path)) is not None


def is_same_file(path: StrPath, descriptor: int) -> bool:
    return (
        _current_disk().lookup(os.fspath(path))
        is _file_for_descriptor(descriptor).inode_or_directory
    )


def size_of(path: StrPath) -> int:
    return _size(_current_disk().lookup_or_raise(os.fspath(path)))


def free_and_total_bytes(directory: str) -> tuple[int, int]:
    return _current_disk().free_bytes, VOLUME_BYTES


def list_directory(path: str = ".") -> list[str]:
    return _current_disk().list_directory(path)


def make_directory(path: str, mode: int = 0o777) -> None:
    _current_disk().link(path, Directory())


def link(old: str, new: str) -> None:
    _current_disk().link(new, _current_disk().lookup_or_raise(old))


def replace(old: str, new: str) -> None:
    _current_disk().rename(old, new)


def unlink(path: str) -> None:
    _current_disk().unlink(path)
