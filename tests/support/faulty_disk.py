"""A disk that fails, or kills the process, at a chosen operation."""

import errno
import os
from typing import Final

from clustrio.node.runtime.system.disk import Disk

from .platforms import kill_process

#: The fault that kills the process at the chosen operation.
KILL: Final = "kill"
SHORT_WRITE: Final = "short"


class FaultyDisk(Disk):
    """Injects a fault from operation number `at` on (counted from 1).

    `fault` is `KILL` (the process dies before the operation), `SHORT_WRITE` (half of the data is
    written, then the disk is full), or the name of an error such as `ENOSPC`. The fault occurs
    `times` times; after that, the disk works again.
    """

    def __init__(self, at: int, fault: str, times: int = 1) -> None:
        self.first_faulty_operation: Final = at
        self.fault: Final = fault
        self.times: Final = times
        self.operation_count = 0

    def _count_and_check_fault(self) -> bool:
        self.operation_count += 1
        return (
            self.first_faulty_operation
            <= self.operation_count
            < self.first_faulty_operation + self.times
        )

    def kill(self) -> None:
        """Kill this process, as a crash would."""
        kill_process(os.getpid())

    def _inject_fault_if_due(self) -> None:
        if not self._count_and_check_fault():
            return
        if self.fault == KILL:
            self.kill()
        code = errno.ENOSPC if self.fault == SHORT_WRITE else getattr(errno, self.fault)
        raise OSError(code, os.strerror(code))

    def open(self, path: str, flags: int, mode: int = 0o644) -> int:
        """Open a file, unless a fault is due."""
        self._inject_fault_if_due()
        return super().open(path, flags, mode)

    def write(self, descriptor: int, data: bytes | memoryview) -> int:
        """Write the data. If a fault is due, raise an error, or write only half of the data and
        possibly kill the process.
        """
        if not self._count_and_check_fault():
            return super().write(descriptor, data)
        if self.fault in (KILL, SHORT_WRITE):
            written = super().write(descriptor, data[: len(data) // 2])
            if self.fault == KILL:
                self.kill()
            return written
        code = getattr(errno, self.fault)
        raise OSError(code, os.strerror(code))

    def sync(self, descriptor: int) -> None:
        """Inject a fault if one is due. No real fsync is needed, because written data survives a
        process crash.
        """
        self._inject_fault_if_due()

    def rename(self, old: str, new: str) -> None:
        """Rename a file, unless a fault is due."""
        self._inject_fault_if_due()
        super().rename(old, new)

    def link(self, path: str, other: str) -> None:
        """Create a hard link, unless a fault is due."""
        self._inject_fault_if_due()
        super().link(path, other)

    def unlink(self, path: str) -> None:
        """Remove a file, unless a fault is due."""
        self._inject_fault_if_due()
        super().unlink(path)

    def truncate(self, descriptor: int, size: int) -> None:
        """Truncate a file, unless a fault is due."""
        self._inject_fault_if_due()
        super().truncate(descriptor, size)

    def make_directory(self, path: str) -> None:
        """Create a directory, unless a fault is due."""
        self._inject_fault_if_due()
        super().make_directory(path)

    def sync_directory(self, path: str) -> None:
        """Inject a fault if one is due, and otherwise do nothing."""
        self._inject_fault_if_due()
