"""A client for a data plane that the test runs one pass at a time."""

import socket
from time import monotonic_ns

from clustrio.node.platforms import sockets
from clustrio.node.runtime.clients.dataplane import DataPlane


class SocketPairClient:
    """The client's end of a socket pair that a data plane serves."""

    def __init__(self, plane: DataPlane) -> None:
        ours, self.socket = sockets.open_pair()
        self.session = plane.add_client(ours)
        self.socket.setblocking(False)

    def send(self, data: bytes) -> None:
        self.socket.send(data)

    def shrink_buffers(self) -> None:
        """Limit the replies in transit. A pair of TCP sockets, as on Windows, holds megabytes."""
        self.session.transport.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)

    def read_available(self) -> bytes:
        """Return the bytes that have arrived so far, without blocking."""
        try:
            return self.socket.recv(1 << 20)
        except BlockingIOError:
            return b""


def run_pass(plane: DataPlane) -> None:
    if plane.machine.request_loop.thread_io_counts:
        plane.serve_until(monotonic_ns() + 10**9)
    else:
        plane.run_one_pass(plane.poller.poll(0))
