"""A client's socket, with its output queue and adaptive read size."""

from collections import deque
from contextlib import suppress
from typing import Final, Protocol

from ...dispatch.session import Session
from ...machine import Machine
from ...platforms import sockets
from .listeners import plain_ip

#: Python allocates objects up to this size from its own pools, and larger ones with malloc.
READ_START_BYTES: Final = 479
_CHUNK_SECOND_BYTES: Final = 16 * 1024
_CHUNK_MAX_BYTES: Final = 256 * 1024
#: Limits `discard_input`, so that a client that never stops sending can still be disconnected.
_DISCARDED_CHUNKS_MAX: Final = 32
#: After this many bytes of replies, a client's further requests wait until the replies are sent.
TURN_BYTES: Final = 1024 * 1024


class Service(Protocol):
    """The protocol handler for a client: the node itself for RESP, or an adapter."""

    def receive(self, session: Session, data: bytes) -> bytes:
        """Process input from the client and return the bytes to send, if any."""

    def resume(self, session: Session, reply: bytes, data: bytes) -> bytes:
        """Process the input left over by the core, and return `reply` plus any new output."""

    def proceed(self, session: Session) -> bytes:
        """Continue after `session.wake()` and return the bytes to send, if any."""

    def disconnect(self, session: Session) -> None:
        """Release all resources of the client."""


class Connection:
    """A non-blocking socket and its session."""

    __slots__ = (
        "chunk_bytes",
        "closed",
        "descriptor",
        "ended",
        "is_broken",
        "is_plain",
        "is_read_paused",
        "receive",
        "rest_bytes",
        "send",
        "service",
        "session",
        "socket",
        "unsent",
    )

    def __init__(
        self, client: sockets.Socket, machine: Machine, service: Service | None = None
    ) -> None:
        self.socket = client
        self.descriptor = client.fileno()
        self.service = service or machine
        #: Whether the core may read and write the descriptor directly. False with TLS, for example.
        self.is_plain = sockets.is_plain(client)
        self.receive = client.recv
        self.send = client.send
        #: Output that the kernel has not accepted yet.
        self.unsent: deque[bytes | memoryview] = deque()
        self.rest_bytes = 0
        self.chunk_bytes = READ_START_BYTES
        self.closed = False
        #: Whether the client has closed its sending side.
        self.ended = False
        #: Whether the socket has failed while requests were waiting for a chore. It is no longer
        #: polled, and the replies to those requests are dropped.
        self.is_broken = False
        #: Whether reading is paused because too many replies or requests are pending.
        self.is_read_paused = False
        self.session = machine.connect(
            address_of(client, remote=True), address_of(client, remote=False)
        )
        self.session.transport = self
        self.session.descriptor = self.descriptor
        self.session.is_direct = self.is_plain
        if service is None:
            self.session.turn_bytes = TURN_BYTES
        else:
            self.session.translate = service.receive

    def divert(self) -> tuple[sockets.Socket, sockets.Socket]:
        """Move to a new local socket. Return the original connection and the new peer."""
        ends = sockets.divert(self.socket)
        self.descriptor = self.session.descriptor = self.socket.fileno()
        return ends

    def receive_more(self, data: bytes) -> bytes:
        """Read more of the available input, and increase the read size.

        The size grows only one step at a time, because other clients are waiting. Larger reads
        split fewer requests, which makes parsing cheaper.
        """
        self.chunk_bytes = max(_CHUNK_SECOND_BYTES, min(self.chunk_bytes * 2, _CHUNK_MAX_BYTES))
        try:
            return data + self.receive(self.chunk_bytes)
        except OSError:
            # Either there is no more data, or the connection broke and the next read will fail.
            return data

    def discard_input(self) -> None:
        """Read and drop pending input before the socket is closed.

        Closing a socket with unread input resets the connection, and the kernel then drops the
        output that it has not delivered yet.
        """
        # This usually ends with BlockingIOError. After any other error, the output is lost anyway.
        with suppress(OSError):
            for _ in range(_DISCARDED_CHUNKS_MAX):
                if not self.receive(_CHUNK_MAX_BYTES):
                    return

    def queue(self, data: bytes | memoryview) -> None:
        self.unsent.append(data)
        self.rest_bytes += len(data)

    def send_unsent(self) -> None:
        """Send all queued output, or raise BlockingIOError when the socket buffer is full."""
        while self.unsent:
            data = self.unsent[0]
            sent = self.send(data)
            self.rest_bytes -= sent
            if sent == len(data):
                self.unsent.popleft()
            else:
                self.unsent[0] = memoryview(data)[sent:]


def address_of(client: sockets.Socket, *, remote: bool) -> str:
    """Return the address as in CLIENT LIST: `ip:port`, `[ip6]:port` or `path:0`."""
    try:
        name = client.getpeername() if remote else client.getsockname()
    except OSError:
        # Already disconnected, which the next read will report.
        return "?:0"
    if type(name) is not tuple:
        return f"{client.getsockname() or ''}:0"
    host = plain_ip(name[0])
    return f"{host}:{name[1]}" if "." in host else f"[{host}]:{name[1]}"
