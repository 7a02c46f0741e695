"""What the pytest plugin requires of the servers that it reuses for many tests."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .errors import NodeDownError
    from .resetting import Changes


class ReusableServers(ABC):
    """A `Server`, a `LocalCluster` or a `LocalSentinel`.

    Users see these classes, so the methods that only the plugin needs are private. Call them
    through the functions of this module.
    """

    @abstractmethod
    def reset(self) -> None:
        """Restore the initial state."""

    @abstractmethod
    def heal(self) -> object:
        """Remove all injected faults."""

    @abstractmethod
    def _find_crash(self) -> NodeDownError | None: ...

    @abstractmethod
    def _count_changes(self) -> Changes: ...

    @abstractmethod
    def _has_lasting_faults(self) -> bool: ...


def find_crash(servers: ReusableServers) -> NodeDownError | None:
    """Return the error for the first server that has crashed, if any."""
    return servers._find_crash()


def changes_of(servers: ReusableServers) -> Changes:
    """Summarize what has happened to the servers so far."""
    return servers._count_changes()


def has_lasting_faults(servers: ReusableServers) -> bool:
    """Return whether a fault has effects that `heal()` doesn't undo."""
    return servers._has_lasting_faults()
