"""Blocking TCP connections. Unlike `sockets`, this module doesn't import trio, which is slow."""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

if TYPE_CHECKING:
    import trio

#: The real `socket.socket`. A test may replace that name, even before this module is imported.
ORIGINAL_SOCKET_CLASS: Final = cast(
    "type[socket.socket]",
    next(each for each in socket.SocketType.__subclasses__() if each.__module__ == "socket"),
)
_KEEPALIVE_PROBES: Final = 3

if sys.platform == "darwin":
    _TCP_KEEPIDLE_OPTION: Final = socket.TCP_KEEPALIVE
else:
    # OpenBSD and old versions of Windows only have system-wide keepalive settings.
    _TCP_KEEPIDLE_OPTION: Final[int | None] = getattr(socket, "TCP_KEEPIDLE", None)

if sys.platform == "win32":
    import ctypes
    import struct
    from contextlib import ExitStack
    from ipaddress import ip_address

    _winsock: Final = ctypes.WinDLL("ws2_32")
    _SIO_TCP_INITIAL_RTO: Final = 0x98000011
    #: TCP_INITIAL_RTO_PARAMETERS: the default round-trip time, and no SYN retransmissions.
    _NO_SYN_RETRANSMISSIONS: Final = struct.pack("HBx", 0xFFFF, 0xFE)

    def disable_loopback_syn_retries(descriptor: int, address: str) -> None:
        """Prepare a socket so that connecting to a closed port of this machine fails quickly.

        Windows retries a refused connection for two seconds, which delays detecting a crashed node.
        Only loopback can do without these retransmissions.
        """
        if ip_address(address).is_loopback:
            # The result is ignored, because the connection also works without this option.
            _winsock.WSAIoctl(
                ctypes.c_size_t(descriptor),
                ctypes.c_ulong(_SIO_TCP_INITIAL_RTO),
                _NO_SYN_RETRANSMISSIONS,
                len(_NO_SYN_RETRANSMISSIONS),
                None,
                0,
                ctypes.byref(ctypes.c_ulong()),
                None,
                None,
            )

    def connect(host: str, port: int, timeout_s: float) -> socket.socket:
        """Return a connected socket with a timeout, like `socket.create_connection`."""
        failure = OSError(f"{host} has no address")
        for family, kind, _, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
            try:
                with ExitStack() as undo:
                    opened = undo.enter_context(socket.socket(family, kind))
                    opened.settimeout(timeout_s)
                    disable_loopback_syn_retries(opened.fileno(), str(address[0]))
                    opened.connect(address)
                    undo.pop_all()
                return opened
            except ConnectionRefusedError as error:
                # Windows' own message is a long sentence, which doesn't fit into ours.
                failure = ConnectionRefusedError(error.errno, "Connection refused")
            except OSError as other:
                failure = other
        raise failure

else:

    def disable_loopback_syn_retries(descriptor: int, address: str) -> None:
        """Do nothing, because connecting to a closed port already fails immediately."""

    def connect(host: str, port: int, timeout_s: float) -> socket.socket:
        """Return a connected socket with a timeout, like `socket.create_connection`."""
        return socket.create_connection((host, port), timeout_s)


def set_tcp_options(connection: socket.socket | trio.socket.SocketType, keepalive_s: int) -> None:
    """Enable TCP_NODELAY, and detect a dead peer after about twice `keepalive_s` of silence."""
    with suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, keepalive_s > 0)
        if not keepalive_s or _TCP_KEEPIDLE_OPTION is None:
            return
        connection.setsockopt(socket.IPPROTO_TCP, _TCP_KEEPIDLE_OPTION, keepalive_s)
        if hasattr(socket, "TCP_KEEPINTVL"):
            interval_s = max(1, keepalive_s // _KEEPALIVE_PROBES)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_s)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _KEEPALIVE_PROBES)
