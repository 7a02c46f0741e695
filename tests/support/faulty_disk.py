"""A disk that fails, or kills the process, at a chosen operation."""

import errno
import os
from typing import Final

from clustrio.node.runtime.system.disk import Disk

from .platforms import kill_process

#: The fault that kills the process at the chosen operation.
KILL: Final = "kill"
SHORT: Final = "short"


class FaultyDisk(Disk):
    """Injects a fault from operation number `at` on (counted from 1).

    `fault` is `KILL` (the process dies before the operation), `SHORT` (half of the data is written,
    then the disk is full), or the name of an error such as `ENOSPC`. The fault occurs `times`
    times; after that, the disk works again.
    """

    def __init__(self, at: int, fault: str, times: int = 1) -> None:
        self.at: Final = at
        self.fault: Final = fault
        self.times: Final = times
        self.count = 0

    def _is_due(self) -> bool:
        self.count += 1
        return self.at <= self.count < self.at + self.times

    def kill(self) -> None:
        """Kill this process, as a crash would."""
        kill_process(os.getpid())

    def _step(self) -> None:
        if not self._is_due():
            return
        if self.fault == KILL:
            self.kill()
        code = errno.ENOSPC if self.fault == SHORT else getattr(errno, self.fault)
        raise OSError(code, os.strerror(code))

    def open(self, path: str, flags: int, mode: int = 0o644) -> int:
        """Fails, or opens."""
        self._step()
        return super().open(path, flags, mode)

    def write(self, descriptor: int, data: bytes | memoryview) -> int:
        """Fails, writes half, dies in the middle, or writes."""
        if not self._is_due():
            return super().write(descriptor, data)
        if self.fault in (KILL, SHORT):
            written = super().write(descriptor, data[: len(data) // 2])
            if self.fault == KILL:
                self.kill()
            return written
        code = getattr(errno, self.fault)
        raise OSError(code, os.strerror(code))

    def sync(self, descriptor: int) -> None:
        """Fails, or does nothing, because written data survives the end of a process anyway."""
        self._step()

    def rename(self, old: str, new: str) -> None:
        """Fails, or renames."""
        self._step()
        super().rename(old, new)

    def link(self, path: str, other: str) -> None:
        """Fails, or links."""
        self._step()
        super().link(path, other)

    def unlink(self, path: str) -> None:
        """Fails, or removes."""
        self._step()
        super().unlink(path)

    def truncate(self, descriptor: int, size: int) -> None:
        """Fails, or cuts off."""
        self._step()
        super().truncate(descriptor, size)

    def make_directory(self, path: str) -> None:
        """Fails, or makes it."""
        self._step()
        super().make_directory(path)

    def sync_directory(self, path: str) -> None:
        """Fails, or does nothing."""
        self._step()
