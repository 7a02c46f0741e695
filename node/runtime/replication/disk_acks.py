"""A replica's answers to `REPLCONF GETACK ONDISK`, which have to wait for an fsync."""

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import trio

from ..clients.dataplane import DataPlane

#: The answer to a later request also answers the dropped ones.
_REQUESTS_MAX: Final = 1024


class _Request(NamedTuple):
    """The end of the AOF and of the stream when a request arrived."""

    aof_position: int
    repl_offset: int


class DiskAcks:
    """The requests of one link to a primary."""

    def __init__(self, plane: DataPlane) -> None:
        self._plane = plane
        self._persistence = plane.machine.persistence
        self._requests = deque[_Request](maxlen=_REQUESTS_MAX)
        self._on_disk_offset: int | None = None

    def on_request(self, repl_offset: int) -> None:
        """Start an fsync for the stream that has been applied so far."""
        self._requests.append(_Request(self._persistence.files.request_fsync(), repl_offset))

    def on_disk_offset(self) -> int | None:
        """Return the offset to report, or None if no request can be answered yet."""
        requests = self._requests
        while requests and self._persistence.is_on_disk(requests[0].aof_position):
            self._on_disk_offset = requests.popleft().repl_offset
        return self._on_disk_offset

    async def run(self, acknowledge: Callable[[], Awaitable[None]]) -> None:
        """Send an acknowledgment after each fsync that the primary is waiting for."""
        listeners = self._persistence.fsync_listeners
        synced = trio.Event()

        def on_fsync() -> None:
            if self._requests:
                synced.set()
                self._plane.scheduler.call_soon()

        listeners.append(on_fsync)
        try:
            while True:
                await synced.wait()
                synced = trio.Event()
                await acknowledge()
        finally:
            listeners.remove(on_fsync)
