"""The connections over which one client's requests are forwarded, and their state."""

from typing import NamedTuple

import hiredis
from attrs import define, field

from ....slots.address import Address
from ...cluster_client.channel import Command
from ...dispatch.acl.accounts import Credentials
from ...dispatch.checks import SCRIPT_ERROR_MARK_HELLO_FIELD
from ...dispatch.session import FORWARDER_CLIENT_NAME, ClientFeature, Session
from ..clients.in_process_link import InProcessLink
from ..clients.link import Link


class LoginRejectedError(Exception):
    """A node rejected the client's login."""

    def __init__(self, reply: hiredis.ReplyError) -> None:
        super().__init__(str(reply))
        self.reply = reply


class ConnectionState(NamedTuple):
    """The state of a client's connection that its links must have too."""

    credentials: Credentials | None
    protocol: int
    database: int


def connection_state_of(session: Session) -> ConnectionState:
    """Return the current state of a client's connection."""
    credentials = session.feature_state(Credentials)
    return ConnectionState(credentials, session.encoder.protocol, session.db.index)


@define(eq=False)
class ForwardingLinks(ClientFeature):
    """The connections of one client to nodes."""

    #: The state of the client when it last used the connections.
    session_state: ConnectionState | None = None
    link_by_address: dict[Address, Link | InProcessLink] = field(factory=dict)
    #: The state of each connection to another process. Only one with watched keys can be outdated.
    state_by_address: dict[Address, ConnectionState] = field(factory=dict)
    #: The connections on which the client is watching keys. If one is closed, EXEC is aborted.
    links_with_watched_keys: dict[Address, Link | InProcessLink] = field(factory=dict)
    #: The nodes that don't mark the errors of scripts; see `script_errors.py`.
    nodes_not_marking_script_errors: set[Address] = field(factory=set)

    def on_stop(self, session: Session) -> None:
        """Close the connections when the client disconnects or is reset."""
        self.close()

    async def set_up(
        self,
        session: Session,
        address: Address,
        link: Link,
        *,
        login: Command,
        current_database: int,
    ) -> None:
        """Send HELLO and SELECT. On an error reply, close the link and raise LoginRejectedError."""
        state = connection_state_of(session)
        commands: list[Command] = [
            ["HELLO", state.protocol, *login, "SETNAME", FORWARDER_CLIENT_NAME]
        ]
        if state.database != current_database:
            commands.append(["SELECT", state.database])
        try:
            replies = await link.call(commands)
            for reply in replies:
                if isinstance(reply, hiredis.ReplyError):
                    raise LoginRejectedError(reply)
        except BaseException:
            link.close()
            raise
        self.state_by_address[address] = state
        hello_reply = replies[0]
        assert isinstance(hello_reply, bytes)
        if SCRIPT_ERROR_MARK_HELLO_FIELD.encode() in hello_reply:
            self.nodes_not_marking_script_errors.discard(address)
        else:
            self.nodes_not_marking_script_errors.add(address)

    async def match_client_state(
        self, session: Session, address: Address, link: Link | InProcessLink
    ) -> None:
        """Switch an open link to the client's protocol and database, keeping its watched keys."""
        if isinstance(link, InProcessLink):
            link.impersonate(session)
        elif (state := self.state_by_address[address]) != connection_state_of(session):
            await self.set_up(session, address, link, login=(), current_database=state.database)

    def close_outdated_links(self, session: Session) -> None:
        """Close the connections if the client's state has changed, unless that loses a WATCH.

        A connection can't switch to another user, so it is always closed after a new login.
        """
        old_state = self.session_state
        self.session_state = connection_state_of(session)
        if old_state is None or old_state.credentials != self.session_state.credentials:
            self.close()
        elif old_state != self.session_state:
            for address in list(self.link_by_address):
                if address not in self.links_with_watched_keys:
                    self.close_link(address)

    def unwatch_keys(self) -> None:
        """Close the connections that are watching keys."""
        while self.links_with_watched_keys:
            address, _ = self.links_with_watched_keys.popitem()
            self.close_link(address)

    def close_link(self, address: Address) -> None:
        """Close one connection."""
        link = self.link_by_address.pop(address, None)
        if link is not None:
            link.close()

    def close(self) -> None:
        """Close all connections."""
        while self.link_by_address:
            self.link_by_address.popitem()[1].close()
