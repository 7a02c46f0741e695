"""Lets a request wait for a chore, while other clients are served.

The client has not asked to wait, so it may hang up, and still expect its writes to run,
unless it is so far ahead that the rest has not been read.
"""

from collections.abc import Callable

from .clients import Clients
from .session import ClientFeature, ClientKind, Session, Wait


class _HungUp(ClientFeature):
    """All requests of this client run at once, because the first reply may end the connection."""


def note_hangup(session: Session) -> None:
    """The client's input has ended, so none of its requests may wait for a chore."""
    session.start(_HungUp())


class ChoreWait(Wait):
    """A request that is back at the head of its client's backlog, until `end`."""

    #: The input of a client that keeps sending would pile up, and displace the keys.
    input_max_bytes = 64 * 1024

    def __init__(
        self,
        clients: Clients,
        session: Session,
        release: Callable[["ChoreWait"], None] = lambda wait: None,
    ) -> None:
        super().__init__("paused", None, bytes, lambda: release(self))
        self._clients, self.session = clients, session

    @staticmethod
    def is_possible(session: Session) -> bool:
        """False within scripts and transactions, and on the links of replication.

        An unauthenticated client doesn't wait either, because it only gets NOAUTH.
        """
        return (
            session.may_block
            and session.authenticated
            and session.kind not in (ClientKind.MASTER, ClientKind.REPLICA)
            and _HungUp not in session.features
        )

    def begin(self, args: list[bytes]) -> None:
        """Park the client."""
        self.session.backlog.insert(0, args)
        self._clients.park(self.session, self)

    def end(self) -> None:
        """Let the request be checked again, unless something else has ended the wait."""
        if self.session.wait is self:
            self._clients.unpark(self.session, b"")

    def on_hangup(self) -> None:
        note_hangup(self.session)
        self.end()
