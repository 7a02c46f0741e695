"""The protocol state of a single connection: encodes pipelines, parses replies and pushes.

This module does no I/O and is not cluster-aware. Unexpected replies and invalid RESP raise
`hiredis.ProtocolError`, after which the connection must be discarded.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from types import EllipsisType
from typing import Final

import hiredis
from attrs import frozen

from .raw import GuardedReader, RawReader

Argument = bytes | str | int | float
Command = Sequence[Argument]
#: The reply types of the commands that our clients send. RESP3 also has maps, sets and booleans.
Reply = bytes | int | float | list["Reply"] | hiredis.ReplyError | None

_SEND_CHUNK_BYTES: Final = 64 * 1024


def encode(*commands: Command) -> bytes:
    """Encode commands as RESP."""
    pack: Callable[[Command], bytes] = hiredis.pack_command  # type: ignore[assignment]
    return b"".join([pack(tuple(command)) for command in commands])


def split_for_sending(data: bytes | bytearray) -> Iterator[memoryview]:
    """Split outgoing data into slices, so that each can be sent with its own timeout.

    A single timeout for the entire buffer would always expire for a large value on a slow network.
    """
    view = memoryview(data)
    return (
        view[start : start + _SEND_CHUNK_BYTES] for start in range(0, len(view), _SEND_CHUNK_BYTES)
    )


@frozen
class PipelineReplies:
    """The replies to one pipeline, including error replies."""

    pipeline_id: int
    replies: list[Reply]


@frozen
class Push:
    """An out-of-band RESP3 message, such as an invalidation."""

    parts: list[Reply]


class Channel:
    """Matches the replies of one connection with the pipelines that were sent over it."""

    def __init__(self, reader: RawReader | GuardedReader | None = None) -> None:
        """Create a channel. The default reader is the fastest, but trusts the sizes in replies.

        Pass a `GuardedReader` if the server isn't trusted, or a `RawReader` to get encoded RESP.
        """
        # The default sentinel, `False`, is also a valid reply.
        self._reader = reader or hiredis.Reader(notEnoughData=...)
        self._last_pipeline_id = 0
        #: The ID and the expected number of replies for each pending pipeline.
        self._pending_pipelines: deque[tuple[int, int]] = deque()
        self._current_pipeline_replies: list[Reply] = []

    def encode_pipeline(self, *commands: Command) -> tuple[int, bytes]:
        """Register a pipeline, and return its `pipeline_id` and the bytes to send."""
        if not commands:
            raise ValueError("a pipeline needs at least one command")
        # Encode first: if this fails, no reply must be expected.
        data = encode(*commands)
        self._last_pipeline_id += 1
        self._pending_pipelines.append((self._last_pipeline_id, len(commands)))
        return self._last_pipeline_id, data

    def receive(self, data: bytes) -> Iterator[PipelineReplies | Push]:
        """Parse received bytes and yield the replies to complete pipelines, and pushes."""
        self._reader.feed(data)
        while not isinstance(reply := self._next_reply(), EllipsisType):
            # A "subscribe" push is the only reply to SUBSCRIBE, so treat it as a regular reply.
            if isinstance(reply, hiredis.PushNotification) and reply[:1] != [b"subscribe"]:
                yield Push(list(reply))
                continue
            if not self._pending_pipelines:
                raise hiredis.ProtocolError("the server sent a reply without a request")
            self._current_pipeline_replies.append(reply)
            pipeline_id, count = self._pending_pipelines[0]
            if len(self._current_pipeline_replies) == count:
                self._pending_pipelines.popleft()
                replies = self._current_pipeline_replies
                self._current_pipeline_replies = []
                yield PipelineReplies(pipeline_id, replies)

    def _next_reply(self) -> Reply | EllipsisType:
        try:
            reply: Reply | EllipsisType = self._reader.gets()
        except TypeError:
            # The map has a list as a key, which no valid command returns.
            raise hiredis.ProtocolError("the server sent a malformed map") from None
        return reply
