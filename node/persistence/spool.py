"""A byte queue that spills to disk, so that a slow reader costs little memory."""

from collections import deque
from collections.abc import Callable
from typing import Final

#: Stores a block outside of memory, and returns the function that reads it, which may raise
#: OSError. Returns None if it cannot store the block.
SpillFunction = Callable[[bytes], Callable[[], bytes] | None]

#: Small pieces are joined into blocks of this size.
_BLOCK_BYTES: Final = 64 * 1024
#: The maximum total size of the blocks kept in memory.
MEMORY_LIMIT_BYTES: Final = 2 * 1024 * 1024


def no_spill(block: bytes) -> None:
    """The `SpillFunction` of a node without a disk."""


class SpoolSection:
    """A part of a spool, which can grow until it is closed."""

    def __init__(self) -> None:
        self.blocks: deque[bytes | Callable[[], bytes]] = deque()
        self.unjoined_chunks: list[bytes] = []
        self.unjoined_bytes = 0
        self.size_bytes = 0
        self.is_open = True


class Spool:
    """A byte queue. Data is appended at the end, or to a section reserved earlier."""

    def __init__(self, spill: SpillFunction, memory_limit_bytes: int = MEMORY_LIMIT_BYTES) -> None:
        self._spill = spill
        self._memory_limit_bytes = memory_limit_bytes
        self._sections = deque([SpoolSection()])
        #: The total size of the spool.
        self.size_bytes = 0
        #: The size of the blocks in memory.
        self.memory_bytes = 0
        self.peak_bytes = 0

    @property
    def spilled_bytes(self) -> int:
        """The size of the blocks for which the spool needs no memory of its own."""
        unjoined_bytes = sum(section.unjoined_bytes for section in self._sections)
        return self.size_bytes - self.memory_bytes - unjoined_bytes

    def add(self, chunk: bytes, section: SpoolSection | None = None) -> None:
        """Append a piece; `take_block` never splits one."""
        section = section or self._sections[-1]
        size = len(chunk)
        section.unjoined_chunks.append(chunk)
        section.unjoined_bytes += size
        section.size_bytes += size
        self.size_bytes += size
        if section.unjoined_bytes >= _BLOCK_BYTES:
            self._join_chunks_into_block(section)

    def add_shared(self, data: bytes) -> None:
        """Append data that is in memory anyway. It isn't copied, spilled or in `memory_bytes`."""
        section = self._sections[-1]
        view = memoryview(data)
        self._join_chunks_into_block(section)
        for start in range(0, len(data), MEMORY_LIMIT_BYTES):
            section.blocks.append(view[start : start + MEMORY_LIMIT_BYTES].tobytes)
        section.size_bytes += len(data)
        self.size_bytes += len(data)

    def _join_chunks_into_block(self, section: SpoolSection, *, may_spill: bool = True) -> None:
        block = b"".join(section.unjoined_chunks)
        section.unjoined_chunks = []
        section.unjoined_bytes = 0
        is_full = may_spill and self.memory_bytes + len(block) > self._memory_limit_bytes
        if block and is_full and (read := self._spill(block)):
            section.blocks.append(read)
        elif block:
            section.blocks.append(block)
            self.memory_bytes += len(block)
            self.peak_bytes = max(self.peak_bytes, self.memory_bytes)

    def reserve_section(self) -> SpoolSection:
        """Reserve a section at the end. Later data can't be taken until it is closed."""
        self.close_section(self._sections[-1])
        self._sections += SpoolSection(), SpoolSection()
        return self._sections[-2]

    def close_section(self, section: SpoolSection) -> None:
        """Mark a section as complete."""
        self._join_chunks_into_block(section)
        section.is_open = False

    def clear(self) -> None:
        """Drop everything."""
        self._sections = deque([SpoolSection()])
        self.size_bytes = 0
        self.memory_bytes = 0

    def has_ready_bytes(self, size_bytes: int) -> bool:
        """Return whether at least `size_bytes` can be taken."""
        for section in self._sections:
            size_bytes -= section.size_bytes
            if size_bytes <= 0 or section.is_open:
                break
        return size_bytes <= 0

    def take_block(self) -> bytes:
        """Remove and return the first block, or b"" if none is ready. May raise OSError."""
        sections = self._sections
        while not (sections[0].size_bytes or sections[0].is_open):
            sections.popleft()
        section = sections[0]
        if not section.blocks:
            self._join_chunks_into_block(section, may_spill=False)
        block = section.blocks.popleft() if section.blocks else b""
        if isinstance(block, bytes):
            self.memory_bytes -= len(block)
        else:
            block = block()
        section.size_bytes -= len(block)
        self.size_bytes -= len(block)
        return block
