"""The TLS port: accepts connections, performs the handshake and registers the clients.

Also applies changes to the TLS directives. Handshakes count towards `maxclients`, so they cannot
use up all file descriptors.
"""

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from ...config.syntax import ConfigError
from ...dispatch.request_stats import RequestStats
from ...memory.pending_logins import PendingLogins, pending_tls_limit
from ...platforms import sockets
from ...platforms.polling import READABLE
from ..system.certificates import TlsFiles
from ..system.log import RedisLog
from ..system.reloading import CredentialError, CredentialReloader
from ..system.tls import TlsContexts, TlsSocket
from .dataplane import DataPlane
from .listeners import AdmissionCheck, CannotListenError, Peer, open_tcp_listeners
from .login_queue import drop_stalled_login
from .tls_handshakes import TlsHandshakeQueue

#: The directives whose change requires new SSL contexts.
_TLS_CONTEXT_DIRECTIVES: Final = (
    "tls-cert-file", "tls-key-file", "tls-key-file-pass",
    "tls-client-cert-file", "tls-client-key-file", "tls-client-key-file-pass",
    "tls-dh-params-file", "tls-ca-cert-file", "tls-ca-cert-dir", "tls-auth-clients",
    "tls-replication", "tls-cluster", "tls-http", "tls-protocols", "tls-ciphers",
    "tls-prefer-server-ciphers", "tls-session-caching",
)  # fmt: skip


class TlsServer:
    """The TLS port and the TLS settings of one server."""

    def __init__(self, plane: DataPlane, log: RedisLog, admit: AdmissionCheck) -> None:
        self._plane = plane
        self._machine = plane.machine
        self._log = log
        self._config = self._machine.config
        self._admission_check = admit
        self._files = TlsFiles(self._config, self._machine.parts[RequestStats])
        self._certificate_reloader: CredentialReloader | None = None
        self._listeners: list[sockets.Socket] = []
        self._bound_hosts_and_port: tuple[tuple[str, ...], int] = ((), 0)
        self._nursery: trio.Nursery | None = None
        self._handshake_queues: list[TlsHandshakeQueue] = []
        self.handshake_queue = self.add_handshake_queue(
            "tls_handshakes", partial(pending_tls_limit, self._config)
        )
        for name in _TLS_CONTEXT_DIRECTIVES:
            self._config.on_change(name, self._reload_contexts)
        for name in ("tls-port", "bind"):
            self._config.on_change(name, self._rebind)

    def add_handshake_queue(self, name: str, limit: Callable[[], int]) -> TlsHandshakeQueue:
        """Return a separate queue of handshakes for a port."""
        handshakes = TlsHandshakeQueue(name, self._plane, self._log_handshake_failure, limit)
        self._handshake_queues.append(handshakes)
        self._machine.parts[PendingLogins].memory_usage_callbacks.append(handshakes.used_bytes)
        return handshakes

    # --- settings ----------------------------------------------------------------------------

    def open(self) -> None:
        """Load the certificates and bind the port; raises ConfigError or CannotListenError."""
        if reason := self._missing_port_reason():
            raise ConfigError(reason)
        try:
            self._load_contexts()
        except CredentialError as failure:
            self._log.warning(str(failure))
            raise ConfigError("Failed to configure TLS. Check logs for more info.") from None
        self._bind()

    @property
    def contexts(self) -> TlsContexts | None:
        """The contexts for new handshakes; None if TLS is not used."""
        return self._files.contexts

    @property
    def is_listening(self) -> bool:
        """Whether the TLS port is open."""
        return bool(self._listeners)

    def maybe_bus_contexts(self) -> TlsContexts | None:
        """Return the SSL contexts for the cluster bus, or None if it doesn't use TLS."""
        return self.contexts if self._config.tls_cluster else None

    def maybe_replication_contexts(self) -> TlsContexts | None:
        """Return the SSL contexts for the link to a primary, or None if it doesn't use TLS."""
        return self.contexts if self._config.replicates_over_tls else None

    def _load_contexts(self) -> None:
        """Create the SSL contexts and watch their files; raises CredentialError."""
        self._files.load()
        self._watch_files()

    def _watch_files(self) -> None:
        if (
            self._certificate_reloader is None
            and self._nursery is not None
            and self.contexts is not None
        ):
            self._certificate_reloader = CredentialReloader(
                self._files, self._machine, self._plane.flush_woken_clients
            )
            self._nursery.start_soon(self._certificate_reloader.run)

    def _missing_port_reason(self) -> str | None:
        """Return why the other nodes of a cluster couldn't connect to this one, if they can't."""
        config = self._config
        if not config.cluster_enabled:
            return None
        if config.tls_port or config.cluster_announce_tls_port:
            if not (config.tls_cluster or config.port or config.cluster_announce_port):
                return "In a cluster, port 0 requires tls-cluster yes. Set that, or set a port."
        elif config.tls_cluster or config.tls_replication:
            name = "tls-cluster" if config.tls_cluster else "tls-replication"
            return f"In a cluster, {name} requires tls-port. Set tls-port, or turn {name} off."
        return None

    def _reload_contexts(self) -> str | None:
        if reason := self._missing_port_reason():
            return reason
        try:
            self._load_contexts()
        except CredentialError as failure:
            self._log.warning(str(failure))
            return "Unable to update TLS configuration. Check server logs."
        return None

    def _rebind(self) -> str | None:
        if (self._config.bind, self._config.tls_port) == self._bound_hosts_and_port:
            return None
        reason = self._reload_contexts()
        if reason is not None:
            return reason
        self._close_listeners()
        try:
            self._bind()
        except CannotListenError as failure:
            self._log.warning(str(failure))
            return "Unable to listen on this port. Check server logs."
        return None

    def _bind(self) -> None:
        config = self._config
        if not config.tls_port:
            return
        self._listeners = open_tcp_listeners(config, config.tls_port, self._log)
        self._bound_hosts_and_port = (config.bind, config.tls_port)
        if self._nursery is not None:
            self._start_accepting()

    def _close_listeners(self) -> None:
        for listener in self._listeners:
            self._plane.stop_listening(listener)
            listener.close()
        self._listeners.clear()
        self._bound_hosts_and_port = ((), 0)

    # --- running -----------------------------------------------------------------------------

    async def run(self) -> None:
        """Accept connections until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._start_accepting()
            self._watch_files()
            await trio.sleep_forever()

    def close(self) -> None:
        """Close the port and all handshakes when the node stops."""
        self._close_listeners()
        for handshakes in self._handshake_queues:
            handshakes.close()

    def _start_accepting(self) -> None:
        for listener in self._listeners:
            # A client can only be sent the reason for a rejection after its handshake.
            self._plane.listen(listener, lambda *_: None, self._accept)

    def _accept(self, client: sockets.Socket, peer: Peer) -> None:
        self.start_handshake(
            self.handshake_queue, client, partial(self._register_client, peer=peer)
        )

    def start_handshake(
        self,
        handshakes: TlsHandshakeQueue,
        peer: sockets.Socket,
        on_done: Callable[[TlsSocket], None],
    ) -> None:
        """Start the handshake with a new peer, unless there are too many clients."""
        machine = self._machine
        count = len(machine.clients.sessions) + sum(map(len, self._handshake_queues))
        if self.contexts is None or (
            count >= self._config.maxclients and not self._drop_stalled_peer()
        ):
            machine.parts[RequestStats].connections_rejected += 1
            peer.close()
            return
        handshakes.start_handshake(peer, self.contexts.incoming_clients, on_done)

    def _drop_stalled_peer(self) -> bool:
        """Disconnect a peer that is slow to authenticate, and return whether there was one."""
        if any(handshakes.drop_stalled() for handshakes in self._handshake_queues):
            return True
        return drop_stalled_login(self._machine, self._plane.close_connection)

    def _log_handshake_failure(self, failure: OSError) -> None:
        self._log.verbose(f"Error accepting a client connection: {failure}")

    def _register_client(self, client: TlsSocket, peer: Peer) -> None:
        """Register the peer as a client, or reject it with an error."""
        rejection = self._admission_check(client, peer)
        if rejection is not None:
            self._machine.parts[RequestStats].connections_rejected += 1
            with client, contextlib.suppress(OSError):
                client.send(rejection.encode())
            return
        session = self._plane.add_client(client, peer)
        session.uses_tls = True
        self._machine.parts[PendingLogins].resp_port_logins.add_tls_client(session)
        self._plane.flush_woken_clients()
        if client.has_data_after_handshake:
            # The kernel's buffer is already empty, so the poller would not report this input.
            self._plane.run_one_pass([(session.descriptor, READABLE)])
