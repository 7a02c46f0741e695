"""Perform thousands of concurrent TLS handshakes without delaying connected clients.

* Handshakes take turns in a chore, in order of arrival, but those already in progress have
  priority. Until its turn, a peer's input stays in the kernel's buffer.
* The cryptography runs in a worker thread, where OpenSSL releases the GIL. With P-384 or 4096-bit
  RSA, a single step would otherwise block all clients for 5 ms or more.
* OpenSSL allocates up to 200 KB per handshake in progress, even if the peer has merely announced a
  large message. Their number is therefore limited. At the limit, a new peer waits until a handshake
  finishes, or until the oldest has had a second and can be dropped. The place of a dropped
  handshake goes to the newest peer, because those before it are probably stalled as well.
* A peer is disconnected if it keeps the node waiting for ten seconds in total, sends too much, or
  doesn't read. Waiting for its turn doesn't count, or a large burst would connect nobody.
"""

import contextlib
import ssl
from collections import OrderedDict
from collections.abc import Callable
from functools import cached_property, partial
from math import inf
from typing import Final

from ...memory.pending_logins import (
    IDLE_TLS_CONNECTION_BYTES,
    REPLACEABLE_AFTER_MS,
    TLS_HANDSHAKE_BYTES,
)
from ...platforms import clocks, sockets
from ..system.threads import WorkerThreadPool
from ..system.tls import TlsSocket, continue_handshake
from .containment import BugContainment
from .dataplane import DataPlane
from .login_queue import CHORE_HIGH_BACKLOG_DISABLED

HANDSHAKE_TIMEOUT_S: Final = 10.0
#: The input limit of a handshake; valid messages and certificate chains are shorter.
_HANDSHAKE_INPUT_MAX_BYTES: Final = 128 * 1024
#: The input buffer of a connection never shrinks below this.
_CHUNK_BYTES: Final = 16 * 1024
#: A regular handshake takes at most this many steps, even if its packets arrive one at a time.
#: Further steps don't get priority, and the wait for them counts toward the timeout.
_REGULAR_STEPS_MAX: Final = 8
#: The share of a busy node's time for the handshakes of one port, apart from the worker thread.
_CPU_SHARE: Final = 0.2
_TIMEOUT_CHECK_INTERVAL_MS: Final = 500


class _Handshake:
    """The state of the handshake with one peer."""

    def __init__(
        self, peer: sockets.Socket, context: ssl.SSLContext, on_done: Callable[[TlsSocket], None]
    ) -> None:
        self.peer_socket = peer
        self.descriptor = peer.fileno()
        self.on_done = on_done
        self._context = context
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._received_bytes = 0
        self.step_count = 0
        self.deadline_s = clocks.monotonic() + HANDSHAKE_TIMEOUT_S
        #: When the timeout was paused because the peer has to wait, or infinity while it runs.
        self.paused_at_s = inf

    def has_timed_out(self, now_s: float) -> bool:
        """Return whether the peer has kept the node waiting for too long."""
        return self.deadline_s <= min(now_s, self.paused_at_s)

    def read_input(self) -> None:
        """Start a step. Raises OSError."""
        if self.has_timed_out(clocks.monotonic()):
            raise TimeoutError("the handshake took too long")
        self._read(_CHUNK_BYTES)
        if not self.step_count:
            # Check for EOF, so that no time is spent on a peer that has given up waiting.
            self._read(1)
        self.step_count += 1

    def process_input(self) -> bool | str:
        """Return whether the handshake is complete, or an error message. This runs in the thread.

        An exception that leaves a worker thread becomes part of a reference cycle, and its
        traceback would keep OpenSSL's buffers alive.
        """
        try:
            return continue_handshake(self._ssl_object)
        except ssl.SSLError as failure:
            return str(failure)

    def finish_step(self, outcome: bool | str) -> TlsSocket | None:
        """Send the output, and return the socket if the handshake is complete. Raises OSError."""
        self.deadline_s += max(0, clocks.monotonic() - self.paused_at_s)
        self.paused_at_s = inf
        if isinstance(outcome, str):
            # The remaining output is the alert with the reason.
            with contextlib.suppress(OSError):
                self._send_output()
            raise ConnectionAbortedError(outcome)
        self._send_output()
        if not outcome:
            return None
        return TlsSocket(
            self.peer_socket.detach(), self._ssl_object, self._incoming, self._outgoing
        )

    @cached_property
    def _ssl_object(self) -> ssl.SSLObject:
        return self._context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def _read(self, size: int) -> None:
        try:
            data = self.peer_socket.recv(size)
        except BlockingIOError, InterruptedError:
            return
        self._received_bytes += len(data)
        if not data or self._received_bytes > _HANDSHAKE_INPUT_MAX_BYTES:
            raise ConnectionAbortedError("the peer closed the connection or sent too much data")
        self._incoming.write(data)

    def _send_output(self) -> None:
        """Send pending handshake output, which is small enough to fit the socket buffer."""
        data = self._outgoing.read()
        if data and self.peer_socket.send(data) != len(data):
            raise ConnectionAbortedError("the peer is not reading")


class TlsHandshakeQueue:
    """The handshakes of the clients of one port."""

    def __init__(
        self,
        name: str,
        plane: DataPlane,
        on_failure: Callable[[OSError], None],
        limit: Callable[[], int],
    ) -> None:
        """`name` is the chore's name. `limit` returns how many handshakes may be in progress."""
        self._plane = plane
        self._on_failure = on_failure
        self._get_concurrency_limit = limit
        #: All handshakes with the time of their connection, oldest first.
        self._handshakes: OrderedDict[_Handshake, float] = OrderedDict()
        #: Those that OpenSSL has started to process, with the time of their first step.
        self._in_progress: OrderedDict[_Handshake, float] = OrderedDict()
        #: Those that are waiting for their turn, next first.
        self._waiting: OrderedDict[_Handshake, None] = OrderedDict()
        self._thread = WorkerThreadPool(plane, name, 1)
        #: The handshake whose turn it is, and the result or exception once the thread is done.
        #: See `_Handshake.process_input` for the results.
        self._current: _Handshake | None = None
        self._outcome: bool | str | BaseException | None = None
        self._chore = plane.machine.chores.add(
            name,
            self._serve_waiting_peers,
            self._waiting.__len__,
            high_backlog=CHORE_HIGH_BACKLOG_DISABLED,
            share=_CPU_SHARE,
        )
        self._ticker = plane.machine.timers.add_ticker(
            name,
            self._enqueue_timed_out,
            self.__len__,
            interval_ms=_TIMEOUT_CHECK_INTERVAL_MS,
            is_essential=True,
        )
        # An operator must be able to connect and kill a busy script.
        plane.long_command_callbacks.append(partial(self._serve_waiting_peers, lambda: True))

    def __len__(self) -> int:
        return len(self._handshakes)

    def used_bytes(self) -> int:
        """Return an upper bound on the memory of all handshakes."""
        return len(self) * IDLE_TLS_CONNECTION_BYTES + len(self._in_progress) * TLS_HANDSHAKE_BYTES

    def drop_stalled(self) -> bool:
        """Disconnect the oldest peer if it has had enough time, and return whether it had."""
        return self._drop_oldest(self._handshakes, "another client needs the connection")

    def start_handshake(
        self, peer: sockets.Socket, context: ssl.SSLContext, on_done: Callable[[TlsSocket], None]
    ) -> None:
        """Start a handshake with a new peer, as the server."""
        peer.settimeout(0)
        handshake = _Handshake(peer, context, on_done)
        self._handshakes[handshake] = clocks.monotonic()
        self._ticker.update()
        self._wait_for_input(handshake)

    def close(self) -> None:
        """Close all connections when the node stops."""
        for handshake in list(self._handshakes):
            self._drop(handshake)
        self._thread.close(wait=True)

    def _enqueue_timed_out(self) -> None:
        now_s = clocks.monotonic()
        for handshake in self._handshakes:
            if handshake.has_timed_out(now_s) and handshake is not self._current:
                self._enqueue(handshake, has_priority=True)
        if self._waiting:
            self._chore.wake()  # The oldest handshake in progress may be replaceable by now.

    def _wait_for_input(self, handshake: _Handshake) -> None:
        self._plane.add_reader(handshake.descriptor, partial(self._on_readable, handshake))

    def _on_readable(self, handshake: _Handshake) -> None:
        is_regular = handshake.step_count < _REGULAR_STEPS_MAX
        if is_regular:
            handshake.paused_at_s = clocks.monotonic()
        # Without priority, a burst of new clients would displace handshakes that are almost done.
        self._enqueue(handshake, has_priority=is_regular and handshake.step_count > 0)

    def _enqueue(self, handshake: _Handshake, *, has_priority: bool) -> None:
        self._plane.remove_reader(handshake.descriptor)
        self._waiting[handshake] = None
        self._waiting.move_to_end(handshake, last=not has_priority)
        self._chore.wake()

    def _serve_waiting_peers(self, is_time_up: Callable[[], bool]) -> bool:
        if self._current is not None and self._outcome is not None:
            handshake = self._current
            outcome = self._outcome
            self._current = None
            self._outcome = None
            if handshake in self._handshakes:
                self._run_step(handshake, partial(self._finish_step, handshake, outcome))
        while self._waiting and self._current is None:
            if (admitted := self._admit_next()) is None:
                return False
            del self._waiting[admitted]
            self._run_step(admitted, partial(self._start_step, admitted))
            if is_time_up():
                break
        return bool(self._waiting) and self._current is None

    def _admit_next(self) -> _Handshake | None:
        """Return the handshake whose turn it is, or None if there is no room for it."""
        handshake = next(iter(self._waiting))
        now_s = clocks.monotonic()
        if handshake in self._in_progress or handshake.has_timed_out(now_s):
            return handshake
        if len(self._in_progress) >= self._get_concurrency_limit():
            if not self._drop_oldest(self._in_progress, "too many handshakes are in progress"):
                return None
            handshake = next(h for h in reversed(self._waiting) if h not in self._in_progress)
        self._in_progress[handshake] = now_s
        return handshake

    def _run_step(self, handshake: _Handshake, step: Callable[[], None]) -> None:
        """Run one half of a step, and drop the handshake if that fails."""
        with BugContainment(self._plane.machine.log, partial(self._drop, handshake)):
            try:
                step()
            except OSError as failure:
                self._drop(handshake)
                self._on_failure(failure)

    def _start_step(self, handshake: _Handshake) -> None:
        handshake.read_input()
        self._thread.submit(handshake.process_input, self._on_processed)
        self._current = handshake

    def _on_processed(self, result: bool | str, failure: BaseException | None) -> None:
        self._outcome = failure or result
        self._chore.wake()

    def _finish_step(self, handshake: _Handshake, outcome: bool | str | BaseException) -> None:
        if isinstance(outcome, BaseException):
            raise outcome
        client = handshake.finish_step(outcome)
        if client is None:
            self._wait_for_input(handshake)
        else:
            self._drop(handshake)
            handshake.on_done(client)

    def _drop_oldest(self, started_s: OrderedDict[_Handshake, float], reason: str) -> bool:
        oldest = next(iter(started_s), None)
        if oldest is None or clocks.monotonic() - started_s[oldest] < REPLACEABLE_AFTER_MS / 1000:
            return False
        self._drop(oldest)
        self._on_failure(ConnectionAbortedError(reason))
        return True

    def _drop(self, handshake: _Handshake) -> None:
        """Remove a handshake, and close its socket unless a `TlsSocket` has taken it over."""
        if self._handshakes.pop(handshake, None) is not None:
            self._plane.remove_reader(handshake.descriptor)
            self._in_progress.pop(handshake, None)
            self._waiting.pop(handshake, None)
            handshake.peer_socket.close()
