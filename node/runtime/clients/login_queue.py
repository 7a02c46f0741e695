"""Limit the CPU time that a port spends on clients that haven't authenticated.

A port serves such clients immediately until they have used up a small allowance, to which requests
that log in successfully don't count. After that, the node stops reading from them, and they take
turns in a chore. They then only get idle time and a small share of a busy node's time, in steps
that are short enough not to delay other clients. This includes the requests that continue after a
wait, such as CLIENT PAUSE.

Nobody is rejected for lack of time, because a client with valid credentials looks like any other
until its request has been read. `memory/pending_logins.py` limits their memory.
"""

import re
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from ...dispatch.session import DRAINING, Session, Wait
from ...machine import Machine
from ...memory.pending_logins import PendingLogins, PortPendingLogins
from ...platforms.polling import READABLE
from ...resp.encoder import NO_REPLY
from .connection import Connection
from .scheduler import Scheduler

#: Clients are served immediately for `_CPU_ALLOWANCE_NS` in each period.
_ALLOWANCE_PERIOD_NS: Final = 100_000_000
_CPU_ALLOWANCE_NS: Final = 5_000_000
#: A step that takes longer uses up the allowance of later periods too, up to this total. The limit
#: exists because the time includes any suspension of the process.
_SPENT_CPU_MAX_NS: Final = 20 * _CPU_ALLOWANCE_NS
#: The share of a busy node's time for clients that wait for their turn.
_WAITING_CLIENTS_CPU_SHARE: Final = 0.1
#: This is far above `maxclients`, because more attackers must not earn a larger share.
CHORE_HIGH_BACKLOG_DISABLED: Final = 1_000_000
_READ_BYTES: Final = 16 * 1024
#: A client counts as new until it has sent this much, because a login may take several round trips.
_NEW_CLIENT_MAX_INPUT_BYTES: Final = 256
#: Matches the input that is processed between two checks of the time. In both RESP and HTTP, the
#: cost grows with the number of lines. A typical login or health check fits into one piece.
_MATCH_NEXT_64_LINES: Final = re.compile(rb"(?:[^\r\n]*+[\r\n]){64}").match


def drop_stalled_login(machine: Machine, close: Callable[[Connection], None]) -> bool:
    """Disconnect a client that is slow to authenticate, and return whether there was one.

    Call this at `maxclients`. Otherwise, idle connections could lock out everyone else.
    """
    logins = machine.parts[PendingLogins]
    session = (
        logins.resp_port_logins.client_to_evict_at_maxclients()
        or logins.http_port_logins.client_to_evict_at_maxclients()
    )
    if session is not None:
        close(session.transport)
    return session is not None


class _QueuedClientWaitState(Wait):
    """The state of a client in the queue. Its input stays in the kernel's buffer."""

    buffered_input_max_bytes = -1


class LoginQueue:
    """The unauthenticated clients of one port that are waiting for CPU time."""

    def __init__(
        self,
        name: str,
        machine: Machine,
        logins: PortPendingLogins,
        scheduler: Scheduler,
        serve: Callable[[list[tuple[int, int]]], None],
        is_busy: Callable[[], bool],
    ) -> None:
        """`name` is the name of the chore, and `serve` runs a pass for some poller events.

        `is_busy` returns whether a long command is running, which prevents chores from running.
        """
        self.pending_logins = logins
        self.timer = machine.timer
        self.serve_poller_events = serve
        self._scheduler = scheduler
        self._is_in_long_command = is_busy
        self._clients = machine.clients
        self._waiting_clients: OrderedDict[Session, _LoginThrottle] = OrderedDict()
        self._chore = machine.chores.add(
            name,
            self._serve_waiting_clients,
            self._waiting_clients.__len__,
            high_backlog=CHORE_HIGH_BACKLOG_DISABLED,
            share=_WAITING_CLIENTS_CPU_SHARE,
        )
        self._allowance_period_ends_ns = 0
        self._spent_cpu_ns = 0

    def throttle_connection(self, connection: Connection) -> None:
        """Apply the limits to a new connection, if it has to authenticate."""
        if connection.session.awaits_login:
            self.pending_logins.add(connection.session)
            throttle = _LoginThrottle(self, connection)
            connection.protocol_handler = throttle
            connection.receive = throttle.read

    def is_allowance_spent(self) -> bool:
        """Return whether clients have to wait for their turn."""
        now_ns = self.timer()
        if now_ns >= self._allowance_period_ends_ns:
            periods = 1 + (now_ns - self._allowance_period_ends_ns) // _ALLOWANCE_PERIOD_NS
            self._allowance_period_ends_ns = now_ns + _ALLOWANCE_PERIOD_NS
            spent_ns = min(self._spent_cpu_ns, _SPENT_CPU_MAX_NS)
            self._spent_cpu_ns = max(0, spent_ns - periods * _CPU_ALLOWANCE_NS)
        # An operator must be able to log in and kill a busy script.
        return self._spent_cpu_ns >= _CPU_ALLOWANCE_NS and not self._is_in_long_command()

    def charge_cpu_time(self, started_ns: int) -> None:
        """Subtract the time since `started_ns` from the allowance."""
        self._spent_cpu_ns += self.timer() - started_ns

    def enqueue(self, session: Session, throttle: _LoginThrottle, *, is_new: bool) -> None:
        """Stop reading from a client until its turn. A new client skips ahead of the others."""
        self._waiting_clients[session] = throttle
        self._waiting_clients.move_to_end(session, last=not is_new)

        def release() -> None:
            del self._waiting_clients[session]

        self._clients.park(session, _QueuedClientWaitState(release))
        session.notify_runtime()
        self._chore.wake()

    def _serve_waiting_clients(self, is_time_up: Callable[[], bool]) -> bool:
        while self._waiting_clients:
            session, throttle = next(iter(self._waiting_clients.items()))
            self._clients.unpark(session, NO_REPLY)
            throttle.take_turn(is_time_up)
            if is_time_up():
                break
        # Yield to trio after each step. Opening a link needs many turns of its scheduler, and
        # would be slow if junk filled a whole time slice between any two.
        self._scheduler.call_soon()
        return bool(self._waiting_clients)


class _LoginThrottle:
    """Stands in for a connection's `protocol_handler` and `receive` until it logs in."""

    def __init__(self, queue: LoginQueue, connection: Connection) -> None:
        self._queue = queue
        self._connection = connection
        self._original_handler = connection.protocol_handler
        self._original_receive = connection.receive
        #: Input that has been read, but not passed to the original handler yet.
        self._pending_input = bytearray()
        self._received_bytes = 0
        #: During this client's turn, returns whether the turn is over. Otherwise None.
        self._is_turn_over: Callable[[], bool] | None = None

    @property
    def _is_new_client(self) -> bool:
        return self._received_bytes < _NEW_CLIENT_MAX_INPUT_BYTES

    def _has_work_left(self, session: Session) -> bool:
        return bool(self._pending_input) or session.has_runnable_requests

    def take_turn(self, is_time_up: Callable[[], bool]) -> None:
        """Process the input that is left over, or else read new input."""
        connection = self._connection
        self._is_turn_over = is_time_up
        try:
            self._queue.serve_poller_events(
                []
                if self._has_work_left(connection.session)
                else [(connection.descriptor, READABLE)]
            )
        finally:
            self._is_turn_over = None

    def read(self, size: int, flags: int = 0, /) -> bytes:
        """Read from the socket, or raise BlockingIOError if the client has to wait.

        Reading is limited too, because decrypting many small TLS records is expensive.
        """
        session = self._connection.session
        queue = self._queue
        if self._is_turn_over is not None or not session.awaits_login:
            return self._original_receive(min(size, _READ_BYTES))
        self._enqueue_if_allowance_is_spent(session)
        if isinstance(session.current_wait, _QueuedClientWaitState):
            raise BlockingIOError
        started_ns = queue.timer()
        try:
            return self._original_receive(min(size, _READ_BYTES))
        finally:
            queue.charge_cpu_time(started_ns)

    def process_input(self, session: Session, data: bytes) -> bytes:
        """Process as much input as the limits allow."""
        self._pending_input += data
        self._received_bytes += len(data)
        return self._process_pending_input(session)

    def process_remaining_input(self, session: Session, reply: bytes, data: bytes) -> bytes:
        """Process the input that the core has left over."""
        return self._original_handler.process_remaining_input(session, reply, data)

    def run_backlog(self, session: Session) -> bytes:
        """Continue after a wait, unless it isn't the client's turn yet."""
        if self._is_turn_over is None and session.awaits_login and self._has_work_left(session):
            self._enqueue_if_allowance_is_spent(session)
        if isinstance(session.current_wait, _QueuedClientWaitState):
            return NO_REPLY
        started_ns = self._queue.timer()
        reply = self._original_handler.run_backlog(session)
        self._charge_step(session, started_ns)
        return reply + self._process_pending_input(session) if self._pending_input else reply

    def disconnect_client(self, session: Session) -> None:
        """Release all resources of the client."""
        self._detach_from_connection()
        self._original_handler.disconnect_client(session)

    def _process_pending_input(self, session: Session) -> bytes:
        queue = self._queue
        replies = list[bytes]()
        while self._pending_input and session.awaits_login and session.current_wait is None:
            if session.connection_state >= DRAINING:
                self._pending_input.clear()
            elif replies and (self._is_turn_over or queue.is_allowance_spent)():
                queue.enqueue(session, self, is_new=self._is_new_client)
            else:
                replies.append(self._process_chunk(session))
        if session.awaits_login:
            queue.pending_logins.enforce_buffer_limits(
                session, len(self._pending_input), sum(map(len, replies))
            )
        else:
            self._detach_from_connection()
            if self._pending_input:
                replies.append(
                    self._original_handler.process_input(
                        session, self._take_pending_input(len(self._pending_input))
                    )
                )
        return b"".join(replies)

    def _process_chunk(self, session: Session) -> bytes:
        started_ns = self._queue.timer()
        found = _MATCH_NEXT_64_LINES(self._pending_input)
        chunk = self._take_pending_input(len(self._pending_input) if found is None else found.end())
        reply = self._original_handler.process_input(session, chunk)
        self._charge_step(session, started_ns)
        return reply

    def _enqueue_if_allowance_is_spent(self, session: Session) -> None:
        if session.current_wait is None and self._queue.is_allowance_spent():
            self._queue.enqueue(session, self, is_new=self._is_new_client)

    def _charge_step(self, session: Session, started_ns: int) -> None:
        """Charge a step, unless it has logged the client in, or the chore has paid for it."""
        if self._is_turn_over is None and session.awaits_login:
            self._queue.charge_cpu_time(started_ns)

    def _take_pending_input(self, size: int) -> bytes:
        data = bytes(self._pending_input[:size])
        del self._pending_input[:size]
        return data

    def _detach_from_connection(self) -> None:
        """Restore the connection, and drop the references that would keep it in memory."""
        self._queue.pending_logins.discard(self._connection.session)
        self._connection.protocol_handler = self._original_handler
        self._connection.receive = self._original_receive
