"""The Windows versions of the functions in `files.py` that need the Win32 API."""

import sys

if sys.platform == "win32":
    import ctypes
    import errno
    import msvcrt
    import os
    import struct
    import threading
    import time
    from collections.abc import Callable, Iterator
    from contextlib import contextmanager, suppress
    from ctypes import wintypes
    from functools import cache
    from typing import Any, Final

    StrPath = str | os.PathLike[str]

    _GENERIC_READ: Final = 0x8000_0000
    _GENERIC_WRITE: Final = 0x4000_0000
    _READ_ATTRIBUTES: Final = 0x80
    _DELETE_ACCESS: Final = 0x1_0000
    _WRITE_DAC_ACCESS: Final = 0x4_0000
    _FILE_SHARE_ALL: Final = 7
    _CREATE_NEW: Final = 1
    _OPEN_EXISTING: Final = 3
    _CREATION_DISPOSITIONS: Final = {os.O_CREAT | os.O_TRUNC: 2, 0: 3, os.O_CREAT: 4, os.O_TRUNC: 5}
    _FILE_ATTRIBUTE_NORMAL: Final = 0x80
    _FILE_FLAG_BACKUP_SEMANTICS: Final = 0x200_0000
    _INVALID_HANDLE: Final = wintypes.HANDLE(-1).value
    _DACL_SECURITY_INFORMATION: Final = 4
    #: Full access for the system, administrators and the owner, and nothing inherited.
    _OWNER_ONLY_SDDL: Final = "D:P(A;;FA;;;SY)(A;;FA;;;BA)(A;;FA;;;OW)"
    #: An ACL is at most 64 KB.
    _SECURITY_DESCRIPTOR_BYTES_MAX: Final = 65 * 1024
    #: FileRenameInfoEx, and its flags for replacing a file even if it is open.
    _FILE_RENAME_INFO_EX: Final = 22
    _REPLACE_OPEN_FILE_FLAGS: Final = 3
    _ACCESS_DENIED: Final = 5
    _SHARING_VIOLATION: Final = 32
    _LOCK_VIOLATION: Final = 33
    #: How long to wait for another program, such as a virus scanner, to close a file.
    _BUSY_FILE_TIMEOUT_S: Final = 1.0
    #: A locked byte can't be read by other processes, so lock one far beyond the end of the file.
    #: This is the upper half of its offset.
    _LOCK_BYTE_OFFSET_HIGH_DWORD: Final = 1 << 8
    _seek_lock: Final = threading.Lock()

    class _SecurityAttributes(ctypes.Structure):
        _fields_ = (
            ("size", wintypes.DWORD),
            ("descriptor", wintypes.LPVOID),
            ("is_inherited", wintypes.BOOL),
        )

    def _load_win32_function(
        library: str, name: str, *, result: type, arguments: list[type]
    ) -> Callable[..., Any]:
        prototype = ctypes.WINFUNCTYPE(result, *arguments, use_last_error=True)
        function: Callable[..., Any] = prototype((name, ctypes.WinDLL(library)))
        return function

    _HANDLE = wintypes.HANDLE
    _DWORD = wintypes.DWORD
    _BOOL = wintypes.BOOL
    _LPCWSTR = wintypes.LPCWSTR
    _POINTER = wintypes.LPVOID
    # `_winapi.CreateFile` garbles non-ASCII names in older versions of Python.
    _create_file: Final = _load_win32_function(
        "kernel32",
        "CreateFileW",
        result=_HANDLE,
        arguments=[_LPCWSTR, _DWORD, _DWORD, _POINTER, _DWORD, _DWORD, _HANDLE],
    )
    _reopen: Final = _load_win32_function(
        "kernel32", "ReOpenFile", result=_HANDLE, arguments=[_HANDLE, _DWORD, _DWORD, _DWORD]
    )
    _close_handle: Final = _load_win32_function(
        "kernel32", "CloseHandle", result=_BOOL, arguments=[_HANDLE]
    )
    _flush: Final = _load_win32_function(
        "kernel32", "FlushFileBuffers", result=_BOOL, arguments=[_HANDLE]
    )
    _lock_file: Final = _load_win32_function(
        "kernel32", "LockFile", result=_BOOL, arguments=[_HANDLE, _DWORD, _DWORD, _DWORD, _DWORD]
    )
    _unlock_file: Final = _load_win32_function(
        "kernel32", "UnlockFile", result=_BOOL, arguments=[_HANDLE, _DWORD, _DWORD, _DWORD, _DWORD]
    )
    _set_file_information: Final = _load_win32_function(
        "kernel32",
        "SetFileInformationByHandle",
        result=_BOOL,
        arguments=[_HANDLE, _DWORD, _POINTER, _DWORD],
    )
    _sddl_to_security_descriptor: Final = _load_win32_function(
        "advapi32",
        "ConvertStringSecurityDescriptorToSecurityDescriptorW",
        result=_BOOL,
        arguments=[_LPCWSTR, _DWORD, _POINTER, _POINTER],
    )
    _get_security: Final = _load_win32_function(
        "advapi32",
        "GetFileSecurityW",
        result=_BOOL,
        arguments=[_LPCWSTR, _DWORD, _POINTER, _DWORD, _POINTER],
    )
    _set_security: Final = _load_win32_function(
        "advapi32", "SetKernelObjectSecurity", result=_BOOL, arguments=[_HANDLE, _DWORD, _POINTER]
    )

    def _last_error() -> OSError:
        return ctypes.WinError(ctypes.get_last_error())

    def _retry_while_busy[T](action: Callable[[], T], path: StrPath, *busy_codes: int) -> T:
        """Call `action`, retrying while the file is in use. Errors get the usual POSIX texts."""
        waited_s = 0.0
        pause_s = 0.001
        while True:
            try:
                return action()
            except OSError as failure:
                code = failure.winerror
                number = failure.errno or errno.EIO
            if code == _ACCESS_DENIED and os.path.isdir(path):
                number = errno.EISDIR
            elif code in busy_codes and waited_s < _BUSY_FILE_TIMEOUT_S:
                time.sleep(pause_s)
                waited_s = waited_s + pause_s
                pause_s = min(2 * pause_s, 0.05)
                continue
            is_in_use = code == _SHARING_VIOLATION
            text = "The file is in use by another program" if is_in_use else os.strerror(number)
            raise OSError(number, text, os.fspath(path))

    @cache
    def _owner_only_security_attributes() -> _SecurityAttributes:
        security = wintypes.LPVOID()
        if not _sddl_to_security_descriptor(_OWNER_ONLY_SDDL, 1, ctypes.byref(security), None):
            raise _last_error()
        return _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), security, is_inherited=False)

    def _open_handle(
        path: StrPath, access: int, disposition: int, attributes: int, security: Any = None
    ) -> int:
        name = os.fspath(path)
        if "\0" in name:
            raise ValueError("embedded null byte")
        handle: int = _create_file(
            name, access, _FILE_SHARE_ALL, security, disposition, attributes, None
        )
        if handle == _INVALID_HANDLE:
            raise _last_error()
        return handle

    @contextmanager
    def _closing(handle: int) -> Iterator[int]:
        try:
            yield handle
        finally:
            _close_handle(handle)

    def open_descriptor(path: StrPath, flags: int, mode: int = 0o644) -> int:
        if flags & os.O_WRONLY:
            access = _GENERIC_WRITE
        elif flags & os.O_RDWR:
            access = _GENERIC_READ | _GENERIC_WRITE
        else:
            access = _GENERIC_READ
        # fstat needs to read the attributes, which write access doesn't include.
        access |= _READ_ATTRIBUTES
        disposition = (
            _CREATE_NEW
            if flags & os.O_EXCL
            else _CREATION_DISPOSITIONS[flags & (os.O_CREAT | os.O_TRUNC)]
        )
        security = None if mode & 0o077 else ctypes.byref(_owner_only_security_attributes())
        handle = _retry_while_busy(
            lambda: _open_handle(path, access, disposition, _FILE_ATTRIBUTE_NORMAL, security),
            path,
            _SHARING_VIOLATION,
        )
        try:
            return msvcrt.open_osfhandle(handle, flags & os.O_APPEND | os.O_NOINHERIT)
        except OSError:
            _close_handle(handle)
            raise

    @contextmanager
    def _temporarily_seek(descriptor: int, offset: int) -> Iterator[None]:
        with _seek_lock:
            before = os.lseek(descriptor, 0, os.SEEK_CUR)
            os.lseek(descriptor, offset, os.SEEK_SET)
            try:
                yield
            finally:
                os.lseek(descriptor, before, os.SEEK_SET)

    def read_at(descriptor: int, size: int, offset: int, /) -> bytes:
        with _temporarily_seek(descriptor, offset):
            return os.read(descriptor, size)

    def write_at(descriptor: int, data: bytes | memoryview, offset: int, /) -> int:
        with _temporarily_seek(descriptor, offset):
            return os.write(descriptor, data)

    def try_lock(descriptor: int) -> None:
        if not _lock_file(msvcrt.get_osfhandle(descriptor), 0, _LOCK_BYTE_OFFSET_HIGH_DWORD, 1, 0):
            failure = _last_error()
            if failure.winerror == _LOCK_VIOLATION:
                raise BlockingIOError(errno.EAGAIN, "the file is locked")
            raise failure

    def unlock(descriptor: int) -> None:
        if not _unlock_file(
            msvcrt.get_osfhandle(descriptor), 0, _LOCK_BYTE_OFFSET_HIGH_DWORD, 1, 0
        ):
            raise _last_error()

    def sync_directory(path: StrPath) -> None:
        # This works on NTFS in practice, but it isn't documented, so a failure isn't an error.
        with suppress(OSError):
            handle = _open_handle(
                path or ".", _GENERIC_WRITE, _OPEN_EXISTING, _FILE_FLAG_BACKUP_SEMANTICS
            )
            with _closing(handle):
                _flush(handle)

    def _replace_open_file(old: StrPath, new: StrPath) -> bool:
        """Try to rename over an open file, which only NTFS on Windows 10 and later can do."""
        name = os.path.abspath(new).encode("utf-16-le", "surrogatepass")
        request = struct.pack("IPI", _REPLACE_OPEN_FILE_FLAGS, 0, len(name)) + name + bytes(4)
        with _closing(
            _open_handle(old, _DELETE_ACCESS, _OPEN_EXISTING, _FILE_FLAG_BACKUP_SEMANTICS)
        ) as handle:
            return bool(_set_file_information(handle, _FILE_RENAME_INFO_EX, request, len(request)))

    def replace(old: StrPath, new: StrPath, /) -> None:
        def attempt() -> None:
            try:
                os.replace(old, new)
            except PermissionError as failure:
                if failure.winerror != _ACCESS_DENIED or not _replace_open_file(old, new):
                    raise

        _retry_while_busy(attempt, new, _ACCESS_DENIED, _SHARING_VIOLATION)

    def unlink(path: StrPath, /) -> None:
        if os.path.isdir(path) and not os.path.islink(path):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), os.fspath(path))
        # On some file systems, a deleted file keeps its name until it is closed. Free the name
        # first, so that a new file can have it immediately.
        temporary_path = os.path.join(os.path.dirname(path), f"deleted-{os.urandom(6).hex()}")
        _retry_while_busy(lambda: os.rename(path, temporary_path), path, _SHARING_VIOLATION)
        try:
            _retry_while_busy(lambda: os.unlink(temporary_path), path, _SHARING_VIOLATION)
        except OSError:
            os.rename(temporary_path, path)
            raise

    def change_directory(path: StrPath, /) -> None:
        _retry_while_busy(lambda: os.chdir(path), path)

    def copy_permissions(source: StrPath, descriptor: int) -> None:
        # Failures are expected on file systems without ACLs, and leave the permissions unchanged.
        security = ctypes.create_string_buffer(_SECURITY_DESCRIPTOR_BYTES_MAX)
        needed = ctypes.byref(wintypes.DWORD())
        if not _get_security(
            os.fspath(source), _DACL_SECURITY_INFORMATION, security, len(security), needed
        ):
            return
        handle = _reopen(msvcrt.get_osfhandle(descriptor), _WRITE_DAC_ACCESS, _FILE_SHARE_ALL, 0)
        if handle != _INVALID_HANDLE:
            with _closing(handle):
                _set_security(handle, _DACL_SECURITY_INFORMATION, security)
