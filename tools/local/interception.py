"""Intercept the requests and replies of a local node, to apply the rules of `scripted.py`.

The node's methods are only wrapped while there is a rule or an observer. A normal server never
imports this module, and no command or directive leads here.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from ...node.dispatch.registry import Command, Flag, Trait
from ...node.dispatch.session import ClientKind, Session
from ...node.dispatch.transaction import effective_requests, handle_rejected_request
from ...node.errors import CommandError
from ...node.machine import Machine
from .scripted import ScriptedReply

NULL_REPLIES: Final = (b"_\r\n", b"*-1\r\n", b"$-1\r\n")


class Call(NamedTuple):
    """A command with its arguments."""

    name: str
    args: list[bytes]
    keys: list[bytes]


class Request:
    """A client's request, as it was before it ran."""

    def __init__(self, session: Session, command: Command, args: list[bytes]) -> None:
        self.session = session
        self.command = command
        self.args = list(args)
        self.name = command.full_name
        #: The commands that the request runs: the request itself, or the transaction of an EXEC.
        self.calls = [
            Call(each.full_name, list(own), list(each.key_finder(own)) if each.key_finder else [])
            for each, own in effective_requests(session, command, args)
        ]
        self.keys = [key for call in self.calls for key in call.keys]
        self.is_watched_exec = session.is_watching and Trait.RUNS_TRANSACTION in command.traits

    def matches(self, rule: ScriptedReply) -> bool:
        """Return whether a rule applies to the request, or to a command in its transaction."""
        return rule.matches(self.name, self.keys) or any(
            rule.matches(call.name, call.keys) for call in self.calls
        )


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
        self._rules: list[ScriptedReply] = []
        self._observer: Observer | None = None

    def add(self, rule: ScriptedReply) -> None:
        """Add a rule. If several rules match a request, the oldest wins."""
        self._set_rules([*self._rules, rule])

    def discard(self, rule: ScriptedReply) -> None:
        """Remove a rule, unless it has already been used up."""
        self._set_rules([each for each in self._rules if each.directory != rule.directory])

    def clear(self) -> None:
        """Remove all rules."""
        self._set_rules([])

    def set_observer(self, observer: Observer) -> None:
        """Pass all further requests and replies to an observer."""
        self._observer = observer
        self._set_rules(self._rules)

    def _set_rules(self, rules: list[ScriptedReply]) -> None:
        self._rules = rules
        is_active = bool(rules) or self._observer is not None
        self._gate.check_and_run, self._clients.unpark = (  # type: ignore[method-assign]
            (self._run, self._unpark) if is_active else (self._original_run, self._original_unpark)
        )
        self._gate.require_gate_for_all_clients("script", is_active)

    def _parse(self, session: Session, command: Command, args: list[bytes]) -> Request | None:
        """Return a request, or None if it is malformed or doesn't come from a client."""
        if len(args) > 1 and command.subcommands:
            command = command.subcommands.get(args[1].upper(), command)
        is_client = session.id and session.kind in (ClientKind.NORMAL, ClientKind.PUBSUB)
        if is_client and command.spec.accepts_arg_count(len(args)):
            return Request(session, command, args)
        return None

    def _run(self, session: Session, command: Command, args: list[bytes]) -> bytes:
        request = self._parse(session, command, args)
        if request is None:
            return self._original_run(session, command, args)
        if self._observer is not None:
            self._observer.on_request(request)
        for rule in self._rules:
            rule.record_arrival(request.name, request.keys)
        for rule in self._rules:
            if rule.error_text is not None and self._fires(rule, request):
                request.command.statistics.rejected += 1
                error = CommandError(rule.error_text.encode())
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
        # After an error such as MOVED or NOSCRIPT, it is the next attempt that runs the command.
        is_lost = not reply.startswith(b"-") and any(
            rule.error_text is None and self._fires(rule, request) for rule in self._rules
        )
        if not is_lost and self._observer is not None:
            is_lost = self._observer.should_lose(request, reply, has_written=has_written)
        if not is_lost:
            return reply
        self._disconnect(request.session)
        return b""

    def _fires(self, rule: ScriptedReply, request: Request) -> bool:
        has_fired = request.matches(rule) and rule.claim()
        if not rule.remaining_count:
            self.discard(rule)
        return has_fired
