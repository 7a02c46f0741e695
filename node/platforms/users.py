"""The users of this machine: who owns this process, and who owns the other end of a connection."""

import contextlib
import os
import socket
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from . import USES_LINUX_FEATURES, _sock_diag

if TYPE_CHECKING:
    import psutil

#: A user ID, or an account name on Windows.
User = int | str
#: Windows only lists all connections of the machine, which is too slow to do for each client.
_CAN_LIST_CONNECTIONS: Final[bool] = sys.platform != "win32"
#: A listing of connections can miss one while others are being opened and closed.
_CONNECTION_LOOKUP_ATTEMPTS: Final = 2
#: The last other process that was found at the end of a connection. It is likely to connect again.
_last_peer_pid: list[int] = []

if sys.platform == "win32":

    def current_user() -> User:
        """Return a placeholder, because connections aren't checked on Windows."""
        return ""

    def _user_of(process: psutil.Process) -> User:
        return process.username()

else:

    def current_user() -> User:
        """Return the effective user of this process."""
        return os.geteuid()

    def _user_of(process: psutil.Process) -> User:
        return process.uids().effective


def can_identify_peer_users() -> bool:
    """Return whether this system reports the owners of TCP sockets."""
    if USES_LINUX_FEATURES:
        return _sock_diag.can_identify_peers()
    if not _CAN_LIST_CONNECTIONS:
        return False
    with (
        contextlib.suppress(OSError),
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()),
        listener.accept()[0] as accepted,
    ):
        return is_connection_from_user(accepted, current_user())
    return False


def is_connection_from_user(connection: socket.socket, user: User) -> bool:
    """Return whether the other end of a TCP connection is open, local, and belongs to a user.

    Linux records who created each socket. Other systems only reveal the process that has it, and
    this process always counts as `user`.
    """
    if USES_LINUX_FEATURES:
        return _sock_diag.peer_user_id(connection) == user
    import psutil

    try:
        endpoints = connection.getpeername()[:2], connection.getsockname()[:2]
    except OSError:
        return False
    for _ in range(_CONNECTION_LOOKUP_ATTEMPTS):
        for pid in _possible_peer_pids(endpoints):
            with contextlib.suppress(psutil.Error, OSError, RuntimeError):
                process = psutil.Process(pid)
                if any(_has_endpoints(each, endpoints) for each in process.net_connections("tcp")):
                    if pid == os.getpid():
                        return True
                    _last_peer_pid[:] = [pid]
                    return _user_of(process) == user
    return False


def _has_endpoints(found: tuple[object, ...], endpoints: tuple[tuple[str, int], ...]) -> bool:
    """Return whether a connection from psutil has the wanted local and remote addresses."""
    # Java and .NET connect to IPv4 addresses from IPv6 sockets, and macOS omits the `ffff`.
    return all(
        end in ((host, port), (f"::ffff:{host}", port), (f"::{host}", port))
        for end, (host, port) in zip(found[3:5], endpoints, strict=True)
    )


def _possible_peer_pids(endpoints: tuple[tuple[str, int], ...]) -> Iterator[int]:
    """Yield the processes that may own a connection, starting with the most likely ones."""
    import psutil

    yield os.getpid()
    yield from [*_last_peer_pid]
    try:
        yield from [
            each.pid
            for each in psutil.net_connections("tcp")
            if each.pid and _has_endpoints(each, endpoints)
        ]
    except psutil.Error, OSError, RuntimeError:
        # On macOS, only root can list all connections. Others can inspect their own processes.
        yield from reversed(psutil.pids())
