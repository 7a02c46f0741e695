"""Make writers take turns while eviction is slow, to keep read latency low.

Storing a value that displaces hundreds of small keys takes a millisecond or two. If every
connection did that for its entire pipeline in one pass, a reader would wait for all of them. The
total work is unchanged, but only one such write runs per pass, and none while writers are outpacing
eviction.

A waiting request stays in memory even if its client disconnects, and new connections can arrive
much faster than one per pass. The queue is therefore bounded. While it is full, further writers
make room for themselves, however long that takes, which slows down the intake of requests.
"""

from collections.abc import Callable
from typing import Final

from ..data.chores import CHORE_STEP_MAX_NS, Chores
from ..dispatch.chore_waits import ChoreWait
from ..dispatch.clients import Clients
from ..dispatch.session import Session
from .memory_limit import MemoryLimit

#: Eviction counts as slow if it delays a command for longer than this.
_SLOW_EVICTION_NS: Final = CHORE_STEP_MAX_NS // 4
#: The queue is full at this size plus 1/N of `maxmemory`.
_QUEUE_BASE_CAPACITY_BYTES: Final = 4 << 20
_QUEUE_MAXMEMORY_DIVISOR: Final = 64
#: An allowance for the connection of a waiting writer, and for its further input.
_WRITER_OVERHEAD_BYTES: Final = 16 * 1024


class WriterQueue:
    """The writers that wait for their turn; the chore "writers" resumes them."""

    def __init__(
        self,
        clients: Clients,
        chores: Chores,
        limit: MemoryLimit,
        are_writes_outpacing_eviction: Callable[[], bool],
    ) -> None:
        self._clients = clients
        self._memory_limit = limit
        self._are_writes_outpacing_eviction = are_writes_outpacing_eviction
        #: Whether the most recent eviction by a command was slow.
        self.is_eviction_slow = False
        #: The waiting writers, in FIFO order, with the memory of each, and its total.
        self._bytes_by_waiting_writer: dict[ChoreWait, int] = {}
        self._size_bytes = 0
        #: The id of the client whose turn it is.
        self._next_writer_id: int | None = None
        self._chore = chores.add(
            "writers",
            self._resume_writers,
            self._bytes_by_waiting_writer.__len__,
            high_backlog=1,
            is_once_per_turn=True,
        )

    @property
    def is_full(self) -> bool:
        """Whether the waiting requests take so much memory that no other writer may wait."""
        return (
            self._size_bytes
            > _QUEUE_BASE_CAPACITY_BYTES
            + self._memory_limit.maxmemory_bytes // _QUEUE_MAXMEMORY_DIVISOR
        )

    def record_eviction_time(self, elapsed_ns: int) -> None:
        """Record how long a command spent on eviction."""
        self.is_eviction_slow = elapsed_ns > _SLOW_EVICTION_NS

    def postpone_unless_its_turn(self, session: Session, args: list[bytes]) -> bool:
        """Park a client that needs eviction, unless it's its turn. Return whether it's parked."""
        if session.id == self._next_writer_id:
            self._next_writer_id = None
            return False
        if self.is_full or not (self.is_eviction_slow or self._are_writes_outpacing_eviction()):
            return False
        if not ChoreWait.can_wait(session):
            return False
        wait = ChoreWait(self._clients, session, self._remove_writer)
        self._bytes_by_waiting_writer[wait] = _WRITER_OVERHEAD_BYTES + sum(map(len, args))
        self._size_bytes += self._bytes_by_waiting_writer[wait]
        wait.park_client(args)
        self.schedule_next_writer()
        return True

    def _remove_writer(self, wait: ChoreWait) -> None:
        self._size_bytes -= self._bytes_by_waiting_writer.pop(wait)

    def schedule_next_writer(self) -> None:
        """Schedule the next writer's turn, if one can run."""
        if self._can_resume_writer:
            self._chore.wake()

    @property
    def _can_resume_writer(self) -> bool:
        return bool(self._bytes_by_waiting_writer) and not self._are_writes_outpacing_eviction()

    def _resume_writers(self, is_time_up: Callable[[], bool]) -> bool:
        while self._can_resume_writer:
            wait = next(iter(self._bytes_by_waiting_writer))
            wait.resume_client()
            if self.is_eviction_slow:
                self._next_writer_id = wait.session.id
                break
        return self._can_resume_writer
