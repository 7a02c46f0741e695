"""The replication backlog: the latest part of the stream, for replicas that reconnect.

It is a queue of the chunks that were written, shared with the output buffers of the replicas, so
the cost of appending doesn't depend on its size. Only whole chunks are dropped, so the backlog can
slightly exceed its configured size. As in Redis, offsets count the bytes of the stream from 1.
"""

from collections import deque


class Backlog:
    """Bytes `first_offset` to `next_offset - 1` of the stream."""

    def __init__(self, size_bytes: int, next_offset: int) -> None:
        self.capacity_bytes = size_bytes
        self.first_offset = next_offset
        self.next_offset = next_offset
        self._chunks: deque[bytes] = deque()

    @property
    def used_bytes(self) -> int:
        """The number of bytes in the backlog."""
        return self.next_offset - self.first_offset

    def append(self, chunk: bytes) -> None:
        """Add data to the stream."""
        chunks = self._chunks
        chunks.append(chunk)
        self.next_offset += len(chunk)
        size_bytes = self.capacity_bytes
        if (
            self.next_offset - self.first_offset - len(chunks[0]) >= size_bytes
            or len(chunk) > size_bytes
        ):
            self._trim()

    def resize(self, size_bytes: int) -> None:
        """Set the maximum size."""
        self.capacity_bytes = size_bytes
        self._trim()

    def _trim(self) -> None:
        chunks = self._chunks
        end = self.next_offset - self.capacity_bytes
        while chunks and self.first_offset + len(chunks[0]) <= end:
            self.first_offset += len(chunks.popleft())
        if chunks and len(chunks[0]) > self.capacity_bytes and end > self.first_offset:
            # A single transaction or value is larger than the backlog.
            chunks[0] = chunks[0][end - self.first_offset :]
            self.first_offset = end

    def can_resume_from(self, offset: int) -> bool:
        """Return whether a replica can resume from `offset`."""
        return self.first_offset <= offset <= self.next_offset

    def chunks_since(self, offset: int) -> list[bytes]:
        """Return all data starting at `offset`, which must be in the backlog."""
        remaining = self.next_offset - offset
        found: list[bytes] = []
        for chunk in reversed(self._chunks):
            if remaining <= 0:
                break
            found.append(chunk if len(chunk) <= remaining else chunk[len(chunk) - remaining :])
            remaining -= len(chunk)
        found.reverse()
        return found
