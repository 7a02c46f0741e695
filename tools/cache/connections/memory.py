"""`Cache("memory:")`: an in-process node, for unit tests and programs without a server.

It runs the same code as a Clustrio server, so it behaves the same way. Its data is discarded when
the cache is closed. Each thread's event loop calls the node directly, under a lock.
"""

import logging
import threading
from typing import Final

import anyio

from ....node.config import Config
from ....node.dispatch.session import Session
from ....node.machine import Machine
from ....node.platforms import entropy, forking, hosting
from ....node.platforms.clocks import monotonic_ns
from ....node.runtime.system.clock import EmbeddedClock, update_clock
from .event_loops import call_soon_threadsafe, current_loop

_LOG: Final = logging.getLogger("clustrio.cache.memory")
_TICK_INTERVAL_S: Final = 0.1
_SERVER_ACCESS_LOCK: Final = threading.RLock()
# A child process must not inherit a node that is in the middle of a command.
forking.register_at_fork(
    before=_SERVER_ACCESS_LOCK.acquire,
    after_in_parent=_SERVER_ACCESS_LOCK.release,
    after_in_child=_SERVER_ACCESS_LOCK.release,
)


class _NodeLog:
    """Forwards the node's log messages to the `logging` module."""

    def __init__(self) -> None:
        self.debug = _LOG.debug
        self.verbose = _LOG.debug
        self.notice = _LOG.debug
        self.warning = _LOG.warning
        self.recurring_warning = _LOG.warning

    def exception(self, text: str, failure: BaseException) -> None:
        _LOG.error(text, exc_info=failure)


class MemoryServer:
    """An in-process node and its connections."""

    def __init__(self) -> None:
        config = Config()
        config.load('save ""\n')
        clock = EmbeddedClock()
        self._machine = Machine(config, _NodeLog(), entropy.new_secure_rng(), monotonic_ns, clock)
        self._transports: dict[Session, MemoryTransport] = {}

    def connect(self) -> MemoryTransport:
        """Open a connection."""
        with _SERVER_ACCESS_LOCK:
            session = self._machine.connect_client("memory:0", "memory:0")
            wire = MemoryTransport(self, session)
            self._transports[session] = wire
        return wire

    async def run(self) -> None:
        """Run the node's periodic tasks, such as key expiration, until cancelled."""
        while True:
            await anyio.sleep(_TICK_INTERVAL_S)
            with _SERVER_ACCESS_LOCK, hosting.standard_locale():
                update_clock(self._machine.clock)
                self._machine.update_expiry_timers()
                self._machine.timers.run_due()
                self._machine.chores.run_until(lambda: False)
                self._deliver_push_messages()

    def handle_client_data(self, session: Session, data: bytes) -> None:
        """Serve a request."""
        with _SERVER_ACCESS_LOCK, hosting.standard_locale():
            update_clock(self._machine.clock)
            self._transports[session].queue_incoming(self._machine.process_input(session, data))
            self._deliver_push_messages()

    def _deliver_push_messages(self) -> None:
        """Deliver push messages: invalidations of tracked keys and Pub/Sub messages."""
        clients = self._machine.clients
        while clients.sessions_to_process:
            for session in clients.pop_sessions_to_process():
                if session in self._transports:
                    self._transports[session].queue_incoming(self._machine.run_backlog(session))

    def disconnect(self, session: Session) -> None:
        """Close a connection."""
        with _SERVER_ACCESS_LOCK:
            if self._transports.pop(session, None) is not None:
                self._machine.disconnect_client(session)
                self._deliver_push_messages()


class MemoryTransport:
    """A connection to an in-process node."""

    peer = None

    def __init__(self, server: MemoryServer, session: Session) -> None:
        self._server = server
        self._session = session
        self._incoming = b""
        self._has_incoming = anyio.Event()
        self._is_open = True
        self._loop = current_loop()

    def queue_incoming(self, data: bytes) -> None:
        """Queue data that the node has sent to the client."""
        if data:
            self._incoming += data
            if current_loop() is self._loop:
                self._wake()
            else:
                call_soon_threadsafe(self._loop, self._wake)

    def _wake(self) -> None:
        if self._incoming:
            self._has_incoming.set()

    def send(self, data: bytes) -> None:
        """Pass data to the node, which processes it immediately."""
        if not self._is_open:
            raise BrokenPipeError
        self._server.handle_client_data(self._session, data)

    async def drain(self) -> None:
        """Sleep forever, since `send` never buffers any data."""
        await anyio.sleep_forever()

    async def receive(self) -> bytes:
        """Wait for data and return it. Return b"" if the connection is closed."""
        await self._has_incoming.wait()
        with _SERVER_ACCESS_LOCK:
            data = self._incoming
            self._incoming = b""
        if self._is_open:
            self._has_incoming = anyio.Event()
        return data

    def close(self) -> None:
        """Close the connection. Pending calls fail with an error."""
        self._is_open = False
        self._has_incoming.set()
        self._server.disconnect(self._session)
