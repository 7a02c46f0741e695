"""An in-process client of the data plane.

The data plane serves it like any other client, but its socket is an in-memory buffer.
"""

from collections.abc import Sequence

import trio

from ...cluster_client.channel import Channel, Command, PipelineReplies, Reply
from ...dispatch.acl.users import User
from ...dispatch.checks import ClusterAwareClient, ScriptErrorMarkingFeature
from ...dispatch.session import FORWARDER_CLIENT_NAME, Session
from ...platforms import sockets
from ...platforms.polling import READABLE
from .dataplane import DataPlane


class _InMemorySocket(sockets.PlaceholderSocket):
    """A fake socket for the data plane. No data passes through its file descriptor."""

    def __init__(self) -> None:
        super().__init__()
        self.pending_request_data = b""
        self.replies: list[bytes] = []
        self.is_closed = False
        self.reply_or_close_event = trio.Event()

    def recv(self, size: int, flags: int = 0) -> bytes:
        """Return pending request data, or raise BlockingIOError if there is none."""
        if not self.pending_request_data:
            raise BlockingIOError
        data = self.pending_request_data[:size]
        self.pending_request_data = self.pending_request_data[size:]
        return data

    def send(self, data: bytes | memoryview, flags: int = 0) -> int:  # type: ignore[override]
        """Store a reply from the data plane and wake the caller."""
        self.replies.append(bytes(data))
        self.reply_or_close_event.set()
        return len(data)

    def close(self) -> None:
        """Mark the link as closed and wake the caller."""
        self.is_closed = True
        self.reply_or_close_event.set()
        super().close()


class InProcessLink:
    """The equivalent of `Link` for the local node."""

    def __init__(
        self, plane: DataPlane, address: str, local_address: str, channel: Channel | None = None
    ) -> None:
        self._plane = plane
        self._resp_channel = channel or Channel()
        self._fake_socket = _InMemorySocket()
        self._session = plane.add_client(self._fake_socket)
        self._session.address = address
        self._session.local_address = local_address

    @property
    def is_open(self) -> bool:
        """Whether the link can still be used."""
        return not self._fake_socket.is_closed

    def impersonate(
        self, client: Session, protocol: int | None = None, account: User | None = None
    ) -> None:
        """Run further commands on behalf of `client`, with its permissions or `account`'s.

        WAIT on this link also waits for the client's earlier writes.
        """
        session = self._session
        session.set_user(account or client.acl_user, is_authenticated=client.authenticated)
        session.name = FORWARDER_CLIENT_NAME
        session.db = client.db
        session.is_local = client.is_local
        session.start_feature(ClusterAwareClient())
        session.uses_tls = session.context.config.tls_cluster
        session.last_write_offset = max(session.last_write_offset, client.last_write_offset)
        session.request_stream.on_authenticated()
        session.use_protocol(protocol or client.encoder.protocol)

    def enable_script_error_marks(self) -> None:
        """Make the node mark the errors of scripts, as it does for other forwarding links."""
        self._session.start_feature(ScriptErrorMarkingFeature())

    async def call(self, commands: Sequence[Command]) -> list[Reply]:
        """Send commands as a pipeline and return their replies, including error replies."""
        buffer = self._fake_socket
        ticket, buffer.pending_request_data = self._resp_channel.encode_pipeline(*commands)
        while buffer.pending_request_data and not buffer.is_closed:
            self._plane.run_one_pass([(self._session.descriptor, READABLE)])
        while True:
            data = b"".join(buffer.replies)
            buffer.replies.clear()
            for event in self._resp_channel.receive(data):
                if isinstance(event, PipelineReplies) and event.pipeline_id == ticket:
                    return event.replies
            if buffer.is_closed:
                raise trio.BrokenResourceError("the node closed the connection")
            # A paused or postponed command is answered later.
            buffer.reply_or_close_event = trio.Event()
            await buffer.reply_or_close_event.wait()

    def close(self) -> None:
        """Disconnect the client."""
        connection = self._session.transport
        if connection is not None:
            self._plane.close_connection(connection)
