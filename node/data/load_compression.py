"""Slow down incoming data while value compression catches up.

Snapshots, the AOF and other nodes deliver values uncompressed, so a full node receives several
times its `maxmemory`. Unlike a client's writes, this data can't be rejected, and mustn't cause
evictions. Instead, its readers pause between two pieces:

* A loader does the work itself (`step`), because chores aren't scheduled while a node is loading.
* A stream is slowed to a trickle (`StreamThrottle`). It never stops, so heartbeats and
  acknowledgments keep flowing, however long compression takes.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from .chores import CHORE_STEP_MAX_NS
from .compression import Compression
from .defrag import Defrag
from .keyspace import Keyspace

_COMPRESSION_STEP_NS: Final = 4 * CHORE_STEP_MAX_NS
#: A trickle delivers about 1.6 MB per second, in pieces of at least this size.
_THROTTLED_CHUNK_BYTES: Final = 32 * 1024
_PAUSE_PER_CHUNK_MS: Final = 20
_PAUSE_MAX_MS: Final = 500


class StreamThrottle:
    """Computes the pauses that limit the rate of one stream."""

    def __init__(self) -> None:
        self._bytes_since_last_pause = 0

    def pause_ms_after_input(self, size_bytes: int) -> int:
        """Count input that arrived while compression was behind, and return how long to pause."""
        chunks, self._bytes_since_last_pause = divmod(
            self._bytes_since_last_pause + size_bytes, _THROTTLED_CHUNK_BYTES
        )
        return min(chunks * _PAUSE_PER_CHUNK_MS, _PAUSE_MAX_MS)


class LoadCompressor:
    """Compresses the data that a node is loading."""

    def __init__(
        self, keyspace: Keyspace, compression: Compression, defrag: Defrag, timer: Callable[[], int]
    ) -> None:
        self._keyspace = keyspace
        self._timer = timer
        self._compression = compression
        self._defrag = defrag

    def step(self) -> bool:
        """Compress for a moment, and return whether work is left. Don't call this in a command."""
        if self._keyspace.codec is None:
            return False
        deadline_ns = self._timer() + _COMPRESSION_STEP_NS
        self._compression.catch_up(lambda: self._timer() >= deadline_ns)
        return self._compression.has_work

    def compress_until_chunk_fits(self) -> None:
        """Block until the next piece fits, for a loader that can't yield to the event loop."""
        if self.step():
            self._compression.catch_up_fully()

    @contextmanager
    def using_keyspace(self, keyspace: Keyspace) -> Iterator[None]:
        """Compress a keyspace that is being loaded next to the node's own, instead of that one."""
        keyspace.set_collection_accounting(self._keyspace.codec is not None)
        self._compression.set_loading_keyspace(keyspace)
        self._defrag.set_loading_keyspace(keyspace)
        try:
            yield
        finally:
            self._compression.set_loading_keyspace(None)
            self._defrag.set_loading_keyspace(None)
