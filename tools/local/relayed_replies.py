"""Apply the rules of `scripted.py` in the relay, for nodes that run Redis or Valkey.

Replies are paired with requests by their order. A connection is therefore parsed from its first
byte, because a rule may be added while the client is blocked, in a transaction, or in the middle of
a pipeline. Without a rule, all data is forwarded as soon as it arrives.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING, Final, NamedTuple

import hiredis
import trio

from ...node.cluster_client.raw import RawReader
from ...node.config.kinds import LONG_MAX
from ...node.errors import ProtocolError, rejected_exec_error
from ...node.resp.exact_parser import ExactParser
from .scripted import Call, MatchableRequest, RuleSet, resolve_command

if TYPE_CHECKING:
    from ...node.dispatch.registry import Command

#: What the server gets instead of a request with an injected error. Like any rejected request, an
#: unknown command makes the open transaction fail, and a malformed EXEC discards it.
_REJECTED_REQUEST: Final = b"injected-error\r\n"
_REJECTED_EXEC: Final = b"EXEC injected-error\r\n"
#: After these commands and subcommands, a connection may not get exactly one reply per request.
_UNPAIRED_COMMANDS: Final = frozenset(
    {
        b"SUBSCRIBE",
        b"PSUBSCRIBE",
        b"SSUBSCRIBE",
        b"UNSUBSCRIBE",
        b"PUNSUBSCRIBE",
        b"SUNSUBSCRIBE",
        b"MONITOR",
        b"REPLCONF",
        b"PSYNC",
        b"SYNC",
    }
)
_UNPAIRED_SUBCOMMANDS: Final = {b"CLIENT": b"REPLY", b"CLUSTER": b"SYNCSLOTS", b"SCRIPT": b"DEBUG"}
_TRANSACTION_ENDS: Final = (b"EXEC", b"DISCARD", b"RESET")


@cache
def load_commands() -> Mapping[bytes, Command]:
    """Return Clustrio's commands, which define the names and keys that rules match."""
    # Imported lazily, because a cluster of external servers doesn't otherwise need them.
    from ...node.commands import load_families
    from ...node.dispatch.registry import build_commands

    load_families()
    return build_commands()


def _parse_call(args: list[bytes]) -> Call | None:
    """Return the name and keys of a request, or None if it is malformed."""
    command = load_commands().get(args[0].upper())
    if command is None:
        return Call(args[0].decode("latin-1").lower(), args, [])
    resolved = resolve_command(command, args)
    return None if resolved is None else Call.from_request(resolved, args)


def _parse_request(
    args: list[bytes], queued: Sequence[list[bytes]] | None
) -> MatchableRequest | None:
    """Return a request, or None if it is malformed. `queued` is the transaction of an EXEC."""
    call = _parse_call(args)
    if call is None:
        return None
    calls = [call] if queued is None else [*filter(None, map(_parse_call, queued))]
    return MatchableRequest(call.name, calls)


def _ends_pairing(name: bytes, args: list[bytes]) -> bool:
    if len(args) > 1 and name in _UNPAIRED_SUBCOMMANDS:
        return args[1].upper() == _UNPAIRED_SUBCOMMANDS[name]
    return name in _UNPAIRED_COMMANDS


class _Pending(NamedTuple):
    """A request that waits for its reply."""

    #: None if the reply can't be lost, as for a command that is only queued.
    args: list[bytes] | None = None
    #: The transaction that the request runs, if it is an EXEC.
    queued: Sequence[list[bytes]] | None = None
    #: The error that replaces the server's reply to a request that was rejected on purpose.
    injected_reply: bytes | None = None
    #: Whether later requests wait, because they must not run if this reply is lost.
    holds_later_requests: bool = False


class _Unsent:
    """The data of one direction that hasn't been forwarded yet."""

    def __init__(self) -> None:
        self.data = bytearray()
        #: How much of the first, incomplete message has already been forwarded.
        self.sent_bytes = 0

    def take_message(self, message_bytes: int) -> bytes:
        """Remove and return the rest of the first message, given its total size."""
        end = message_bytes - self.sent_bytes
        rest = bytes(self.data[:end])
        del self.data[:end]
        self.sent_bytes = 0
        return rest

    def take_all(self) -> bytes:
        """Remove and return all data, which may end in the middle of a message."""
        rest = bytes(self.data)
        self.data.clear()
        self.sent_bytes += len(rest)
        return rest


class Conversation:
    """Decides what to forward between one client and a server. It does no I/O.

    At first, each request is paired with a reply. That ends at a command such as SUBSCRIBE, or at a
    protocol error. The earlier requests still get their replies, and all other data passes through.

    While there is a rule, a message is held back until it is complete, so that it can be replaced.
    Without a rule, its parts are forwarded as they arrive, and it can't be replaced any longer.
    """

    def __init__(self, rules: RuleSet) -> None:
        self._rules = rules
        #: Whether further requests are paired with replies, without which no rule can apply.
        self._is_pairing = True
        self._request_parser = ExactParser(is_unauthenticated=False)
        self._reply_parser = RawReader()
        self._requests = _Unsent()
        self._replies = _Unsent()
        self._pending: deque[_Pending] = deque()
        #: The requests since MULTI, or None outside a transaction.
        self._transaction: list[list[bytes]] | None = None
        #: Whether a reply was lost, so that the connection must be closed.
        self.has_lost_reply = False

    def filter_requests(self, data: bytes) -> bytes:
        """Return what to send to the server. Call it without data to release held requests."""
        unsent = self._requests
        unsent.data += data
        parser = self._request_parser
        if self._is_pairing:
            parser.feed(data)
        parts = []
        while self._is_pairing and not self._is_holding_requests():
            try:
                args = parser.next_request(LONG_MAX)
            except ProtocolError:
                # The server reports the error, and closes the connection.
                self._is_pairing = False
                break
            if args is False:  # The next request is incomplete.
                if not self._rules:
                    parts.append(unsent.take_all())
                break
            is_whole = not unsent.sent_bytes
            # The parser still holds exactly the data that follows this request.
            size = unsent.sent_bytes + len(unsent.data) - parser.buffered_bytes
            request = unsent.take_message(size)
            replacement = self._on_request(args, can_replace=is_whole) if args else None
            parts.append(replacement or request)
        if not self._is_pairing:
            parts.append(unsent.take_all())
        return b"".join(parts)

    def _is_holding_requests(self) -> bool:
        return self.has_lost_reply or (
            bool(self._pending) and self._pending[-1].holds_later_requests
        )

    def _on_request(self, args: list[bytes], *, can_replace: bool) -> bytes | None:
        """Record a request, and return its replacement if it gets an injected error."""
        name = args[0].upper()
        queued = self._transaction if name == b"EXEC" else None
        request = _parse_request(args, queued) if self._rules else None
        if request is not None and can_replace and (error := self._rules.claim_error(request)):
            if name != b"EXEC":
                self._pending.append(_Pending(injected_reply=error.encoded()))
                return _REJECTED_REQUEST
            self._transaction = None
            self._pending.append(_Pending(injected_reply=rejected_exec_error(error).encoded()))
            return _REJECTED_EXEC
        if _ends_pairing(name, args):
            self._is_pairing = False
            return None
        if name in _TRANSACTION_ENDS:
            self._transaction = None
        elif self._transaction is not None:
            self._transaction.append(args)
            self._pending.append(_Pending())
            return None
        elif name == b"MULTI" and len(args) == 1:
            self._transaction = []
        may_lose = request is not None and self._rules.may_lose_reply(request)
        self._pending.append(_Pending(args, queued, holds_later_requests=may_lose))
        return None

    def filter_replies(self, data: bytes) -> bytes:
        """Return what to send to the client, and update `has_lost_reply`."""
        if not self._is_parsing_replies():
            return data
        unsent = self._replies
        unsent.data += data
        self._reply_parser.feed(data)
        parts: list[bytes] = []
        while self._is_parsing_replies() and (reply := self._next_reply()):
            rest = unsent.take_message(len(reply))
            is_push = reply.startswith(b">")
            is_paired = self._pending and not is_push
            pending = self._pending.popleft() if is_paired else _Pending()
            if self._claim_lost_reply(pending, reply):
                self.has_lost_reply = True
                return b"".join(parts)
            parts.append(pending.injected_reply or rest)
        may_replace = self._pending and (self._rules or self._pending[0].injected_reply)
        if not may_replace:
            parts.append(unsent.take_all())
        return b"".join(parts)

    def _next_reply(self) -> bytes | None:
        try:
            return self._reply_parser.take_reply()
        except hiredis.ProtocolError:
            # Another kind of server has switched to its own protocol, as for replication.
            self._is_pairing = False
            self._pending.clear()
            return None

    def _is_parsing_replies(self) -> bool:
        return self._is_pairing or bool(self._pending)

    def _claim_lost_reply(self, pending: _Pending, reply: bytes) -> bool:
        if pending.args is None or not self._rules:
            return False
        request = _parse_request(pending.args, pending.queued)
        return request is not None and self._rules.claim_lost_reply(request, reply)


class ScriptedStream(trio.abc.HalfCloseableStream):
    """A connection to an external server that behaves as if the server applied the rules."""

    def __init__(self, server: trio.SocketStream, rules: RuleSet) -> None:
        self._server = server
        self._conversation = Conversation(rules)
        #: The task that receives replies also sends the requests that waited for them.
        self._send_lock = trio.StrictFIFOLock()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send requests. Those that must wait are buffered, so that a disconnect is noticed."""
        if requests := self._conversation.filter_requests(bytes(data)):
            async with self._send_lock:
                await self._server.send_all(requests)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Receive replies. After a lost reply, the server seems to have closed the connection."""
        while not self._conversation.has_lost_reply:
            data = await self._server.receive_some(max_bytes)
            if not data:
                break
            replies = self._conversation.filter_replies(data)
            if not self._server.socket.did_shutdown_SHUT_WR:
                await self.send_all(b"")
            if replies:
                return replies
        return b""

    async def send_eof(self) -> None:
        async with self._send_lock:
            await self._server.send_eof()

    async def wait_send_all_might_not_block(self) -> None:
        await self._server.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._server.aclose()
