"""Collect large amounts of data that arrive in chunks, without holding them in memory twice."""

from collections import deque
from collections.abc import Iterable, Iterator
from io import BytesIO
from mmap import mmap
from typing import Final

#: Large strings are processed in chunks of about this size.
CHUNK_BYTES: Final = 64 * 1024
_MMAP_BLOCK_BYTES: Final = 1024 * 1024


def join_chunks(chunks: Iterable[bytes]) -> bytes:
    """Like `b"".join`, but release each chunk before requesting the next."""
    # BytesIO grows a bytes object in place, and `getvalue` returns it without copying.
    text = BytesIO()
    text.writelines(chunks)
    return text.getvalue()


def chunks_of(text: bytes | bytearray, start: int = 0, end: int | None = None) -> Iterator[bytes]:
    """Yield a range of a string in chunks."""
    end = len(text) if end is None else end
    for offset in range(start, end, CHUNK_BYTES):
        yield bytes(text[offset : min(offset + CHUNK_BYTES, end)])


class ChunkQueue:
    """A queue of bytes that returns its memory to the operating system as it is drained.

    Memory from `malloc` usually stays resident after it is freed, so the value that is built from
    the bytes would add to it. The queue uses anonymous memory maps instead.
    """

    def __init__(self) -> None:
        self._blocks: deque[mmap] = deque()
        self._tail = bytearray()

    def append(self, data: bytes) -> None:
        self._tail += data
        if len(self._tail) >= _MMAP_BLOCK_BYTES:
            block = mmap(-1, len(self._tail))
            block.write(self._tail)
            self._blocks.append(block)
            self._tail.clear()

    def drain(self) -> Iterator[bytes]:
        """Remove and yield all bytes, in chunks."""
        while self._blocks:
            with self._blocks.popleft() as block:
                block.seek(0)
                while chunk := block.read(CHUNK_BYTES):
                    yield chunk
        tail = self._tail
        self._tail = bytearray()
        yield from chunks_of(tail)
