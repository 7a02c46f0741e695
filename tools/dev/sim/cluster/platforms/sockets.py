"""Simulated TCP sockets and DNS. There are no Unix sockets, IPv6 or blocking sockets."""

import errno
import socket

import trio

from clustrio.node.platforms.sockets import (
    allows_direct_descriptor_io,
    connect,
    is_address_unavailable,
    reset_on_close,
    resolve,
    send_all,
    set_no_delay,
    set_tcp_options,
    use_shared_lookups,
)

from ..system.files import PipeWriter, WakeupPipe
from ..system.tcp import Socket
from ..system.trio_process import getaddrinfo
from ..system.world import calling_process, os_error
from .files import close, read, write

__all__ = [
    "Socket",
    "accept",
    "accept_next",
    # This is always false, so the compiled core never calls the real `recv` or `send`.
    "allows_direct_descriptor_io",
    "close",
    # This function and `resolve` use trio's sockets, which `patch_trio` replaces.
    "connect",
    "host_name",
    "is_ack_overdue",
    "is_address_unavailable",
    "is_attempt_answered",
    "is_unix",
    "listen_tcp",
    "notify_systemd",
    "open_wakeup_channel",
    "raise_descriptor_limit",
    "read",
    "reset_on_close",
    "resolve",
    "send_all",
    "set_no_delay",
    "set_tcp_options",
    "start_attempt",
    "use_shared_lookups",
    "write",
]


def listen_tcp(host: str, port: int, backlog: int) -> Socket:
    if ":" in host:
        raise os_error(errno.EAFNOSUPPORT)
    getaddrinfo(host, port)
    listener = Socket(calling_process())
    try:
        listener.listen(port, backlog)
    except OSError:
        listener.close()
        raise
    return listener


def accept(listener: Socket, family: int) -> tuple[Socket, object]:
    accepted = listener.accept()
    return accepted, accepted.remote_address


async def accept_next(listener: trio.socket.SocketType) -> trio.socket.SocketType:
    accepted, _ = await listener.accept()
    return accepted


def start_attempt(ip: str, port: int, source: str | None) -> Socket:
    attempt = Socket(calling_process())
    attempt.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER)
    attempt.start_connecting((ip, port))
    return attempt


def is_attempt_answered(attempt: Socket) -> bool:
    return attempt.is_established or attempt.error_number != 0


def is_ack_overdue(connection: Socket, seconds: float) -> bool:
    simulated: Socket = calling_process().file_for_descriptor(connection.fileno())
    return simulated.is_ack_overdue(seconds)


def is_unix(connection: Socket) -> bool:
    return False


def open_wakeup_channel() -> tuple[int, int]:
    pipe = WakeupPipe(calling_process())
    return pipe.descriptor, PipeWriter(pipe).descriptor


def raise_descriptor_limit(wanted: int) -> int:
    return wanted


def host_name() -> str:
    return calling_process().host.name


def notify_systemd(state: str) -> None:
    pass
