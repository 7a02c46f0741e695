"""Client-side caching: watches on tracked keys, and the local copies that depend on them.

A watch must be created *before* its key is read, so that a change between the reply and its use is
detected. Watches are weakly referenced, and don't need to be released. This module does no I/O.
"""

import math
import os
import time
from collections.abc import Callable, Hashable
from typing import Any, Final
from weakref import WeakValueDictionary

from ...common import skipped_time

#: Checking the process ID on every hit would be too slow.
_FORK_CHECK_INTERVAL_S: Final = 0.001


class KeyWatch:
    """A one-shot watch for the next change of a key."""

    __slots__ = ("__weakref__", "change_message", "is_unchanged", "listeners")

    def __init__(self) -> None:
        self.is_unchanged = True
        self.listeners: list[Callable[[], object]] = []
        #: The message that the server sent along with the change, if any.
        self.change_message = b""

    def mark_changed(self, message: bytes = b"") -> None:
        """Mark the key as possibly changed, and notify the listeners."""
        self.is_unchanged = False
        self.change_message = message
        listeners = self.listeners
        self.listeners = []
        for listener in listeners:
            listener()


class KeyWatches:
    """All watched keys of a process."""

    def __init__(self, channel: bytes = b"") -> None:
        #: This process's private Pub/Sub channel. Each message contains a key and a payload.
        self.pubsub_channel = channel
        self._watches: WeakValueDictionary[bytes, KeyWatch] = WeakValueDictionary()

    def watch_key(self, key: bytes) -> KeyWatch:
        """Return a watch on a key. The caller must then read the key with tracking enabled."""
        watch = self._watches.get(key)
        if watch is None:
            watch = KeyWatch()
            self._watches[key] = watch
        return watch

    def notify_changed(self, key: bytes | None, message: bytes = b"") -> None:
        """Trigger the watch on a key, or all watches if `key` is None."""
        if key is not None:
            watch = self._watches.pop(key, None)
            if watch is not None:
                watch.mark_changed(message)
            return
        watches = list(self._watches.values())
        self._watches.clear()
        for watch in watches:
            watch.mark_changed()

    def invalidate_threadsafe(self, key: bytes) -> bool:
        """Invalidate a key's watch from any thread. If there is one, `notify_changed` is due."""
        watch = self._watches.get(key)
        if watch is not None:
            watch.is_unchanged = False
        return watch is not None

    def discard_after_fork(self) -> None:
        """Invalidate all watches without notifying their listeners, for use after a fork."""
        for watch in self._watches.values():
            watch.is_unchanged = False
        self._watches.clear()


class LocalCopy:
    """A value cached in this process."""

    __slots__ = ("expires_at", "next_check_at", "pid", "value", "watches")

    def __init__(self, value: object, until: float, watches: tuple[KeyWatch, ...]) -> None:
        self.value: Any = value
        self.expires_at = until
        self.watches = watches
        self.pid = os.getpid()
        #: Until then, the result of `check` remains valid.
        self.next_check_at = -math.inf

    def check(self, now: float) -> bool:
        """Return whether the copy hasn't expired, and was made by this process."""
        # uWSGI forks without Python's hooks, and only the parent is told about changes.
        if now >= self.expires_at or self.pid != os.getpid():
            return False
        self.next_check_at = min(now + _FORK_CHECK_INTERVAL_S, self.expires_at)
        return True


class LocalCopies:
    """The local copies of one function's results, keyed by cache key or by plain arguments."""

    def __init__(self, max_age_s: float, size_max: int) -> None:
        self._max_age_s = max_age_s
        self._size_max = size_max
        #: Includes invalid copies; see `Lookups.local_copy`.
        self.by_call: dict[Hashable, LocalCopy] = {}

    def store(self, call: Hashable, value: object, fresh_s: float, watches: list[KeyWatch]) -> None:
        """Store a local copy. The watches must have been created before the value was read."""
        if len(self.by_call) >= self._size_max and call not in self.by_call:
            self.by_call.pop(next(iter(self.by_call)), None)
        until = time.monotonic() + skipped_time.skipped_s + min(fresh_s, self._max_age_s)
        self.by_call[call] = LocalCopy(value, until, tuple(watches))
