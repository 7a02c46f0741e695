"""An in-memory node whose missing keys are loaded by a worker client."""

from collections.abc import Sequence

from ...support.memory_node import (
    CommandArg,
    DecodedReply,
    MemoryClient,
    MemoryNode,
    decode_replies,
)


class ReadThroughNode:
    """A node with clients that may block on missing keys, and a worker that loads those keys."""

    def __init__(
        self, *patterns: str, wait_ms: int = 200, count: int = 1, node: MemoryNode | None = None
    ) -> None:
        self.node = node or MemoryNode()
        # Run without observers, as in an ordinary cache, so that the core handles most requests.
        self.node.set_effect_recording(False)
        #: Reply bytes that the test hasn't read yet, by session ID.
        self._unread_replies: dict[int, bytes] = {}
        #: The worker asks for keys on one connection, and answers on the other one.
        self.worker = self.node.connect()
        self.fill_client = self.node.connect()
        self._serve_command: list[CommandArg] = ["SOURCE", "SERVE", "WAIT", wait_ms, "COUNT", count]
        self._serve_command += patterns or ["user:*"]
        self.pending_loads: list[tuple[bytes, bytes]] = []
        self.request_work()

    def request_work(self) -> None:
        """Send SOURCE SERVE from the worker to request keys to load."""
        self._buffer_replies(
            self.worker.session.id, self.worker.send_undecoded(self._serve_command)
        )

    def connect(self) -> MemoryClient:
        """Connect a new client."""
        return self.node.connect()

    def send(self, client: MemoryClient, *commands: Sequence[CommandArg]) -> list[DecodedReply]:
        """Send pipelined requests, and return the replies that don't have to wait for a load."""
        self._buffer_replies(client.session.id, client.send_undecoded(*commands))
        return self.replies(client)

    def get(self, key: str) -> MemoryClient:
        """Return a new client that is blocked in a GET of `key`."""
        client = self.connect()
        assert self.send(client, ["GET", key]) == []
        return client

    def replies(self, client: MemoryClient) -> list[DecodedReply]:
        """Return the replies that the client has received since the last call."""
        self.resume_clients()
        return decode_replies(self._unread_replies.pop(client.session.id, b""))

    def resume_clients(self) -> None:
        """Resume the clients that are no longer blocked."""
        clients = self.node.machine.clients
        while clients.sessions_to_process:
            for session in clients.pop_sessions_to_process():
                self._buffer_replies(session.id, self.node.machine.run_backlog(session))

    def _buffer_replies(self, session_id: int, data: bytes) -> None:
        self._unread_replies[session_id] = self._unread_replies.get(session_id, b"") + data

    def take_work(self) -> list[bytes]:
        """Return the keys newly assigned to the worker, which requests more once it has answered
        them all.
        """
        found = [tuple(each) for reply in self.replies(self.worker) for each in reply or ()]
        self.pending_loads += found
        return [key for key, _ in found]

    def fill_load(self, value: CommandArg | None, ttl_ms: int = 60_000) -> DecodedReply:
        """Complete the oldest pending load. A value of None means that the row doesn't exist."""
        args: list[CommandArg] = ["SOURCE", "FILL", *self.pending_loads.pop(0), ttl_ms]
        return self._send_load_result(args if value is None else [*args, value])

    def fail(self, reason: str, ttl_ms: int = 1_000) -> DecodedReply:
        """Answer the oldest request with an error."""
        return self._send_load_result(
            ["SOURCE", "FAIL", *self.pending_loads.pop(0), ttl_ms, reason]
        )

    def _send_load_result(self, args: Sequence[CommandArg]) -> DecodedReply:
        (reply,) = self.send(self.fill_client, args)
        if not self.pending_loads:
            self.request_work()
        return reply

    def pass_time(self, milliseconds: int) -> None:
        """Advance the clock, run a tick, and resume unblocked clients."""
        self.node.advance(milliseconds)
        self.node.tick()
        self.resume_clients()
