"""The connection from the source of an atomic slot migration to its target.

On an unencrypted socket, the data plane reads replies along with client requests and sends the next
chunk in the same pass, without a task switch. Each pass sends at most one chunk, so clients are
served between chunks. An encrypted connection is read and written only by its task.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

import hiredis
import trio

from ...client.channel import slices_of
from ...data.propagation import encode_command
from ...migration.exports import PIECE_BYTES
from ...migration.jobs import SlotJob
from ...migration.valkey import maybe_step
from ...migration.window import SendWindow
from ...platforms import clocks, sockets
from ..clients.dataplane import DataPlane
from ..system.clock import set_clock, unix_time_us

ANSWER_MAX_S: Final = 10.0
SYNCSLOTS: Final = (b"CLUSTER", b"SYNCSLOTS")
_KEYS: Final = (*SYNCSLOTS, b"KEYS")
_CHUNK_BYTES: Final = 64 * 1024
LOST: Final = "Connection lost to target"
SILENT: Final = "The target is not responding"
#: If this much of the send window is free, more than one chunk is sent per reply.
_WIDE_BYTES: Final = 2 * PIECE_BYTES

#: Returns the arguments of the next chunk, or an empty list if there is nothing left to send.
Pieces = Callable[[], list[bytes]]


class SlotLinkError(Exception):
    """The target is unreachable or replied with an error. The message is stored in the job."""


class RefusedError(SlotLinkError):
    """The other node replied with an error."""

    def __init__(self, reply: str) -> None:
        super().__init__(f"Target answered: {reply}")
        self.reply = reply


class LinkLostError(SlotLinkError):
    """The connection is lost; the target may or may not have received the last message."""


class SlotLink:
    """Sends requests, and receives replies in the same order."""

    def __init__(self, plane: DataPlane, stream: trio.abc.Stream, job: SlotJob) -> None:
        self._plane = plane
        self._stream = stream
        self._reader = hiredis.Reader()
        self._job = job
        #: The sizes of the chunks in flight, and when each was sent.
        self._unanswered: deque[tuple[int, float]] = deque()
        self._answered_s = 0.0
        self._window = SendWindow()

    async def close(self) -> None:
        """Close the connection."""
        with trio.CancelScope(shield=True):
            await trio.aclose_forcefully(self._stream)

    async def ask(self, *words: bytes) -> bytes | int:
        """Send a request and wait for its reply; nothing else may be in flight."""
        with self._plane.scheduler.urgent():
            await self.send(encode_command(words))
            return await self._answer()

    async def receive_step(self) -> bytes:
        """Wait for the next message from a Valkey node, and return the name of its step."""
        while (message := self._reader.gets()) is False:
            try:
                data = await self._stream.receive_some(_CHUNK_BYTES)
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                raise LinkLostError(LOST) from None
            self._feed(bytes(data))
        self._job.acked_ms = unix_time_us() // 1000
        name = maybe_step(message) if isinstance(message, list) else None
        if name is None:
            raise SlotLinkError(f"Target answered: {message}")
        return name

    async def send_chunks(self, pieces: Pieces) -> None:
        """Send all chunks, and wait until the target has confirmed them."""
        if isinstance(self._stream, trio.SocketStream):
            descriptor = self._stream.socket.fileno()
            await _DirectTeller(self, self._plane, descriptor, pieces).run()
            return
        with self._plane.scheduler.urgent():
            while (data := self.maybe_next(pieces)) is not None:
                await self.send(data)
                await self._drain(self._window.limit_bytes)
                # No sleep is needed, because the data plane limits how long other tasks run.
                await trio.lowlevel.checkpoint()
            await self._drain(0)

    # --- chunks and their replies -----------------------------------------------------------------

    @property
    def room_bytes(self) -> int:
        """The free space in the send window. A chunk can be sent unless this is negative."""
        return self._window.limit_bytes - self._job.unacknowledged_bytes

    @property
    def is_over(self) -> bool:
        """Whether the job has been ended elsewhere."""
        return self._job.is_over

    @property
    def is_drained(self) -> bool:
        """Whether all chunks are confirmed."""
        return not self._unanswered

    @property
    def silence_s(self) -> float:
        """How long the link has been waiting for the next reply."""
        if self.is_drained:
            return 0.0
        return clocks.monotonic() - max(self._unanswered[0][1], self._answered_s)

    def maybe_next(self, pieces: Pieces) -> bytes | None:
        """Return the next chunk, if any, and count it as in flight."""
        set_clock(self._plane.machine.clock)
        words = pieces()
        if not words:
            return None
        data = encode_command((*_KEYS, *words))
        self._unanswered.append((len(data), clocks.monotonic()))
        self._job.unacknowledged_bytes += len(data)
        self._job.byte_count += len(data)
        return data

    def take_answers(self, data: bytes) -> None:
        """Process replies to chunks; raises SlotLinkError."""
        self._feed(data)
        while (reply := self._reader.gets()) is not False:
            self._checked(reply)
            self._on_piece_answered()

    def _on_piece_answered(self) -> None:
        size, sent_s = self._unanswered.popleft()
        self._answered_s = now_s = clocks.monotonic()
        self._job.unacknowledged_bytes -= size
        self._window.on_answer(size, now_s - sent_s)

    def _feed(self, data: bytes) -> None:
        if not data:
            raise LinkLostError(LOST)
        self._reader.feed(data)

    def _checked(self, reply: object) -> bytes | int:
        self._job.acked_ms = unix_time_us() // 1000
        if isinstance(reply, hiredis.ReplyError):
            raise RefusedError(str(reply))
        assert isinstance(reply, bytes | int)
        return reply

    # --- async I/O --------------------------------------------------------------------------------

    async def send(self, data: bytes) -> None:
        """Send bytes to the target; raises LinkLostError."""
        try:
            for part in slices_of(data):
                with trio.fail_after(ANSWER_MAX_S):
                    await sockets.send_all(self._stream, part)
        except trio.TooSlowError:
            raise LinkLostError("The target is not reading") from None
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            raise LinkLostError(LOST) from None

    async def _drain(self, most_bytes: int) -> None:
        """Wait until at most `most_bytes` are in flight."""
        while self._job.unacknowledged_bytes > most_bytes:
            await self._answer()
            self._on_piece_answered()

    async def _answer(self) -> bytes | int:
        while (reply := self._reader.gets()) is False:
            try:
                with trio.fail_after(ANSWER_MAX_S):
                    data = await self._stream.receive_some(_CHUNK_BYTES)
            except trio.TooSlowError:
                raise LinkLostError(SILENT) from None
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                raise LinkLostError(LOST) from None
            self._feed(bytes(data))
        return self._checked(reply)


class _DirectTeller:
    """Sends chunks over an unencrypted socket, within the passes of the data plane.

    Its task handles only rare situations: the first chunk, a full kernel buffer, and a window that
    has become large.
    """

    def __init__(self, link: SlotLink, plane: DataPlane, descriptor: int, pieces: Pieces) -> None:
        self._link = link
        self._plane = plane
        self._descriptor = descriptor
        self._pieces: Pieces | None = pieces
        #: The part of the latest chunk that the kernel has not accepted.
        self._rest = b""
        self._failure: Exception | None = None
        self._is_wanted = trio.Event()

    async def run(self) -> None:
        """Run until everything is confirmed; raises SlotLinkError, or errors of `pieces`."""
        self._plane.add_reader(self._descriptor, self._on_readable)
        try:
            while self._pieces is not None or not self._link.is_drained:
                if self._failure is not None:
                    raise self._failure
                if self._rest:
                    await self._link.send(self._rest)
                    self._rest = b""
                elif self._pieces is not None and self._link.room_bytes >= 0:
                    self._send_next()
                    await trio.lowlevel.checkpoint()
                else:
                    await self._wait()
        finally:
            self._plane.remove_reader(self._descriptor)

    async def _wait(self) -> None:
        """Wait until the task is needed, or the target times out."""
        self._is_wanted = trio.Event()
        with trio.move_on_after(ANSWER_MAX_S):
            await self._is_wanted.wait()
        if self._link.silence_s >= ANSWER_MAX_S:
            raise LinkLostError(SILENT)

    def _on_readable(self) -> None:
        link = self._link
        if self._plane.is_in_command or self._failure is not None or link.is_over:
            return
        try:
            link.take_answers(sockets.read(self._descriptor, _CHUNK_BYTES))
            if self._pieces is not None and link.room_bytes >= 0 and not self._rest:
                self._send_next()
        except BlockingIOError:
            return
        except OSError:
            self._failure = LinkLostError(LOST)
        except Exception as failure:
            # Raise the error in the task, so that it doesn't affect the clients in this pass.
            self._failure = failure
        if (
            self._failure is not None
            or self._rest
            or (link.is_drained if self._pieces is None else link.room_bytes >= _WIDE_BYTES)
        ):
            self._is_wanted.set()

    def _send_next(self) -> None:
        assert self._pieces is not None
        data = self._link.maybe_next(self._pieces)
        if data is None:
            self._pieces = None
            return
        try:
            sent = sockets.write(self._descriptor, data)
        except BlockingIOError:
            sent = 0
        except OSError:
            raise LinkLostError(LOST) from None
        self._rest = data[sent:]
