"""A small blocking client that preserves the RESP type of every reply.

A reply is a `TypedReply`, whose `type_byte` is its first byte. So `+OK` differs from a bulk
string `OK`, and the RESP2 nulls (`$-1`, `*-1`) differ from each other and from RESP3's `_`. The
text of doubles, big numbers and errors is kept unchanged. Two replies are equal if and only if
their bytes are.
"""

import time
from collections.abc import Sequence
from typing import Final, Self

from clustrio.node.cluster_client.channel import Argument, encode
from clustrio.node.cluster_client.replies import ReplyReader, TypedReply
from clustrio.tools.common.wire import connect

Reply = TypedReply


def simple(text: str) -> Reply:
    """`+text`."""
    return Reply(b"+", text.encode())


def error(text: str) -> Reply:
    """`-text`."""
    return Reply(b"-", text.encode())


def integer(number: int) -> Reply:
    """`:number`."""
    return Reply(b":", number)


def bulk(text: bytes | str | None) -> Reply:
    """`$length text`, or the RESP2 null."""
    return Reply(b"$", text.encode() if isinstance(text, str) else text)


def array(*elements: Reply) -> Reply:
    """`*count elements`."""
    return Reply(b"*", elements)


#: Stands in for a reply that never came because the server closed the connection.
CLOSED: Final = Reply(b"closed", None)
#: Stands in for a reply that did not come in time.
TIMED_OUT: Final = Reply(b"silent", None)


def encode_command(arguments: Sequence[bytes]) -> bytes:
    """Encode a command as an array of bulk strings."""
    return encode(arguments)


class RawClient:
    """One connection. Raises `ConnectionError` if the server closes it, and `TimeoutError` if no
    reply arrives.
    """

    def __init__(self, host: str, port: int, timeout_s: float = 120.0) -> None:
        self._replies = ReplyReader(receive=self._receive)
        self.read = self._replies.read
        self.socket = connect(host, port, timeout_s)

    def close(self) -> None:
        """Close the connection."""
        self.socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- sending ------------------------------------------------------------------------------

    def send_raw(self, data: bytes) -> None:
        """Send bytes as they are."""
        self.socket.sendall(data)

    def send(self, *arguments: Argument) -> None:
        """Send one command without waiting for its reply."""
        self.send_raw(encode(arguments))

    def call(self, *arguments: Argument) -> Reply:
        """Send one command and read one reply."""
        self.send(*arguments)
        return self.read()

    def inline(self, line: bytes) -> Reply:
        """Send an inline command, and read one reply."""
        self.send_raw(line + b"\r\n")
        return self.read()

    def pipeline(self, commands: Sequence[Sequence[bytes]]) -> list[Reply]:
        """Send the commands in one write, and read a reply for each.

        Missing replies are returned as `CLOSED` if the connection was closed, or as `TIMED_OUT`
        after a timeout, so that a test can see which reply didn't arrive.
        """
        replies: list[Reply] = []
        missing = TIMED_OUT
        try:
            self.send_raw(encode(*commands))
            while len(replies) < len(commands):
                replies.append(self.read())
        except TimeoutError:
            missing = TIMED_OUT
        except ConnectionError:
            missing = CLOSED
        return replies + [missing] * (len(commands) - len(replies))

    # --- reading ------------------------------------------------------------------------------

    def read_to_end(self, deadline_s: float = 30.0) -> bytes:
        """Read raw bytes until the server closes the connection. Raises `TimeoutError` if it stays
        open.
        """
        ends_at_s = time.monotonic() + deadline_s
        parts = [self._replies.take_remaining_bytes()]
        while True:
            self.socket.settimeout(max(0.001, ends_at_s - time.monotonic()))
            try:
                data = self.socket.recv(65536)
            except ConnectionResetError:
                data = b""
            if not data:
                return b"".join(parts)
            parts.append(data)

    def _receive(self) -> bytes:
        data = self.socket.recv(262144)
        if not data:
            raise ConnectionError("the server closed the connection")
        return data
