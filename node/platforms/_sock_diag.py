"""Identifies the OS user at the other end of a local TCP connection, using Linux's sock_diag(7)."""

import socket
import struct
import sys
from typing import Final

from .connecting import ORIGINAL_SOCKET_CLASS

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_UINT32_ALL_ONES: Final = 0xFFFF_FFFF
_TCP_LISTEN: Final = 10
#: struct nlmsghdr: length, type, flags, sequence number, port ID.
_NETLINK_HEADER: Final = struct.Struct("=IHHII")
#: struct inet_diag_req_v2: family, protocol, states, endpoints, interface, cookie.
_DIAG_REQUEST: Final = struct.Struct("=BB2xI36sIII")
_SOCKET_ENDPOINTS_STRUCT: Final = struct.Struct("!HH16s16s")
#: The state, user and inode in struct inet_diag_msg.
_DIAG_REPLY: Final = struct.Struct("=xB62xII")


def can_identify_peers() -> bool:
    """Return whether this system reports the owners of TCP sockets."""
    try:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            return _query_socket(probe.family, probe.getsockname(), ("0.0.0.0", 0)) is not None
    except OSError:
        # Sandboxes may forbid netlink sockets.
        return False


def peer_user_id(connection: socket.socket) -> int | None:
    """Return the user who owns the other end, or None if it is remote or already closed."""
    try:
        found = _query_socket(connection.family, connection.getpeername(), connection.getsockname())
    except OSError:
        return None
    if found is None:
        return None
    state, user_id, inode = found
    # A closed socket has no inode and appears to belong to root. If the socket is gone entirely,
    # the kernel reports a listener on the same port instead.
    return user_id if inode and state != _TCP_LISTEN else None


def _query_socket(
    family: int, local: tuple[str, int], remote: tuple[str, int]
) -> tuple[int, int, int] | None:
    """Return the state, user and inode of the socket with these endpoints, if there is one."""
    if sys.platform != "linux":
        return None
    addresses = (socket.inet_pton(family, each[0]) for each in (local, remote))
    endpoints = _SOCKET_ENDPOINTS_STRUCT.pack(local[1], remote[1], *addresses)
    request = _DIAG_REQUEST.pack(
        family,
        socket.IPPROTO_TCP,
        _UINT32_ALL_ONES,
        endpoints,
        0,
        _UINT32_ALL_ONES,
        _UINT32_ALL_ONES,
    )
    header = _NETLINK_HEADER.pack(
        _NETLINK_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0
    )
    with ORIGINAL_SOCKET_CLASS(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink:
        netlink.send(header + request)
        # The kernel has already queued its reply when send() returns.
        reply = netlink.recv(4096, socket.MSG_DONTWAIT)
    if _NETLINK_HEADER.unpack_from(reply)[1] != _SOCK_DIAG_BY_FAMILY:
        return None
    state, user_id, inode = _DIAG_REPLY.unpack_from(reply, _NETLINK_HEADER.size)
    return state, user_id, inode
