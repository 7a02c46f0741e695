"""Keeps the values that are loaded in a Django transaction out of the cache until it commits.

Such a value may reflect uncommitted changes, so it's never shared with other callers. The load
keeps its lease, which detects invalidations as usual, and stores the value after the commit.
"""

import sys
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import anyio

from .batches import LoadBatcher

#: How long a lease is kept for a commit. Other callers are waiting for the value in the meantime.
_COMMIT_WAIT_TIMEOUT_S: Final = 2.0


def django_connections() -> Any:
    """Return Django's `connections`, or None if the program doesn't use Django."""
    # Another thread may be in the middle of importing Django.
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    is_used = connections is not None and sys.modules["django.conf"].settings.configured
    return connections if is_used else None


def connections_in_transaction() -> Sequence[Any]:
    """Return this thread's Django connections that are in a transaction."""
    if (connections := django_connections()) is None:
        return ()
    return [
        each
        for each in connections.all(initialized_only=True)
        if each.in_atomic_block or (each.connection is not None and not each.autocommit)
    ]


def has_reliable_commit_hooks(connection: Any) -> bool:
    """Return whether a connection's commit hooks run if, and only if, its transaction commits."""
    # They never run in a transaction that is managed manually. A `TestCase` may run them with
    # `captureOnCommitCallbacks`, and then rolls back.
    is_test = any(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)
    return bool(connection.in_atomic_block and connection.commit_on_exit and not is_test)


def move_to_front(owner: object, attribute: str, callback: object) -> None:
    """Make a callback that was just added to one of Django's lists run before the others.

    The application's callbacks may read a cached value, and one that raises skips all later ones.
    These lists are private, so if one is missing or looks different, the order stays as it is.
    """
    match getattr(owner, attribute, None):
        case list([*_, tuple(last)]) as entries if callback in last:
            entries.insert(0, entries.pop())


def on_commit_first(connection: Any, hook: Callable[[], None]) -> None:
    """Run a hook after the commit, before the application's own hooks."""
    connection.on_commit(hook)
    # `captureOnCommitCallbacks` finds a test's hooks by their positions.
    if has_reliable_commit_hooks(connection):
        move_to_front(connection, "run_on_commit", hook)


def after_commit(
    connections: Sequence[Any], on_commit: Callable[[], None], on_rollback: Callable[[], None]
) -> None:
    """Call `on_commit` once all connections have committed, or `on_rollback` if one doesn't."""
    if not all(map(has_reliable_commit_hooks, connections)):
        on_rollback()
        return
    waiting = set(range(len(connections)))

    def committed(number: int) -> None:
        waiting.discard(number)
        if not waiting:
            on_commit()

    def discarded(number: int) -> None:
        if number in waiting:
            on_rollback()

    for number, connection in enumerate(connections):
        hook = partial(committed, number)
        # Django has no rollback hook, but it discards the commit hooks, also those of a savepoint.
        weakref.finalize(hook, discarded, number).atexit = False
        connection.on_commit(hook)


class Transaction:
    """The loads that one call has made in a transaction. Its methods run in the event loop."""

    def __init__(self) -> None:
        #: For each load that waits for the commit: its end, and a function that repeats it.
        self.loads_awaiting_commit: list[tuple[anyio.Event, Callable[[], None]]] = []
        #: Batches must not mix the arguments of callers that see different data.
        self.batcher: LoadBatcher | None = None
        self._is_committed = False
        self._has_timed_out = False
        self._ended: anyio.Event | None = None

    async def wait_for_commit(self) -> bool:
        """Wait for the end of the transaction. Return False if it rolls back or takes too long."""
        with anyio.move_on_after(_COMMIT_WAIT_TIMEOUT_S) as timeout:
            await self._ended_event().wait()
        self._has_timed_out |= timeout.cancelled_caught
        return self._is_committed

    async def handle_commit(self) -> None:
        """Store the values. If their leases were already released, load them again."""
        self._is_committed = True
        self._ended_event().set()
        for done, repeat in self.loads_awaiting_commit:
            await done.wait()
            if self._has_timed_out:
                repeat()

    def handle_rollback(self) -> None:
        """Discard the values and release their leases."""
        self._ended_event().set()

    def _ended_event(self) -> anyio.Event:
        # The instance is created outside of the event loop.
        if self._ended is None:
            self._ended = anyio.Event()
        return self._ended
