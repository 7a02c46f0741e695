"""Hold replies until the writes they depend on are safe.

Requests are executed immediately and their connections aren't blocked; only the replies are
delayed. A `DurabilityGuard`, installed with `DataPlane.set_reply_hold_guard`, defines what "safe"
means: synced to the AOF, or replicated to a quorum.

1. A command that accesses data marks its client (`reply_depends_on_pass`). Rejected requests,
   commands such as PING and Pub/Sub messages don't, so they are sent immediately.
2. At the end of a pass, when its writes are in the replication stream and the AOF, the guard
   returns the replication offset. The pass is numbered, and each reply waits for the pass that made
   the last write it could reveal. The compiled core tracks this per key; the pure-Python core uses
   the last write to any key.
3. The guard calls `DataPlane.release_held_replies` when the safe offset advances, and the replies
   are sent in request order.
"""

from collections import deque
from typing import Any, Protocol


class DurabilityGuard(Protocol):
    """Determines which part of the replication stream is safe."""

    def end_pass(self) -> tuple[int, int]:
        """Return the replication offset, and the minimum offset that replies must wait for.

        This is called after each pass whose replies depend on data, once its writes are in the AOF
        (if any). The minimum is either 0, or the end of a record that was just written to prove
        that no other node can accept writes.
        """


class HeldReplies:
    """The held replies of all clients of a node."""

    def __init__(self, guard: DurabilityGuard) -> None:
        self._guard = guard
        #: The passes with writes that haven't been released: each one's end offset, and the replies
        #: waiting for it.
        self._unreleased_passes: deque[tuple[int, list[tuple[Any, bytes]]]] = deque()
        #: The number of the last pass with writes.
        self._last_pass_with_writes = 0
        #: The number of the last released pass.
        self._last_released_pass = 0
        #: The replication offset after the last pass.
        self.last_pass_end_offset = 0
        #: The offset up to which writes are safe.
        self._safe_offset = 0

    @property
    def count(self) -> int:
        """The number of held replies. A client's replies from one pass count as one."""
        return sum(len(replies) for _, replies in self._unreleased_passes)

    @property
    def has_released_replies(self) -> bool:
        """Whether `take_released` would return anything."""
        return bool(self._unreleased_passes) and self._unreleased_passes[0][0] <= self._safe_offset

    def end_pass(self) -> None:
        """Ask the guard which offset the replies of this pass must wait for."""
        end, _ = self._guard.end_pass()
        if end > self.last_pass_end_offset:
            self.last_pass_end_offset = end
            self._last_pass_with_writes += 1
            self._unreleased_passes.append((end, []))

    def hold_if_unsafe(self, client: Any, reply: bytes) -> bool:
        """Hold a reply, or return False if it can be sent immediately."""
        number = client.last_held_reply_awaited_pass
        if client.reply_depends_on_pass:
            client.reply_depends_on_pass = 0
            number = self._last_pass_with_writes
        if number <= self._last_released_pass:
            return False
        client.last_held_reply_awaited_pass = number
        client.held_reply_bytes += len(reply)
        self._unreleased_passes[number - self._last_released_pass - 1][1].append((client, reply))
        return True

    def release_up_to(self, safe: int) -> None:
        """Mark the replication stream as safe up to the offset `safe`."""
        self._safe_offset = max(self._safe_offset, safe)

    def take_released(self) -> list[tuple[Any, bytes]]:
        """Remove and return the released replies, concatenated per client."""
        free: dict[Any, list[bytes]] = {}
        while self.has_released_replies:
            for client, reply in self._unreleased_passes.popleft()[1]:
                client.held_reply_bytes -= len(reply)
                free.setdefault(client, []).append(reply)
            self._last_released_pass += 1
        return [(client, b"".join(replies)) for client, replies in free.items()]

    def discard_all(self) -> None:
        """Drop all replies, because their connections are being closed."""
        self._last_released_pass = self._last_pass_with_writes
        self._unreleased_passes.clear()
