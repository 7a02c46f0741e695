"""Information about the server's process, and operations on it."""

import os
import platform
import resource
import sys
from collections.abc import Callable
from typing import Final

from ...dispatch.process import ConfigFile, CpuTimes
from ...dispatch.session import Session
from ...errors import CommandError
from ...platforms import clocks, polling
from .crashes import crash
from .memory import group_limit_bytes

_STATM: Final = "/proc/self/statm"
_BOOT_ID: Final = "/proc/sys/kernel/random/boot_id"


class SystemProcess:
    """The running process."""

    def __init__(self, config_file: ConfigFile | None = None, *, is_shared: bool = False) -> None:
        self.config_file: Final = config_file
        #: Whether the process contains other nodes.
        self._is_shared = is_shared
        self._serve_others: Callable[[Session], None] | None = None
        self._stop: Callable[[int], None] | None = None
        name = os.uname()
        self.executable: Final = os.path.abspath(sys.argv[0]) if sys.argv[0] else sys.executable
        self.system_name: Final = f"{name.sysname} {name.release} {name.machine}"
        self.polling: Final = polling.NAME
        self.compiler_version: Final = _compiler_version()
        self._page_bytes: Final = os.sysconf("SC_PAGE_SIZE")
        self.total_memory_bytes: Final = self._page_bytes * os.sysconf("SC_PHYS_PAGES")
        self.startup_bytes: Final = self.resident_bytes()

    def connect(self, serve_others: Callable[[Session], None], stop: Callable[[int], None]) -> None:
        """Set the callbacks that serve other clients and stop the node."""
        self._serve_others, self._stop = serve_others, stop

    def serve_others(self, session: Session) -> None:
        """Serve other clients during a long command of `session`."""
        if self._serve_others is not None:
            self._serve_others(session)

    def sleep(self, seconds: float) -> None:
        """Block the whole node."""
        clocks.sleep(seconds)

    def crash(self) -> None:
        """Crash for DEBUG SEGFAULT. Raise CommandError if the process contains other nodes."""
        if self._is_shared:
            raise CommandError(
                b"ERR This node shares its process with other nodes, which would also terminate"
            )
        crash()

    def stop(self, exit_code: int) -> None:
        """Start an orderly shutdown."""
        if self._stop is not None:
            self._stop(exit_code)

    @property
    def process_id(self) -> int:
        """The process ID. Not cached, because a daemon gets a new one later."""
        return os.getpid()

    @property
    def boot_id(self) -> str:
        """An ID that changes on every boot, or an empty string if the system has none."""
        try:
            with open(_BOOT_ID, encoding="ascii") as file:
                return file.read().strip()
        except OSError:
            return ""

    def resident_bytes(self) -> int:
        """Return the current resident memory, or its peak if the current value is unavailable."""
        try:
            statm = os.open(_STATM, os.O_RDONLY)
            try:
                return int(os.read(statm, 100).split()[1]) * self._page_bytes
            finally:
                os.close(statm)
        except OSError:
            highest = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            return highest if sys.platform == "darwin" else highest * 1024

    def group_limit_bytes(self) -> int:
        """Return the process's tightest cgroup memory limit, or 0. May raise OSError."""
        return group_limit_bytes()

    def cpu_times(self) -> CpuTimes:
        """Return the CPU time used so far."""
        own = resource.getrusage(resource.RUSAGE_SELF)
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        main = own
        if sys.platform == "linux":
            main = resource.getrusage(resource.RUSAGE_THREAD)
        return CpuTimes(
            system_s=own.ru_stime,
            user_s=own.ru_utime,
            children_system_s=children.ru_stime,
            children_user_s=children.ru_utime,
            main_thread_system_s=main.ru_stime,
            main_thread_user_s=main.ru_utime,
        )


def _compiler_version() -> str:
    """Return the GCC version as Redis reports it (`12.2.0`), or `0.0.0` for other compilers."""
    name, _, version = platform.python_compiler().partition(" ")
    return version.split(" ")[0] if name == "GCC" and version else "0.0.0"
