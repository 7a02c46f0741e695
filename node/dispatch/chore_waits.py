"""Let a request wait for a chore while other clients are served.

The client didn't ask to block, so it may disconnect and still expect its writes to run. They do
run, unless the client was so far ahead that the node hadn't read them yet. They wait like
any other requests, so disconnecting isn't a way around the memory limit.
"""

from collections.abc import Callable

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
        release: Callable[["ChoreWait"], None] = lambda wait: None,
    ) -> None:
        super().__init__(lambda: release(self))
        self._clients, self.session = clients, session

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
