"""Write-through: hold the reply to a write until the database has saved the change.

The change is applied in memory and queued like any other, so other clients may see it before the
writer receives its reply. If the database rejects the change, the client receives an error, but the
node keeps the change and retries.
"""

from collections.abc import Callable, Mapping
from typing import Final

from attrs import define, field

from ..dispatch.clients import Clients
from ..dispatch.context import NodeContext
from ..dispatch.session import ClientFeature, Session, Wait
from ..errors import CommandError
from .loads import SourceLoads
from .patterns import KeyPattern

WILL_RETRY_ERROR_SUFFIX: Final = b". The node keeps the change and will retry"
_SAVE_TIMEOUT_ERROR: Final = CommandError(
    b"SAVEFAILED the database has not confirmed it yet" + WILL_RETRY_ERROR_SUFFIX
)

CommandHandler = Callable[[Session, list[bytes]], bytes]


@define(eq=False)
class _TransactionChanges(ClientFeature):
    """The changes made so far by a client's running transaction or script."""

    changes: dict[bytes, bytes] = field(factory=dict)
    save_timeout_ms: int = 0


@define(eq=False)
class _HeldReply:
    """A reply that is held until these keys are saved."""

    session: Session
    reply: bytes
    unsaved_keys: set[bytes]


class SaveConfirmations:
    """Tracks clients that are waiting for a save, and workers that are waiting for changes."""

    def __init__(self, context: NodeContext, clients: Clients, loads: SourceLoads) -> None:
        self._context = context
        self._clients = clients
        self._source_loads = loads
        #: The held replies for each key, in order, with the payload that each is waiting for.
        self._held_replies: dict[bytes, dict[_HeldReply, bytes]] = {}
        #: Idle workers and their blocked requests.
        self._idle_workers: dict[Session, tuple[KeyPattern, list[bytes]]] = {}

    # --- clients ---------------------------------------------------------------------------------

    def run_and_hold_reply(
        self, function: CommandHandler, session: Session, args: list[bytes]
    ) -> bytes:
        """Run a transaction, script or similar, holding its reply until its changes are saved."""
        try:
            reply = function(session, args)
        finally:
            pending = session.features.pop(_TransactionChanges, None) if session.may_block else None
        if isinstance(pending, _TransactionChanges) and session.current_wait is None:
            return self.hold_reply(session, pending.changes, reply, pending.save_timeout_ms)
        return reply

    def hold_reply(
        self, session: Session, changes: Mapping[bytes, bytes], reply: bytes, wait_ms: int
    ) -> bytes:
        """Hold a reply until the changes are saved, or send an error after `wait_ms`."""
        if not session.may_block:
            pending = session.features.setdefault(_TransactionChanges, _TransactionChanges())
            assert isinstance(pending, _TransactionChanges)
            pending.changes.update(changes)
            pending.save_timeout_ms = max(pending.save_timeout_ms, wait_ms)
            return reply
        held = _HeldReply(session, reply, {*changes})
        for key, payload in changes.items():
            self._held_replies.setdefault(key, {})[held] = payload
        until_ms = self._context.clock.now_ms + wait_ms
        wait = Wait(lambda: self._remove_held_reply(held), self._on_timeout, until_ms)
        return self._clients.park(session, wait)

    def _on_timeout(self) -> bytes:
        self._context.request_stats.count_error(_SAVE_TIMEOUT_ERROR)
        return _SAVE_TIMEOUT_ERROR.encoded()

    def _remove_held_reply(self, held: _HeldReply) -> None:
        for key in held.unsaved_keys:
            replies = self._held_replies[key]
            del replies[held]
            if not replies:
                del self._held_replies[key]

    def on_saved(self, key: bytes, payload: bytes, *, is_last: bool) -> None:
        """Release the replies that are waiting for a saved change or for any that it superseded."""
        replies = self._held_replies.get(key)
        if replies is None:
            return
        waiting = [*replies]
        while waiting and not is_last and replies[waiting[-1]] != payload:
            waiting.pop()
        for held in waiting:
            if len(held.unsaved_keys) == 1:
                self._clients.unpark(held.session, held.reply)
            else:
                held.unsaved_keys.remove(key)
                del replies[held]
        if not replies:
            self._held_replies.pop(key, None)

    def fail_waiting_clients(self, key: bytes, reason: bytes) -> None:
        """Send an error to the clients that are waiting for a key to be saved."""
        for held in [*self._held_replies.get(key, ())]:
            self._clients.unpark(held.session, CommandError(b"SAVEFAILED " + reason))

    # --- workers ---------------------------------------------------------------------------------

    def wait_for_changes(
        self, worker: Session, pattern: KeyPattern, args: list[bytes], until_ms: int
    ) -> bytes:
        """Park a worker until a client changes a key that matches the pattern."""
        self._idle_workers[worker] = pattern, args
        empty = worker.encoder.null_array
        wait = Wait(lambda: self._remove_idle_worker(worker), lambda: empty, until_ms)
        return self._clients.park(worker, wait)

    def _remove_idle_worker(self, worker: Session) -> None:
        self._idle_workers.pop(worker, None)

    def wake_workers(self, key: bytes) -> None:
        """Rerun the requests of workers that are waiting for changes to this key."""
        for worker, (pattern, args) in [*self._idle_workers.items()]:
            if pattern.match_wildcards(key):
                self._source_loads.rerun_request(worker, args)
