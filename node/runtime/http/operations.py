"""Run the commands of an HTTP request as its user, on this node or on the owner of its key.

The commands for this node run in the connection's own session, so they pass the usual checks. An
operation is a generator, because it may have to wait for a paused command or for another node.
"""

from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Final

import hiredis
import trio

from ....slots.address import Address
from ...cluster_client.channel import Command, Reply, encode
from ...cluster_client.node_login import UnknownUserError
from ...dispatch.parts import NodeParts
from ...dispatch.session import Session
from ...errors import NO_AUTH, WRONG_PASSWORD
from ...http import requests
from ...http.conversation import HttpError, Response
from ...http.dispatch import HttpDispatch
from ...http.responses import error_response, http_error_from_reply
from ...machine import Machine
from ..clients.containment import FATAL_ON_ERROR, Task
from ..clients.link import CONNECTION_ERRORS, Link
from ..system.tls import TlsContexts

#: The timeout for producing a response. CLIENT PAUSE, for example, can delay commands.
RESPONSE_TIMEOUT_MS: Final = 10_000

Credentials = tuple[bytes, bytes]
#: Yields while it waits. The caller resumes it with the session's new output, which may be empty.
ResponseGenerator = Generator[None, bytes, Response]


class OperationRunner:
    """Runs the operations of one connection, one at a time, and tracks its user."""

    def __init__(
        self,
        machine: Machine,
        start_task: Callable[[Session, Task], None],
        maybe_contexts: Callable[[], TlsContexts | None],
    ) -> None:
        self._machine = machine
        self._start_task = start_task
        #: Returns the TLS contexts for connections to other nodes.
        self._get_tls_contexts = maybe_contexts
        #: Parses the replies of the local node.
        self._reply_parser = hiredis.Reader(notEnoughData=...)
        #: The user of the session, or None if it hasn't sent AUTH.
        self.credentials: Credentials | None = None
        self.node_links = HttpNodeLinks(machine.parts, maybe_contexts)

    def execute(
        self,
        session: Session,
        operation: requests.CommandBackedOperation,
        credentials: Credentials | None,
        replies: list[Reply] | None,
    ) -> ResponseGenerator:
        """Answer any request. `replies` holds the local replies if the commands already ran."""
        try:
            if not self.is_logged_in_with(credentials):
                yield from self._log_in(session, credentials)
            dispatch = HttpDispatch(operation)
            while (message := dispatch.next_batch()) is not None:
                commands = message.commands
                address = message.target.address
                if address is None:
                    if replies is None:
                        replies = self.run_local_commands(session, commands)
                    while len(replies) < len(commands):
                        replies += self._parse_replies((yield))
                else:
                    replies = yield from self._run_remote_commands(session, address, commands)
                dispatch.on_batch_replies(message, replies)
                replies = None
            return dispatch.response()
        except HttpError as refusal:
            return error_response(refusal)

    def run_local_commands(self, session: Session, commands: Sequence[Command]) -> list[Reply]:
        """Run commands on the local node, and return the replies that are already available."""
        data = encode(*commands)
        with FATAL_ON_ERROR:
            data = self._machine.process_input(session, data)
        return self._parse_replies(data)

    def _parse_replies(self, data: bytes) -> list[Reply]:
        """Return the replies that this output of the session completes."""
        self._reply_parser.feed(data)
        return list(iter(self._reply_parser.gets, ...))

    def is_logged_in_with(self, credentials: Credentials | None) -> bool:
        """Return whether the session logged in with these credentials, and they are still valid.

        A reverse proxy keeps its connections open, so a revoked password would keep working.
        """
        if credentials != self.credentials:
            return False
        accounts = self._machine.accounts
        if credentials is None:
            return accounts.allows_passwordless_login
        return accounts.accepts_credentials(*credentials)

    def _log_in(self, session: Session, credentials: Credentials | None) -> Generator[None, bytes]:
        """Change the user of the session; raises HttpError."""
        if credentials is None and not self._machine.accounts.allows_passwordless_login:
            # Otherwise, a batch would run thousands of commands, only to have each one rejected.
            raise http_error_from_reply(NO_AUTH.text.decode())
        self.node_links.close()
        self.node_links = HttpNodeLinks(self._machine.parts, self._get_tls_contexts)
        self.credentials = None
        for command in [("RESET",), *([("AUTH", *credentials)] if credentials else ())]:
            replies = self.run_local_commands(session, [command])
            while not replies:
                replies = self._parse_replies((yield))
            if isinstance(replies[0], hiredis.ReplyError):
                raise http_error_from_reply(str(replies[0]))
        self.credentials = credentials

    def _run_remote_commands(
        self, session: Session, address: Address, commands: Sequence[Command]
    ) -> Generator[None, bytes, list[Reply]]:
        """Run commands on another node; raises HttpError."""
        outcomes: list[list[Reply] | HttpError] = []
        self._start_task(session, partial(self._query_node, session, address, commands, outcomes))
        while not outcomes:
            yield
        if isinstance(outcomes[0], HttpError):
            raise outcomes[0]
        return outcomes[0]

    async def _query_node(
        self,
        session: Session,
        address: Address,
        commands: Sequence[Command],
        outcomes: list[list[Reply] | HttpError],
    ) -> None:
        """Query another node in a task, and append the replies or the error to `outcomes`."""
        try:
            with trio.fail_after(RESPONSE_TIMEOUT_MS / 1000):
                outcomes.append(await self.node_links.call(address, self.credentials, commands))
        except HttpError as refusal:
            outcomes.append(refusal)
        except CONNECTION_ERRORS:
            text = "TRYAGAIN the node that owns the key is not responding"
            outcomes.append(http_error_from_reply(text))
        session.notify_runtime()


class HttpNodeLinks:
    """The connections to other nodes for one HTTP client, logged in as the same user."""

    def __init__(self, parts: NodeParts, maybe_contexts: Callable[[], TlsContexts | None]) -> None:
        self._machine_parts = parts
        self._get_tls_contexts = maybe_contexts
        self._links: dict[Address, Link] = {}
        self._is_closed = False

    async def call(
        self, address: Address, credentials: Credentials | None, commands: Sequence[Command]
    ) -> list[Reply]:
        """Send commands to a node. Raise HttpError if authentication fails."""
        link = self._links.pop(address, None)
        if link is not None and not link.is_open:
            link.close()
            link = None
        login: Command = ()
        if link is None:
            contexts = self._get_tls_contexts()
            try:
                link, login = await Link.connect_for_client(
                    self._machine_parts, address, credentials, contexts
                )
            except UnknownUserError:
                raise http_error_from_reply(WRONG_PASSWORD.text.decode()) from None
        try:
            if login:
                (reply,) = await link.call([login])
                if isinstance(reply, hiredis.ReplyError):
                    raise http_error_from_reply(str(reply))
            replies = await link.call(commands)
        except BaseException:
            # Replies may still be in flight, so the link can't be used again.
            link.close()
            raise
        if self._is_closed:
            link.close()
        else:
            self._links[address] = link
        return replies

    def close(self) -> None:
        """Close all connections."""
        self._is_closed = True
        while self._links:
            self._links.popitem()[1].close()
