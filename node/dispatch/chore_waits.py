"""Let a request wait for a chore while other clients are served.

The client didn't ask to block, so it may disconnect and still expect its writes to run. They do
run, unless the client was so far ahead that the node hadn't read them yet. They wait like
any other requests, so disconnecting isn't a way around the memory limit.
"""

from collections.abc import Callable, Iterator

from ..data.chores import Chores
from ..resp.encoder import NO_REPLY
from .clients import Clients
from .session import ClientKind, Session, Wait


class ChoreWait(Wait):
    """Holds a request at the front of its client's backlog until `resume_client` is called."""

    #: Without a limit, input from a client that keeps sending would pile up and cause evictions.
    buffered_input_max_bytes = 64 * 1024
    survives_disconnect = True

    def __init__(
        self,
        clients: Clients,
        session: Session,
        release: Callable[[ChoreWait], None] = lambda wait: None,
    ) -> None:
        super().__init__(lambda: release(self))
        self._clients = clients
        self.session = session

    @staticmethod
    def can_wait(session: Session) -> bool:
        """Return whether the session can wait for a chore.

        Running scripts and transactions can't wait, and neither can replication links.
        Unauthenticated clients don't wait either, because they only receive NOAUTH.
        """
        return (
            session.may_block
            and session.authenticated
            and session.kind not in (ClientKind.MASTER, ClientKind.REPLICA)
        )

    def park_client(self, args: list[bytes]) -> None:
        """Park the client."""
        self.session.request_backlog.insert(0, args)
        self._clients.park(self.session, self)

    def resume_client(self) -> None:
        """Resume the client and recheck its request, unless the wait has already ended."""
        if self.session.current_wait is self:
            self._clients.unpark(self.session, NO_REPLY)


class SlowReplies:
    """Builds expensive replies in a chore, one after the other, so that only their clients wait."""

    def __init__(self, chores: Chores, clients: Clients) -> None:
        self._chores = chores
        self._clients = clients
        self._pending: dict[ChoreWait, Iterator[bytes]] = {}
        self._chore = chores.add("replies", self._step, self._pending.__len__, high_backlog=2)

    def build(self, session: Session, steps: Iterator[bytes]) -> bytes:
        """Return the reply, or park the client. `steps` yields `b""` until it yields the reply."""
        if not (self._chores.has_scheduler and ChoreWait.can_wait(session)):
            return b"".join(steps)
        if reply := next(steps):
            return reply
        wait = ChoreWait(self._clients, session, self._pending.__delitem__)
        self._pending[wait] = steps
        self._chore.wake()
        return self._clients.park(session, wait)

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        while self._pending:
            wait = next(iter(self._pending))
            if reply := next(self._pending[wait]):
                self._clients.unpark(wait.session, reply)
            if reply or is_time_up():
                break
        return bool(self._pending)
