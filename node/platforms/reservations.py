"""Reserve ports and directories against other processes.

A reservation ends with its context manager, or when its process exits for any reason.
"""

import contextlib
import errno
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

from . import USES_LINUX_FEATURES

if sys.platform == "win32":
    import hashlib

    from . import _windows_objects

    @contextlib.contextmanager
    def _hold_system_wide_name(name: str) -> Iterator[None]:
        try:
            event, is_new = _windows_objects.create_event(f"Global\\clustrio-{name}")
        except PermissionError:
            raise BlockingIOError(errno.EAGAIN, "reserved by another user") from None
        try:
            if not is_new:
                raise BlockingIOError(errno.EAGAIN, "already reserved")
            yield
        finally:
            _windows_objects.close(event)

    def locked_directory(path: Path) -> contextlib.AbstractContextManager[None]:
        """Lock a directory. Entering raises BlockingIOError if it is already locked."""
        name = os.fsencode(os.path.normcase(os.path.realpath(path)))
        return _hold_system_wide_name(hashlib.sha256(name).hexdigest())

    def _bind(holder: socket.socket, address: tuple[str, int]) -> None:
        try:
            holder.bind(address)
        except PermissionError:
            # Another socket has SO_EXCLUSIVEADDRUSE, or Hyper-V has reserved a range of ports.
            raise OSError(errno.EADDRINUSE, "Address already in use") from None

else:
    from . import files

    @contextlib.contextmanager
    def _hold_system_wide_name(name: str) -> Iterator[None]:
        if USES_LINUX_FEATURES:
            # Abstract socket names, like ports, are shared by all users of a network namespace.
            with socket.socket(socket.AF_UNIX) as holder:
                try:
                    holder.bind(f"\0clustrio-{name}")
                except OSError:
                    raise BlockingIOError(errno.EAGAIN, "already reserved") from None
                yield
            return
        import tempfile

        directory = Path(tempfile.gettempdir()) / f"clustrio-locks{files.per_user_temp_suffix()}"
        directory.mkdir(mode=0o700, exist_ok=True)
        with _lock_path(directory / name, os.O_CREAT | os.O_NOFOLLOW):
            yield

    @contextlib.contextmanager
    def _lock_path(path: Path, flags: int) -> Iterator[None]:
        descriptor = os.open(path, os.O_RDONLY | flags, 0o600)
        owner = os.getpid()
        try:
            files.try_lock(descriptor)
            yield
        finally:
            if os.getpid() == owner:
                # Closing doesn't release the lock if a forked child has the descriptor.
                files.unlock(descriptor)
            os.close(descriptor)

    def locked_directory(path: Path) -> contextlib.AbstractContextManager[None]:
        """Lock a directory. Entering raises BlockingIOError if it is already locked."""
        return _lock_path(path, 0)

    def _bind(holder: socket.socket, address: tuple[str, int]) -> None:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(address)


@contextlib.contextmanager
def reserved_port(host: str, port: int) -> Iterator[None]:
    """Reserve a TCP port against other Clustrio processes, and on Linux against all programs.

    Raises BlockingIOError if the port is already reserved, and otherwise the OSError of `bind`.
    """
    with contextlib.ExitStack() as stack:
        if USES_LINUX_FEATURES:
            # A socket that never listens doesn't block a server that also sets SO_REUSEADDR.
            _bind(stack.enter_context(socket.socket()), (host, port))
            stack.enter_context(_hold_system_wide_name(f"port-{port}"))
        else:
            # Lock first, because the probes would disturb the port's owner. Other systems let a
            # socket bind `host` while another program listens on all addresses, so probe both.
            stack.enter_context(_hold_system_wide_name(f"port-{port}"))
            for address in (host, ""):
                with socket.socket() as probe:
                    _bind(probe, (address, port))
        yield
