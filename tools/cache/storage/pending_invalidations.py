"""The invalidations that couldn't be delivered. All event loops and threads of a cache share them.

A key's pending invalidation is delivered before the key is read, so this process never sees the old
value. They are only kept in memory, and are lost when the process exits.
"""

import atexit
import threading
from typing import Final
from weakref import WeakSet

from ....node.cluster_client.channel import Command
from ....node.platforms import forking
from ..errors import LOG

_PENDING_INVALIDATIONS_MAX: Final = 100_000
_LOCK: Final = threading.RLock()
forking.register_at_fork(
    before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release
)


class PendingInvalidations:
    """The command that invalidates each key. Safe to use from any thread."""

    def __init__(self) -> None:
        #: Only change this with the methods.
        self.commands: dict[bytes, Command] = {}
        self._has_warned = False
        _INSTANCES.add(self)

    def add(self, key: bytes, command: Command) -> bool:
        """Record an invalidation. Return False if there are too many."""
        if len(self.commands) >= _PENDING_INVALIDATIONS_MAX:
            LOG.warning(
                "too many pending invalidations; %s may be stale until it expires", key.decode()
            )
            return False
        with _LOCK:
            self.commands[key] = command
            self._has_warned = False
        return True

    def remove(self, key: bytes, command: Command) -> None:
        """Remove an invalidation, but not a later one for the same key."""
        with _LOCK:
            if self.commands.get(key) is command:
                del self.commands[key]

    def warn_if_any(self) -> None:
        """Report that nothing will retry the invalidations."""
        if (keys := list(self.commands)) and not self._has_warned:
            self._has_warned = True
            LOG.warning(
                "closing with %d invalidations undelivered, so keys such as %s may be stale until "
                "they expire; to prevent this, record changes in an outbox table (`Cache.outbox`)",
                len(keys),
                keys[0].decode(errors="replace"),
            )


_INSTANCES: Final = WeakSet[PendingInvalidations]()


@atexit.register
def _warn_at_exit() -> None:
    for pending in list(_INSTANCES):
        pending.warn_if_any()
