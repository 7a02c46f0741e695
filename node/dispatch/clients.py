"""The clients of a node: connections, timeouts of blocked clients, and pending output."""

from collections.abc import Callable
from heapq import heappop
from typing import Final

from ..core import DEPENDS_ON_ALL_WRITES, ClientsBase
from ..data.timers import NEVER_MS
from ..errors import CommandError
from ..resp.stream import RequestStream
from .acl.users import User
from .context import NodeContext
from .session import ClientFeature, ClientKind, Session

#: The heap of deadlines is rebuilt after at least this many waits.
_WAITS_PER_HEAP_REBUILD_MIN: Final = 1024


class NoReply(ClientFeature):
    """CLIENT REPLY OFF or SKIP: the client gets no replies."""

    __slots__ = ("replies_to_skip",)

    def __init__(self, left: int = 0) -> None:
        #: The number of replies left to suppress, including the current one. 0 means all.
        self.replies_to_skip = left

    def needs_gate(self, session: Session) -> bool:
        """Return True, because the gate discards the replies."""
        return True


def filter_reply(session: Session, reply: bytes) -> bytes:
    """Return a reply, or b"" if the client has turned it off. Call this when a request finishes."""
    no_reply = session.feature_state(NoReply)
    if no_reply is None:
        return reply
    if no_reply.replies_to_skip:
        no_reply.replies_to_skip -= 1
        if not no_reply.replies_to_skip:
            session.stop_feature(NoReply)
    return b""


class Clients(ClientsBase):
    """All sessions, by ID."""

    def __init__(self, context: NodeContext, default_user: User) -> None:
        self._context, self._clock = context, context.clock
        #: The user that new clients start as.
        self.default_user = default_user
        self.sessions: dict[int, Session] = {}
        self.sessions_to_process: list[Session] = []
        #: The memory of the tracking table, which all clients share.
        self.tracking_table_bytes = 0
        self._next_id = 1
        self._wait_deadlines, self._wait_deadline_count_max = [], _WAITS_PER_HEAP_REBUILD_MIN
        self._timeout_timer = context.timers.add(
            "waits", self.expire_waits, self._next_timeout_ms, is_essential=True
        )

    # --- connecting and disconnecting -------------------------------------------------------------

    def new_session(
        self, classify: Callable[[Session], None], user: User, number: int = 0
    ) -> Session:
        """Create a session. A session without an ID is internal and has no client."""
        stream = RequestStream(
            self._context.config.proto_max_bulk_len,
            is_unauthenticated=not user.allows_unauthenticated,
        )
        return Session(self._context, classify, self.sessions_to_process, stream, user, number)

    def connect(
        self, classify: Callable[[Session], None], address: str, local_address: str
    ) -> Session:
        """Register a new client."""
        session = self.new_session(classify, self.default_user, self._next_id)
        self._next_id += 1
        session.address, session.local_address = address, local_address
        self.sessions[session.id] = session
        self._context.request_stats.connections_total += 1
        session.reevaluate_gating()
        return session

    def disconnect(self, session: Session) -> None:
        """Remove a client, and release its wait and its subscriptions."""
        if self.sessions.pop(session.id, None) is None:
            return
        if session.current_wait is not None:
            session.current_wait.on_release()
            session.current_wait = None
        if session.features:
            session.stop_all_features()

    def pop_sessions_to_process(self) -> list[Session]:
        """Return and clear the sessions that the runtime must process, each only once."""
        # On a second visit, a finished client would be closed before its replies have been sent.
        taken = [*dict.fromkeys(self.sessions_to_process)]
        self.sessions_to_process.clear()
        return taken

    # --- waiting -----------------------------------------------------------------------------

    def unpark(
        self, session: Session, reply: bytes | CommandError, ahead: int | None = None
    ) -> None:
        """End the wait, send the reply, and resume with any requests that arrived since.

        An empty reply means that the request hasn't finished, and will run again. `ahead` is the
        number of queued messages to send before the reply. None means all.
        """
        wait, records = session.current_wait, self._context.request_stats
        assert wait is not None
        if isinstance(reply, CommandError):
            records.count_error(reply)
            reply = reply.encoded()
        session.current_wait = None
        wait.on_release()
        if wait.waiting_request is not None:
            # A blocking command is only counted when it completes.
            command, args = wait.waiting_request
            if command.accesses_data:
                session.reply_depends_on_pass = DEPENDS_ON_ALL_WRITES
            command.statistics.failed += reply.startswith(b"-")
            command.statistics.record_calls(wait.command_run_time_ns, 1)
            records.record_if_slow(session, command, args, wait.command_run_time_ns)
        if reply and filter_reply(session, reply):
            session.outbox.insert(len(session.outbox) if ahead is None else ahead, reply)
        session.notify_runtime()

    def _on_wait_deadlines_changed(self) -> None:
        if len(self._wait_deadlines) > self._wait_deadline_count_max:
            self._wait_deadlines = sorted(set(filter(self._is_still_waiting, self._wait_deadlines)))
            self._wait_deadline_count_max = (
                2 * len(self._wait_deadlines) + _WAITS_PER_HEAP_REBUILD_MIN
            )
        self._timeout_timer.update()

    def _is_still_waiting(self, entry: tuple[int, int]) -> bool:
        """Return whether an entry in the heap of deadlines belongs to a current wait."""
        deadline_ms, session_id = entry
        session = self.sessions.get(session_id)
        return (
            session is not None
            and session.current_wait is not None
            and session.wait_deadline_ms == deadline_ms
        )

    def _next_timeout_ms(self) -> int:
        """Return the monotonic time of the next timeout."""
        while self._wait_deadlines:
            if self._is_still_waiting(self._wait_deadlines[0]):
                return self._context.timers.from_unfrozen_ms(self._wait_deadlines[0][0])
            heappop(self._wait_deadlines)
        return NEVER_MS

    def expire_waits(self) -> None:
        """End all waits that have timed out."""
        while self._next_timeout_ms() <= self._context.clock.monotonic_ms:
            session = self.sessions[heappop(self._wait_deadlines)[1]]
            assert session.current_wait is not None
            self.unpark(session, session.current_wait.on_timeout())

    def close_idle(self) -> None:
        """Close clients that exceed the idle `timeout`, except listeners such as subscribers."""
        timeout_s = self._context.config.timeout
        if not timeout_s:
            return
        since_ms = self._context.clock.unfrozen_now_ms - timeout_s * 1000
        for session in list(self.sessions.values()):
            if (
                session.last_request_ms < since_ms
                and session.kind is ClientKind.NORMAL
                and session.current_wait is None
                and not any(each.is_listen_only for each in session.features.values())
            ):
                self._context.log.verbose("Closing idle client")
                session.close(after_reply=False)
