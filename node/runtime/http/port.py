"""The HTTP port: accepts connections, which the data plane then serves."""

from functools import partial
from typing import Final

import trio

from ...dispatch.session import Session
from ...http.responses import http_error_from_reply
from ...memory.pending_logins import PendingLogins
from ...platforms import sockets
from ...platforms.polling import READABLE
from ..clients.containment import ClientTasks
from ..clients.dataplane import DataPlane
from ..clients.listeners import HTTP_CONNECTIONS_MAX, AdmissionCheck, Peer, open_tcp_listeners
from ..clients.tls_listener import TlsServer
from ..system.log import RedisLog
from ..system.tls import TlsSocket
from .connection import HttpConnection

_TIMEOUT_CHECK_INTERVAL_MS: Final = 1000
#: For this long, a new connection that is still waiting for its first response isn't closed to make
#: room. Otherwise, attackers that keep reconnecting would displace every health check.
_NEW_CONNECTION_GRACE_MS: Final = 500
_ACCEPT_BATCH_SIZE: Final = 16
_HANDSHAKES_MAX: Final = 2 * HTTP_CONNECTIONS_MAX


def _admit_all(client: sockets.Socket, peer: Peer) -> None:
    """Accept every connection, so that rejected clients get an HTTP error response."""


class HttpPort:
    """Serves HTTP clients of one node."""

    def __init__(
        self,
        plane: DataPlane,
        log: RedisLog,
        admit: AdmissionCheck,
        tls: TlsServer,
    ) -> None:
        self._plane = plane
        self._log = log
        self._admission_check = admit
        self._tls = tls
        self._tls_handshake_queue = tls.add_handshake_queue(
            "http_tls_handshakes", lambda: _HANDSHAKES_MAX
        )
        self._listeners: list[sockets.Socket] = []
        self._connections: dict[Session, HttpConnection] = {}
        self._tasks = ClientTasks(plane.flush_woken_clients)
        self._ticker = plane.machine.timers.add_ticker(
            "http",
            self._enforce_timeouts,
            self._connections.__len__,
            interval_ms=_TIMEOUT_CHECK_INTERVAL_MS,
            is_essential=True,
        )

    def open(self) -> None:
        """Bind the port; raises CannotListenError."""
        config = self._plane.machine.config
        self._listeners = open_tcp_listeners(config, config.http_port, self._log)

    async def run(self) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._tasks.run)
            for listener in self._listeners:
                self._plane.listen(listener, _admit_all, self._accept, self._accept_capacity)
            self._log.notice("Ready to accept connections http")
            try:
                await trio.sleep_forever()
            finally:
                for listener in self._listeners:
                    self._plane.stop_listening(listener)
                    listener.close()

    def _enforce_timeouts(self) -> None:
        for session, connection in list(self._connections.items()):
            connection.enforce_timeouts(session)

    def _accept(self, client: sockets.Socket, peer: Peer) -> None:
        if self._plane.machine.config.tls_http:
            on_done = partial(self._add_connection, peer=peer)
            self._tls.start_handshake(self._tls_handshake_queue, client, on_done)
        else:
            self._add_connection(client, peer)

    def _connections_past_grace(self) -> list[tuple[Session, HttpConnection]]:
        """Return all connections except new ones that haven't had time to authenticate."""
        recent_ms = self._plane.machine.clock.monotonic_ms - _NEW_CONNECTION_GRACE_MS
        return [
            (session, connection)
            for session, connection in self._connections.items()
            if session.sent_bytes
            or not session.awaits_login
            or connection.request_or_idle_start_ms < recent_ms
        ]

    def _accept_capacity(self) -> int:
        """Return how many connections to accept now."""
        new_count = len(self._connections) - len(self._connections_past_grace())
        return min(_ACCEPT_BATCH_SIZE, HTTP_CONNECTIONS_MAX - new_count)

    def _close_idlest_if_full(self) -> bool:
        """Close the longest-idle connections if there are too many.

        Return False if the maximum number of connections are waiting for the node. In that case,
        the same number again may stay connected in order to receive an error response.
        """
        established = self._connections_past_grace()
        idle = [each for each in established if not each[1].is_waiting_for_node]
        is_full = len(established) - len(idle) >= HTTP_CONNECTIONS_MAX
        limit = 2 * HTTP_CONNECTIONS_MAX if is_full else HTTP_CONNECTIONS_MAX
        excess = len(established) + 1 - limit
        if excess > 0:
            # Close unauthenticated clients first.
            idle.sort(key=lambda each: (each[0].authenticated, each[1].request_or_idle_start_ms))
            for session, _ in idle[:excess]:
                self._plane.close_connection(session.transport)
        return not is_full

    def _add_connection(self, client: sockets.Socket, peer: Peer) -> None:
        plane = self._plane
        text = self._admission_check(client, peer)
        if not self._close_idlest_if_full():
            text = "BUSY there are too many HTTP requests"
        refusal = None if text is None else http_error_from_reply(text.strip().removeprefix("-"))
        connection = HttpConnection(
            plane.machine,
            refusal,
            start_task=self._tasks.start,
            maybe_contexts=self._tls.maybe_bus_contexts,
            on_disconnect=self._connections.pop,
        )
        session = plane.add_client(client, peer, connection)
        self._connections[session] = connection
        self._ticker.update()
        if isinstance(client, TlsSocket):
            plane.machine.parts[PendingLogins].http_port_logins.add_tls_client(session)
            if client.has_data_after_handshake:
                # The kernel's buffer is already empty, so the poller would not report this input.
                plane.run_one_pass([(session.descriptor, READABLE)])
