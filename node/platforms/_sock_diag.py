"""Identifies the OS user at the other end of a local TCP connection, using Linux's sock_diag(7)."""

import socket
import struct
import sys
from typing import Final

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_ALL: Final = 0xFFFF_FFFF
_TCP_LISTEN: Final = 10
#: struct nlmsghdr: length, type, flags, sequence number, port ID.
_HEADER: Final = struct.Struct("=IHHII")
#: struct inet_diag_req_v2: family, protocol, states, endpoints, interface, cookie.
_REQUEST: Final = struct.Struct("=BB2xI36sIII")
_ENDPOINTS: Final = struct.Struct("!HH16s16s")
#: The state, user and inode in struct inet_diag_msg.
_REPLY: Final = struct.Struct("=xB62xII")


def can_identify_peers() -> bool:
    """Return whether this system reports the owners of TCP sockets."""
    try:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            return _look_up(probe.family, probe.getsockname(), ("0.0.0.0", 0)) is not None
    except OSError:
        # Sandboxes may forbid netlink sockets.
        return False


def peer_user_id(connection: socket.socket) -> int | None:
    """Return the user who owns the other end, or None if it is remote or already closed."""
    try:
        found = _look_up(connection.family, connection.getpeername(), connection.getsockname())
    except OSError:
        return None
    if found is None:
        return None
    state, user_id, inode = found
    # A closed socket has no inode and appears to belong to root. If the socket is gone entirely,
    # the kernel reports a listener on the same port instead.
    return user_id if inode and state != _TCP_LISTEN else None


def _look_up(
    family: int, local: tuple[str, int], remote: tuple[str, int]
) -> tuple[int, int, int] | None:
    """Return the state, user and inode of the socket with these endpoints, if there is one."""
    if sys.platform != "linux":
        return None
    addresses = (socket.inet_pton(family, each[0]) for each in (local, remote))
    endpoints = _ENDPOINTS.pack(local[1], remote[1], *addresses)
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, _ALL, endpoints, 0, _ALL, _ALL)
    header = _HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        # The kernel has already queued its reply when send() returns.
        reply = kernel.recv(4096, socket.MSG_DONTWAIT)
    if _HEADER.unpack_from(reply)[1] != _SOCK_DIAG_BY_FAMILY:
        return None
    state, user_id, inode = _REPLY.unpack_from(reply, _HEADER.size)
    return state, user_id, inode
