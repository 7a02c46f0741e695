"""An HTTP client for in-memory nodes."""

from clustrio.node.http.conversation import HttpError
from clustrio.node.runtime.http.connection import HttpConnection

from .memory_node import MemoryNode


class FakeHttpClient:
    """An HTTP client of a node in memory."""

    def __init__(self, node: MemoryNode, refusal: HttpError | None = None) -> None:
        self.node = node
        self.session = node.connect().session
        self.has_ended = False
        self.connection = HttpConnection(
            node.machine,
            refusal,
            start_task=self._refuse_tasks,
            on_disconnect=self._on_end,
            maybe_contexts=lambda: None,
        )

    def _refuse_tasks(self, *_: object) -> None:
        raise AssertionError("another node was asked")

    def _on_end(self, _: object) -> None:
        self.has_ended = True

    def send(self, data: bytes) -> bytes:
        return self.connection.process_input(self.session, data)

    def proceed(self) -> bytes:
        return self.connection.run_backlog(self.session)

    def wait(self, milliseconds: int) -> bool:
        """Advance the clock, and return whether the connection is still open."""
        self.node.clock.monotonic_ms += milliseconds
        self.node.advance(milliseconds)
        self.connection.enforce_timeouts(self.session)
        return not self.session.is_closing_now
