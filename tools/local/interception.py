"""Intercept the requests and replies of a local node, to apply the rules of `scripted.py`.

The node's methods are only wrapped while there is a rule or an observer. A normal server never
imports this module, and no command or directive leads here.
"""

from collections.abc import Callable
from typing import Final, Protocol

from ...node.dispatch.registry import Command, Flag, Trait
from ...node.dispatch.session import ClientKind, Session
from ...node.dispatch.transaction import effective_requests, handle_rejected_request
from ...node.errors import CommandError
from ...node.machine import Machine
from .scripted import Call, MatchableRequest, RuleSet, ScriptedReply, resolve_command

NULL_REPLIES: Final = (b"_\r\n", b"*-1\r\n", b"$-1\r\n")


class Request(MatchableRequest):
    """A client's request, as it was before it ran."""

    def __init__(self, session: Session, command: Command, args: list[bytes]) -> None:
        calls = [Call.from_request(*each) for each in effective_requests(session, command, args)]
        super().__init__(command.full_name, calls)
        self.session = session
        self.command = command
        self.args = list(args)
        self.is_watched_exec = session.is_watching and Trait.RUNS_TRANSACTION in command.traits


class Observer(Protocol):
    """Follows all requests of a node, in the node's thread."""

    def on_request(self, request: Request) -> None:
        """Record a request that has arrived."""

    def should_lose(self, request: Request, reply: bytes, *, has_written: bool) -> bool:
        """Record a reply, and return whether to disconnect the client instead of sending it."""


class ScriptedReplies:
    """The scripted replies of one node."""

    def __init__(self, machine: Machine, disconnect: Callable[[Session], None]) -> None:
        self._gate = machine.gate
        self._clients = machine.clients
        self._disconnect = disconnect
        self._original_run = self._gate.check_and_run
        self._original_unpark = self._clients.unpark
        self._rules = RuleSet()
        self._observer: Observer | None = None

    def add(self, rule: ScriptedReply) -> None:
        """Add a rule. If several rules match a request, the oldest wins."""
        self._rules.add(rule)
        self._update_wrapping()

    def discard(self, rule: ScriptedReply) -> None:
        """Remove a rule, unless it has already been used up."""
        self._rules.discard(rule)
        self._update_wrapping()

    def clear(self) -> None:
        """Remove all rules."""
        self._rules.clear()
        self._update_wrapping()

    def set_observer(self, observer: Observer) -> None:
        """Pass all further requests and replies to an observer."""
        self._observer = observer
        self._update_wrapping()

    def _update_wrapping(self) -> None:
        is_active = bool(self._rules) or self._observer is not None
        self._gate.check_and_run, self._clients.unpark = (  # type: ignore[method-assign]
            (self._run, self._unpark) if is_active else (self._original_run, self._original_unpark)
        )
        self._gate.require_gate_for_all_clients("script", is_active)

    def _parse(self, session: Session, command: Command, args: list[bytes]) -> Request | None:
        """Return a request, or None if it is malformed or doesn't come from a client."""
        resolved = resolve_command(command, args)
        is_client = session.id and session.kind in (ClientKind.NORMAL, ClientKind.PUBSUB)
        if is_client and resolved is not None:
            return Request(session, resolved, args)
        return None

    def _run(self, session: Session, command: Command, args: list[bytes]) -> bytes:
        request = self._parse(session, command, args)
        if request is None:
            return self._original_run(session, command, args)
        if self._observer is not None:
            self._observer.on_request(request)
        error = self._rules.claim_error(request)
        self._update_wrapping()
        if error is not None:
            request.command.statistics.rejected += 1
            raise handle_rejected_request(session, error, request.command)
        is_queued = (
            session.multi_queue is not None and Trait.NOT_QUEUED_IN_MULTI not in command.traits
        )
        dirty_before = self._gate.effects.dirty
        try:
            reply = self._original_run(session, command, args)
        except CommandError as failure:
            self._filter_reply(request, failure.encoded(), has_written=False)
            raise
        if is_queued or session.current_wait is not None:
            return reply
        has_written = (
            self._gate.effects.dirty != dirty_before and Flag.READONLY not in request.command.flags
        ) or any(call.name in ("publish", "spublish") for call in request.calls)
        return self._filter_reply(request, reply, has_written=has_written)

    def _unpark(
        self, session: Session, reply: bytes | CommandError, ahead: int | None = None
    ) -> None:
        """Intercept the late reply to a blocking command, such as BLPOP."""
        assert session.current_wait is not None
        waiting = session.current_wait.waiting_request
        request = None if waiting is None else self._parse(session, *waiting)
        if request is not None and isinstance(reply, bytes) and reply:
            has_written = request.command.is_write and reply not in NULL_REPLIES
            reply = self._filter_reply(request, reply, has_written=has_written)
        self._original_unpark(session, reply, ahead)

    def _filter_reply(self, request: Request, reply: bytes, *, has_written: bool) -> bytes:
        """Return the reply, or disconnect the client and return nothing."""
        is_lost = self._rules.claim_lost_reply(request, reply)
        self._update_wrapping()
        if not is_lost and self._observer is not None:
            is_lost = self._observer.should_lose(request, reply, has_written=has_written)
        if not is_lost:
            return reply
        self._disconnect(request.session)
        return b""
