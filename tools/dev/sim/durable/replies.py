"""Hold a simulated server's replies until they're safe to send (compare `held_replies.pxi`).

Requests are executed immediately, but each reply is held until a given log offset is committed. The
connection is never blocked. At the end of an event loop pass, after the last request was received:

* `add_reply` each reply with the offset of the last write to its keys. The reply must wait for that
  write, because a client must not see data that a failover could roll back. Nil replies and errors
  reveal data too.
* `hold_current_pass_replies` holds the replies. If the member has no lease (`has_lease`), another
  node may have been elected. In that case, first write an entry to the stream (GETACK) and hold the
  replies until it's committed, which only happens if there is no new primary.
* `release` returns the replies whose offsets are committed, now and on every acknowledgment.

A reply therefore only ever waits for an offset, and `has_lease` is the only place that depends on
clocks.
"""

from collections.abc import Iterable
from heapq import heappop, heappush
from typing import Final

from attrs import Factory, define

#: A hash collision causes a short unnecessary wait, never a wrong reply.
LAST_WRITES_TABLE_SIZE: Final = 65_536


@define(eq=False)
class LastWriteOffsets:
    """The log offset of the last write to each key, indexed by key hash."""

    table_size: int = LAST_WRITES_TABLE_SIZE
    #: The offset of the last entry that affects all keys: FLUSHALL, SWAPDB or a shard record.
    last_all_keys_write_offset: int = 0
    offsets: dict[int, int] = Factory(dict)

    def record(self, key_hash: int, end: int) -> None:
        """Record a write to a key that ends at offset `end`."""
        self.offsets[key_hash % self.table_size] = end

    def latest_offset_for(self, key_hashes: Iterable[int]) -> int:
        """Return the end offset of the last write to any of these keys."""
        offsets = self.offsets
        return max([offsets.get(each % self.table_size, 0) for each in key_hashes], default=0)


def required_commit_offset(writes: LastWriteOffsets, key_hashes: Iterable[int]) -> int:
    """Return the offset that must be committed before a reply about these keys is sent."""
    return max(writes.last_all_keys_write_offset, writes.latest_offset_for(key_hashes))


@define(eq=False)
class HeldReplies[Reply]:
    """The replies that a primary holds, for all its connections."""

    #: (connection, offset, reply) for each reply of the current pass.
    _current_pass_replies: list[tuple[int, int, Reply]] = Factory(list)
    #: A heap of (offset, sequence number, connection, reply).
    _waiting_replies: list[tuple[int, int, int, Reply]] = Factory(list)
    #: The offset that each connection's last reply waits for. Later replies must not overtake it.
    _awaited_offset_by_connection: dict[int, int] = Factory(dict)
    _reply_sequence_number: int = 0

    def add_reply(self, connection: int, offset: int, reply: Reply) -> None:
        """Add a reply that must be held at least until `offset` is committed."""
        self._current_pass_replies.append((connection, offset, reply))

    @property
    def count(self) -> int:
        """The number of held replies."""
        return len(self._waiting_replies)

    @property
    def has_replies_in_current_pass(self) -> bool:
        """Whether the current pass has produced any replies."""
        return bool(self._current_pass_replies)

    def hold_current_pass_replies(self, barrier_offset: int = 0) -> None:
        """Hold this pass's replies.

        `barrier_offset` ends the entry written in place of a lease, if any.
        """
        for connection, offset, reply in self._current_pass_replies:
            offset = max(
                offset, barrier_offset, self._awaited_offset_by_connection.get(connection, 0)
            )
            self._awaited_offset_by_connection[connection] = offset
            self._reply_sequence_number += 1
            heappush(
                self._waiting_replies, (offset, self._reply_sequence_number, connection, reply)
            )
        self._current_pass_replies.clear()

    def release(self, committed: int) -> list[tuple[int, Reply]]:
        """Remove and return the (connection, reply) pairs that can now be sent."""
        released = []
        while self._waiting_replies and self._waiting_replies[0][0] <= committed:
            offset, _, connection, reply = heappop(self._waiting_replies)
            released.append((connection, reply))
            if self._awaited_offset_by_connection.get(connection) == offset:
                del self._awaited_offset_by_connection[connection]
        return released

    def discard_all(self) -> set[int]:
        """Discard all replies after stepping down, and return the connections to close.

        The clients must not receive errors, because their writes may still be committed.
        """
        connections = {connection for _, _, connection, _ in self._waiting_replies}
        connections |= {connection for connection, _, _ in self._current_pass_replies}
        self._waiting_replies.clear()
        self._current_pass_replies.clear()
        self._awaited_offset_by_connection.clear()
        return connections
