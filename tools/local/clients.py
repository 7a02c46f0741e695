"""A minimal trio cluster client for tests. Synchronous and asyncio code uses redis-py.

This module manages the connections, while `node/cluster_client` routes the commands. There is one
connection per node, which carries one pipeline at a time. Failed requests are retried until the
deadline.
"""

from collections.abc import Sequence
from typing import Final

import hiredis
import trio

from ...node.cluster_client.channel import Argument, Command, Reply
from ...node.cluster_client.cluster_request import ClusterRequest, Done, Send
from ...node.cluster_client.topology import Topology
from ...node.runtime.clients.link import Link
from ...slots.hashing import key_slot
from ..common.login import open_link
from ..common.wire import CallError
from .shape import HOST

#: Paused or isolated nodes never reply, so each attempt needs a timeout.
_REPLY_TIMEOUT_S: Final = 2.0
_CONNECTION_ERRORS: Final = (
    OSError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
    trio.TooSlowError,
    hiredis.ProtocolError,
)


class TrioClient:
    """A cluster client for trio. Use `async with`, then `await client.call("GET", "key")`."""

    def __init__(
        self,
        ports: Sequence[int],
        timeout_s: float = 30.0,
        *,
        host: str = HOST,
        password: str | None = None,
    ) -> None:
        self._password = password
        self._host = host
        self._timeout_s = timeout_s
        self._topology = Topology([(host, port) for port in ports])
        self._links: dict[int, Link] = {}

    async def __aenter__(self) -> TrioClient:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close all connections."""
        for link in self._links.values():
            await link.aclose()
        self._links.clear()

    async def get(self, key: Argument) -> Reply:
        """Return the value of a key, or None."""
        return await self.call("GET", key)

    async def set(self, key: Argument, value: Argument) -> Reply:
        """Set the value of a key."""
        return await self.call("SET", key, value)

    async def call(self, *arguments: Argument) -> Reply:
        """Run a command and return its reply. The command's first argument must be its key.

        Raises CallError for an error reply, and trio.TooSlowError if the timeout expires.
        """
        key = arguments[1] if len(arguments) > 1 else ""
        slot = key_slot(key if isinstance(key, bytes) else str(key).encode())
        exchange = ClusterRequest(self._topology, slot, arguments)
        with trio.fail_after(self._timeout_s):
            while isinstance(send := exchange.next_step, Send):
                await trio.sleep(send.delay_ms / 1000)
                # Ignore the host that the nodes announce, which may not be reachable from here.
                port = send.address[1]
                try:
                    with trio.fail_after(_REPLY_TIMEOUT_S):
                        exchange.on_replies(await self._send_commands(port, send.commands))
                except _CONNECTION_ERRORS:
                    await self._close_link(port)
                    exchange.on_connection_failed(was_sent=True)
        if not isinstance(exchange.next_step, Done):
            raise RuntimeError("a retryable request cannot finish without a reply")
        reply = exchange.next_step.replies[0]
        if isinstance(reply, hiredis.ReplyError):
            raise CallError(str(reply))
        return reply

    async def _send_commands(self, port: int, commands: Sequence[Command]) -> list[Reply]:
        if port not in self._links:
            self._links.setdefault(port, await open_link(self._host, port, self._password))
        link = self._links[port]
        async with link.lock:
            return await link.call(commands)

    async def _close_link(self, port: int) -> None:
        link = self._links.pop(port, None)
        if link is not None:
            await link.aclose()
