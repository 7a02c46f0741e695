"""The replication backlog: the latest part of the stream, for replicas that reconnect.

Small chunks are joined into blocks. Otherwise, a large backlog of short commands would need several
times its size in memory, and take seconds to search or free. As in Redis, offsets count the bytes
of the stream from 1.
"""

from collections import deque
from itertools import chain
from typing import Final

_BLOCK_BYTES: Final = 64 * 1024


class Backlog:
    """Bytes `first_offset` to `next_offset - 1` of the stream."""

    def __init__(self, size_bytes: int, next_offset: int) -> None:
        self.capacity_bytes = size_bytes
        self.next_offset = next_offset
        self._blocks: deque[bytes] = deque()
        #: The offset of the first block, which may start before `first_offset`.
        self._stored_offset = next_offset
        #: The chunks after the last block, and the offset at which they fill a block.
        self._chunks: list[bytes] = []
        self._block_end_offset = next_offset + _BLOCK_BYTES

    @property
    def first_offset(self) -> int:
        """The oldest offset from which a replica can resume."""
        return max(self._stored_offset, self.next_offset - self.capacity_bytes)

    @property
    def used_bytes(self) -> int:
        """The number of bytes in the backlog."""
        return self.next_offset - self.first_offset

    def append(self, chunk: bytes) -> None:
        """Add data to the stream."""
        self._chunks.append(chunk)
        self.next_offset += len(chunk)
        if self.next_offset >= self._block_end_offset:
            self._finish_block()

    def _finish_block(self) -> None:
        chunks = self._chunks
        self._chunks = []
        # A large chunk isn't copied, but shared with the output buffers of the replicas.
        large = [chunks.pop()] if len(chunks[-1]) >= _BLOCK_BYTES else []
        self._blocks += [b"".join(chunks), *large] if chunks else large
        self._block_end_offset = self.next_offset + _BLOCK_BYTES
        self._trim()

    def resize(self, size_bytes: int) -> None:
        """Set the maximum size."""
        self.capacity_bytes = size_bytes
        self._trim()

    def _trim(self) -> None:
        blocks = self._blocks
        first_offset = self.first_offset
        while blocks and self._stored_offset + len(blocks[0]) <= first_offset:
            self._stored_offset += len(blocks.popleft())
        if blocks and len(blocks[0]) > self.capacity_bytes:
            # A single transaction or value is larger than the backlog.
            blocks[0] = blocks[0][first_offset - self._stored_offset :]
            self._stored_offset = first_offset

    def can_resume_from(self, offset: int) -> bool:
        """Return whether a replica can resume from `offset`."""
        return self.first_offset <= offset <= self.next_offset

    def chunks_since(self, offset: int) -> list[bytes]:
        """Return all data starting at `offset`, which must be in the backlog."""
        remaining = self.next_offset - offset
        found: list[bytes] = []
        for chunk in chain(reversed(self._chunks), reversed(self._blocks)):
            if remaining <= 0:
                break
            found.append(chunk if len(chunk) <= remaining else chunk[len(chunk) - remaining :])
            remaining -= len(chunk)
        found.reverse()
        return found
