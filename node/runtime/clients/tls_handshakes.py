"""Perform thousands of concurrent TLS handshakes without delaying connected clients.

* Sockets with an unfinished handshake have their own poller. Only a few are processed before
  yielding to clients, no matter how many send data or disconnect simultaneously.
* The cryptography runs in a worker thread, where OpenSSL releases the GIL. Handshakes are processed
  one at a time in order of arrival, but those already in progress have priority.
* OpenSSL allocates up to 200 KB per handshake in progress, even if the peer has merely announced a
  large message. Their number is therefore limited, and the oldest are dropped.
* A peer is disconnected if it hasn't finished after ten seconds, sends too much, or doesn't read.
"""

import contextlib
import ssl
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final

import trio

from ...dispatch.context import Log
from ...features.pending_logins import (
    IDLE_TLS_CONNECTION_BYTES,
    REPLACEABLE_AFTER_MS,
    TLS_HANDSHAKE_BYTES,
)
from ...platforms import clocks, polling, sockets, threads
from ..system.tls import TlsSocket
from .containment import BugContainment

HANDSHAKE_TIMEOUT_S: Final = 10.0
#: The input limit of a handshake; valid messages and certificate chains are shorter.
_HANDSHAKE_INPUT_MAX_BYTES: Final = 128 * 1024
#: The input buffer of a connection never shrinks below this.
_CHUNK_BYTES: Final = 16 * 1024
#: A regular handshake takes at most this many steps. Further ones don't get priority.
_STEPS_WITH_PRIORITY_MAX: Final = 3
#: The number of peers that are processed per turn.
_PEERS_PER_TURN: Final = 16
_TIMEOUT_CHECK_INTERVAL_S: Final = 0.5


class _Handshake:
    """The state of the handshake with one peer."""

    def __init__(
        self, peer: sockets.Socket, context: ssl.SSLContext, on_done: Callable[[TlsSocket], None]
    ) -> None:
        self.peer_socket = peer
        self.on_done = on_done
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.ssl_object = context.wrap_bio(self.incoming, self.outgoing, server_side=True)
        self.received_bytes = 0
        self.step_count = 0
        self.started_s = clocks.monotonic()
        self.deadline_s = self.started_s + HANDSHAKE_TIMEOUT_S
        self.is_over = False
        self.is_polled = True

    def read(self) -> None:
        """Read input from the peer; raises OSError if it is invalid."""
        data = self.peer_socket.recv(_CHUNK_BYTES)
        self.received_bytes += len(data)
        if not data or self.received_bytes > _HANDSHAKE_INPUT_MAX_BYTES:
            raise ConnectionAbortedError("the peer closed the connection or sent too much data")
        self.incoming.write(data)

    def send_output(self) -> None:
        """Send pending handshake output, which is small enough to fit the socket buffer."""
        while data := self.outgoing.read():
            if self.peer_socket.send(data) != len(data):
                raise ConnectionAbortedError("the peer is not reading")


def _try_handshake(tls: ssl.SSLObject) -> ssl.SSLError | None:
    """Continue a handshake. Return None if it is complete, and otherwise the reason why not.

    An exception that leaves a worker thread becomes part of a reference cycle, and its traceback
    would keep OpenSSL's buffers alive.
    """
    try:
        tls.do_handshake()
    except ssl.SSLError as failure:
        return failure.with_traceback(None)
    return None


class TlsHandshakeQueue:
    """The handshakes of the clients of one port."""

    def __init__(
        self, log: Log, on_failure: Callable[[OSError], None], limit: Callable[[], int]
    ) -> None:
        """`limit` returns how many handshakes may be in progress."""
        self._get_concurrency_limit = limit
        #: The handshakes that OpenSSL has started to process, oldest first.
        self._in_progress: dict[_Handshake, None] = {}
        self._log = log
        self._on_failure = on_failure
        self._poller = polling.Poller()
        #: By descriptor. Ordered by start time, and therefore by deadline.
        self._by_descriptor: dict[int, _Handshake] = {}
        #: Handshakes with unprocessed input.
        self._handshakes_with_input: deque[_Handshake] = deque()
        self._ready_event = trio.Event()

    def __len__(self) -> int:
        return len(self._by_descriptor)

    def used_bytes(self) -> int:
        """Return an upper bound on the memory of all handshakes."""
        return (
            len(self._by_descriptor) * IDLE_TLS_CONNECTION_BYTES
            + len(self._in_progress) * TLS_HANDSHAKE_BYTES
        )

    def drop_stalled(self) -> bool:
        """Disconnect the oldest peer if it has had enough time, and return whether it had."""
        oldest = next(iter(self._by_descriptor.values()), None)
        if oldest is None or clocks.monotonic() - oldest.started_s < REPLACEABLE_AFTER_MS / 1000:
            return False
        self._fail(oldest, ConnectionAbortedError("another client needs the connection"))
        return True

    def start_handshake(
        self, peer: sockets.Socket, context: ssl.SSLContext, on_done: Callable[[TlsSocket], None]
    ) -> None:
        """Start a handshake with a new peer, as the server."""
        peer.setblocking(False)
        handshake = _Handshake(peer, context, on_done)
        self._by_descriptor[peer.fileno()] = handshake
        self._poller.watch(peer.fileno(), writable=False)

    async def run(self) -> None:
        """Process handshakes until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._poll_sockets)
            nursery.start_soon(self._process_ready_handshakes)
            nursery.start_soon(self._drop_expired)

    def close(self) -> None:
        """Close all connections when the node stops."""
        for handshake in list(self._by_descriptor.values()):
            self._drop(handshake)
        self._poller.close()

    async def _poll_sockets(self) -> None:
        while True:
            await self._poller.wait()
            events = self._poller.poll(0)
            for start in range(0, len(events), _PEERS_PER_TURN):
                for ready, _ in events[start : start + _PEERS_PER_TURN]:
                    handshake = self._by_descriptor.get(ready)
                    if handshake is not None:
                        with self._drop_on_unexpected_error(handshake):
                            self._receive(handshake)
                await trio.lowlevel.checkpoint()

    def _drop_on_unexpected_error(self, handshake: _Handshake) -> BugContainment:
        return BugContainment(self._log, partial(self._drop, handshake))

    def _receive(self, handshake: _Handshake) -> None:
        try:
            handshake.read()
        except (BlockingIOError, InterruptedError):
            return
        except OSError as failure:
            self._fail(handshake, failure)
            return
        # Ignore all events until the input is processed, even the end of the connection, because
        # the worker thread is using the buffers.
        self._poller.forget(handshake.peer_socket.fileno())
        handshake.is_polled = False
        if 0 < handshake.step_count < _STEPS_WITH_PRIORITY_MAX:
            # Otherwise, a burst of new clients would displace handshakes that are almost done.
            self._handshakes_with_input.appendleft(handshake)
        else:
            self._handshakes_with_input.append(handshake)
        self._ready_event.set()

    async def _process_ready_handshakes(self) -> None:
        while True:
            while not self._handshakes_with_input:
                self._ready_event = trio.Event()
                await self._ready_event.wait()
            handshake = self._handshakes_with_input.popleft()
            if not handshake.is_over:
                with self._drop_on_unexpected_error(handshake):
                    await self._run_handshake_step(handshake)

    async def _run_handshake_step(self, handshake: _Handshake) -> None:
        handshake.step_count += 1
        self._in_progress[handshake] = None
        if len(self._in_progress) > self._get_concurrency_limit():
            oldest = next(each for each in self._in_progress if each is not handshake)
            self._fail(oldest, ConnectionAbortedError("too many handshakes are in progress"))
        failure = await threads.run_in_thread(_try_handshake, handshake.ssl_object)
        if failure is None or isinstance(failure, ssl.SSLWantReadError):
            self._send_output_and_continue(handshake, is_done=failure is None)
            return
        # The remaining output is the alert with the reason.
        with contextlib.suppress(OSError):
            handshake.send_output()
        self._fail(handshake, failure)

    def _send_output_and_continue(self, handshake: _Handshake, is_done: bool) -> None:
        if handshake.is_over:
            return
        try:
            handshake.send_output()
        except OSError as failure:
            self._fail(handshake, failure)
            return
        if not is_done:
            self._poller.watch(handshake.peer_socket.fileno(), writable=False)
            handshake.is_polled = True
            return
        self._unregister(handshake)
        handshake.on_done(
            TlsSocket(
                handshake.peer_socket.detach(),
                handshake.ssl_object,
                handshake.incoming,
                handshake.outgoing,
            )
        )

    async def _drop_expired(self) -> None:
        """Disconnect peers that have timed out, a few at a time."""
        while True:
            await trio.sleep(_TIMEOUT_CHECK_INTERVAL_S)
            now_s = clocks.monotonic()
            while expired := [
                each
                for each in islice(self._by_descriptor.values(), _PEERS_PER_TURN)
                if each.deadline_s <= now_s
            ]:
                for handshake in expired:
                    self._fail(handshake, TimeoutError("the handshake took too long"))
                await trio.lowlevel.checkpoint()

    def _fail(self, handshake: _Handshake, failure: OSError) -> None:
        if not handshake.is_over:
            self._drop(handshake)
            self._on_failure(failure)

    def _drop(self, handshake: _Handshake) -> None:
        if not handshake.is_over:
            self._unregister(handshake)
            # `_handshakes_with_input` may refer to the handshake for a while longer, so free
            # OpenSSL's memory now.
            del handshake.ssl_object, handshake.incoming
        handshake.peer_socket.close()

    def _unregister(self, handshake: _Handshake) -> None:
        descriptor = handshake.peer_socket.fileno()
        handshake.is_over = True
        if handshake.is_polled:
            self._poller.forget(descriptor)
        del self._by_descriptor[descriptor]
        self._in_progress.pop(handshake, None)
