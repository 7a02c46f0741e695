"""Compares the replies and push messages that several clients receive from two servers.

A `Move` is a batch of commands from one client. After each move, every client sends PING with a
unique token and reads until the echo arrives (the moving client does so twice). Everything before
the echo was caused by the move. The servers agree if every client received the same replies in the
same order, and the same pushes.

The interleaving of pushes and replies isn't compared, because Redis 7.2 and later send the pushes
caused by a client's own command after the reply, and earlier versions sent some before it. Neither
is the way that a change's keys are split into messages for a BCAST client.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from ..support.raw import CLOSED, TIMED_OUT, RawClient, Reply
from ..support.servers import client_of
from .runner import ServerPair, format_command
from .shrink import shrink

#: The protocols of the clients, by number.
CLIENT_PROTOCOLS: Final = (2, 3, 2, 3)
_PUSH_TYPES: Final = frozenset(
    {
        b"message",
        b"pmessage",
        b"smessage",
        b"invalidate",
        b"tracking-redir-broken",
        b"subscribe",
        b"unsubscribe",
        b"psubscribe",
        b"punsubscribe",
        b"ssubscribe",
        b"sunsubscribe",
    }
)
_UNSUBSCRIBE_TYPES: Final = frozenset({b"unsubscribe", b"punsubscribe", b"sunsubscribe"})


@dataclass(frozen=True, slots=True)
class Move:
    """A batch of commands that one client sends."""

    client: int
    commands: tuple[tuple[bytes, ...], ...]

    def describe(self) -> str:
        """Format the move for a failure message."""
        return f"client {self.client}: " + " | ".join(
            format_command(args) for args in self.commands
        )


@dataclass(frozen=True, slots=True)
class ReceivedMessages:
    """The replies and pushes that one client received because of one move."""

    replies: tuple[Reply, ...]
    pushes: tuple[Reply, ...]


class ClientGroup:
    """The clients of one server."""

    def __init__(self, clients: Sequence[RawClient]) -> None:
        self._clients = clients
        self._ping_count = 0

    def run_move(self, move: Move) -> list[ReceivedMessages]:
        """Run a move, and return what each client received."""
        received: list[list[Reply]] = [[] for _ in self._clients]
        mover = self._clients[move.client]
        for args in move.commands:
            mover.send(*args)
        received[move.client] += self._drain(mover)
        for client, replies in zip(self._clients, received, strict=True):
            replies += self._drain(client)
        return [_split_replies_and_pushes(replies) for replies in received]

    def _drain(self, client: RawClient) -> list[Reply]:
        self._ping_count += 1
        token = b"quiet %d" % self._ping_count
        answers = (Reply(b"$", token), Reply(b"*", (Reply(b"$", b"pong"), Reply(b"$", token))))
        replies: list[Reply] = []
        try:
            client.send(b"PING", token)
            while (reply := client.read()) not in answers:
                replies.append(reply)
        except TimeoutError:
            replies.append(TIMED_OUT)
        except ConnectionError:
            replies.append(CLOSED)
        return replies


def _push_type(reply: Reply) -> bytes:
    """Return the type of a push message, or an empty string for a regular reply."""
    if reply.type_byte not in (b">", b"*") or not isinstance(reply.value, tuple) or not reply.value:
        return b""
    first_item = reply.items[0].value
    return first_item if isinstance(first_item, bytes) and first_item in _PUSH_TYPES else b""


def _split_replies_and_pushes(replies: Sequence[Reply]) -> ReceivedMessages:
    pushes = [reply for reply in replies if _push_type(reply)]
    if pushes and all(_push_type(push) in _UNSUBSCRIBE_TYPES for push in pushes):
        # Unsubscribing from all channels reports them in no particular order, but the counts always
        # decrease.
        names = sorted((push.items[1] for push in pushes), key=repr)
        counts = [push.items[2] for push in pushes]
        pushes = [
            Reply(push.type_byte, (push.items[0], name, count))
            for push, name, count in zip(pushes, names, counts, strict=True)
        ]
    return ReceivedMessages(
        tuple(reply for reply in replies if not _push_type(reply)),
        tuple(pushes),
    )


def _normalize_pushes(received: ReceivedMessages) -> ReceivedMessages:
    """Sort the pushes, and split broadcast invalidations into one message per key."""
    pushes: list[Reply] = []
    for push in received.pushes:
        keys = push.items[-1]
        if keys.type_byte == b"*" and isinstance(keys.value, tuple):
            head = push.items[:-1]
            pushes += [Reply(push.type_byte, (*head, Reply(b"*", (key,)))) for key in keys.value]
        else:
            pushes.append(push)
    return ReceivedMessages(received.replies, tuple(sorted(pushes, key=repr)))


def compare_moves(pair: ServerPair, moves: Sequence[Move]) -> str | None:
    """Run the moves on both servers, and describe the first difference. Return None if there is
    none.
    """
    for client in pair.reset(protocol=2):
        with client:
            client.call("CONFIG", "SET", "notify-keyspace-events", "")
            # With `clustrio proxy --one-slot`, FLUSHALL has only flushed database 0.
            client.pipeline([[b"SELECT", b"1"], [b"FLUSHDB"]])
    groups: list[ClientGroup] = []
    clients: list[RawClient] = []
    for server in pair.servers:
        own = [client_of(server, protocol) for protocol in CLIENT_PROTOCOLS]
        clients += own
        groups.append(ClientGroup(own))
    try:
        for position, move in enumerate(moves):
            ours, theirs = (group.run_move(move) for group in groups)
            for number, (our, their) in enumerate(zip(ours, theirs, strict=True)):
                if our != their and _normalize_pushes(our) != _normalize_pushes(their):
                    lines = [each.describe() for each in moves[: position + 1]]
                    lines += [
                        f"client {number} hears",
                        f"  clustrio: {our}",
                        f"  redis:    {their}",
                    ]
                    return "\n".join(lines)
    finally:
        for client in clients:
            client.close()
    return None


def shrink_moves(pair: ServerPair, moves: Sequence[Move], tries: int = 60) -> str:
    """Shrink a failing sequence of moves, and describe the difference that remains."""
    description = ""
    tries_left = tries

    def fails(shorter: Sequence[Move]) -> bool:
        nonlocal description, tries_left
        tries_left -= 1
        difference = compare_moves(pair, shorter)
        description = difference or description
        return difference is not None

    shrink(moves, fails, lambda: tries_left <= 0)
    return description
