"""Share a node's time among its clients, however slow their requests are.

A *turn* is a run of one client's requests. If it takes too long, the client joins a queue, and the
rest of its input waits as bytes. The node doesn't read from a queued client.

Each pass first serves the clients with new input, and then the queue. Both parts have the same time
limit. When it is exceeded, the queue waits for the next pass, and the remaining clients with new
input only get a short turn. A client that sends one request at a time therefore never waits for the
queue, and timers and the cluster bus keep running.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Final

from ..callbacks import do_nothing
from ..core import UNLIMITED_NS, Loop
from .clients import Clients
from .context import NodeContext
from .session import ClientKind, Session, TurnWait

#: The time limit of each part of a pass. A primary's lease lasts for 800 ms.
PASS_PART_NS: Final = 50_000_000
#: The length of a turn. Interrupting a client costs a few percent of this.
TURN_NS: Final = 1_000_000
#: The length of a turn in a pass that is late. A pass serves about 1,000 clients at most.
SHORT_TURN_NS: Final = 50_000
#: Unless the pass is late, a turn includes this many requests. A short pipeline thus runs without
#: interruption, as in Redis, even if the operating system preempts the node.
TURN_REQUESTS_MIN: Final = 20


class Turns:
    """Decides when a turn is over, and keeps the queue of clients that wait for the next one."""

    def __init__(self, context: NodeContext, clients: Clients, loop: Loop) -> None:
        self._context = context
        self._clients = clients
        self._loop = loop
        self.queue: dict[Session, None] = {}
        self._on_queued: Callable[[], None] = do_nothing

    def limit_by_time(self, on_queued: Callable[[], None]) -> None:
        """Start to end turns by time. `on_queued` must make sure that the queue is served."""
        self._on_queued = on_queued
        self._loop.short_turn_ns = SHORT_TURN_NS

    def end_if_over(
        self, session: Session, started_ns: int, elapsed_ns: int, request_count: int
    ) -> int:
        """Queue a client if its turn is over. Otherwise, return the length at which to ask again.

        Call this between two requests, once the turn has lasted for `Loop.short_turn_ns`.
        """
        if not _takes_turns(session):
            return UNLIMITED_NS
        is_used_up = elapsed_ns > TURN_NS and request_count >= TURN_REQUESTS_MIN
        if is_used_up or self._is_pass_late(started_ns, started_ns + elapsed_ns):
            self.enqueue(session)
        return TURN_NS

    def end_if_pass_is_late(self, session: Session) -> None:
        """Queue a client if there is no time for a step that can't be interrupted."""
        if self._loop.short_turn_ns != UNLIMITED_NS and _takes_turns(session):
            now_ns = self._context.timer_ns()
            if self._is_pass_late(now_ns, now_ns):
                self.enqueue(session)

    def enqueue(self, session: Session) -> None:
        """Make a client wait for its next turn."""
        self.queue[session] = None
        self._clients.park(session, TurnWait(partial(self.queue.pop, session)))
        self._on_queued()

    def take_queued(self, count_max: int) -> Iterator[Session]:
        """Yield the clients whose turn it is, until the time limit. The caller must resume each."""
        self._loop.pass_deadline_ns = 0
        started_ns = self._context.timer_ns()
        for session in list(islice(self.queue, count_max)):
            if session not in self.queue:
                continue  # It has disconnected, or was served during a long-running command.
            del self.queue[session]
            session.current_wait = None
            session.last_request_ms = self._context.clock.unfrozen_now_ms
            yield session
            if self._is_pass_late(started_ns, self._context.timer_ns()):
                return

    def _is_pass_late(self, started_ns: int, now_ns: int) -> bool:
        """Return whether the time limit is exceeded. It starts with the first turn that asks."""
        loop = self._loop
        if not loop.pass_deadline_ns:
            loop.pass_deadline_ns = started_ns + PASS_PART_NS
        return now_ns > loop.pass_deadline_ns


def _takes_turns(session: Session) -> bool:
    """Return whether time can end a session's turn.

    The acknowledgments of replicas must not wait behind a flood. HTTP clients and those that
    haven't logged in have their own limits, and internal sessions expect their replies immediately.
    """
    return (
        session.transport is not None
        and session.non_resp_handler is None
        and session.kind not in (ClientKind.REPLICA, ClientKind.MASTER)
        and not session.awaits_login
    )
