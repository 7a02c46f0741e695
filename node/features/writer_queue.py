"""Lets writers take turns while each of them needs a long time to make room.

A value that replaces hundreds of small keys takes a millisecond or two. If all connections did that
in one pass, with their whole pipelines, a reader would wait for the sum. The work stays the same,
but only one such write runs in each pass, and none while the writers are ahead of eviction.
"""

from collections.abc import Callable
from typing import Final

from ..data.chores import STEP_NS, Chores
from ..dispatch.chore_waits import ChoreWait
from ..dispatch.clients import Clients
from ..dispatch.session import Session

#: Making room is slow if it takes longer than this.
_SLOW_NS: Final = STEP_NS // 4


class WriterQueue:
    """The writers that wait for their turn; the chore "writers" resumes them."""

    def __init__(self, clients: Clients, chores: Chores, are_ahead: Callable[[], bool]) -> None:
        self._clients = clients
        self._are_ahead = are_ahead
        #: Whether it was slow when a command last made room.
        self.is_slow = False
        #: In the order of their arrival.
        self._waits: dict[ChoreWait, None] = {}
        #: The id of the client whose turn it is.
        self._next_id: int | None = None
        self._chore = chores.add(
            "writers", self._step, self._waits.__len__, high_backlog=1, is_once_per_turn=True
        )

    def note(self, took_ns: int) -> None:
        """A command has made room."""
        self.is_slow = took_ns > _SLOW_NS

    def postpone(self, session: Session, args: list[bytes]) -> bool:
        """Park a client that needs room, unless it is its turn."""
        if session.id == self._next_id:
            self._next_id = None
            return False
        if not ((self.is_slow or self._are_ahead()) and ChoreWait.is_possible(session)):
            return False
        wait = ChoreWait(self._clients, session, self._waits.pop)
        self._waits[wait] = None
        wait.begin(args)
        self.wake()
        return True

    def wake(self) -> None:
        """Give the next writer its turn soon, if it may have one."""
        if self._has_next:
            self._chore.wake()

    @property
    def _has_next(self) -> bool:
        return bool(self._waits) and not self._are_ahead()

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        while self._has_next:
            wait = next(iter(self._waits))
            wait.end()
            if self.is_slow:
                self._next_id = wait.session.id
                break
        return self._has_next
