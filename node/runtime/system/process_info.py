"""Information about the server's process, and operations on it."""

import platform
import sys
from collections.abc import Callable
from typing import Final

from ...dispatch.process import ConfigFile, CpuTimes
from ...dispatch.session import Session
from ...errors import CommandError
from ...platforms import clocks, files, polling, process


class SystemProcess:
    """The running process."""

    def __init__(self, config_file: ConfigFile | None = None, *, is_shared: bool = False) -> None:
        self.config_file: Final = config_file
        #: Whether the process contains other nodes.
        self._hosts_other_nodes = is_shared
        self._serve_clients_callback: Callable[[Session], None] | None = None
        self._stop_callback: Callable[[int], None] | None = None
        self.executable: Final = files.absolute_path(sys.argv[0]) if sys.argv[0] else sys.executable
        self.system_name: Final = process.system_name()
        self.polling_api: Final = polling.POLLING_API_NAME
        self.compiler_version: Final = _compiler_version()
        self.total_memory_bytes: Final = process.total_memory_bytes()
        self.startup_memory_bytes: Final = self.resident_bytes()

    def set_callbacks(
        self, serve_others: Callable[[Session], None], stop: Callable[[int], None]
    ) -> None:
        """Set the callbacks that serve other clients and stop the node."""
        self._serve_clients_callback = serve_others
        self._stop_callback = stop

    def serve_other_clients(self, session: Session) -> None:
        """Serve other clients during a long command of `session`."""
        if self._serve_clients_callback is not None:
            self._serve_clients_callback(session)

    def sleep(self, seconds: float) -> None:
        """Block the whole node."""
        clocks.sleep(seconds)

    def crash(self) -> None:
        """Crash for DEBUG SEGFAULT. Raise CommandError if the process contains other nodes."""
        if self._hosts_other_nodes:
            raise CommandError(
                b"ERR This node shares its process with other nodes, which would also terminate"
            )
        process.crash()

    def stop(self, exit_code: int) -> None:
        """Start an orderly shutdown."""
        if self._stop_callback is not None:
            self._stop_callback(exit_code)

    @property
    def process_id(self) -> int:
        """The process ID. Not cached, because a daemon gets a new one later."""
        return process.current_pid()

    @property
    def boot_id(self) -> str:
        """An ID that changes on every boot, or an empty string if the system has none."""
        return process.boot_id()

    def resident_bytes(self) -> int:
        """Return the current resident memory, or its peak if the current value is unavailable."""
        return process.resident_bytes()

    def cgroup_limit_bytes(self) -> int:
        """Return the process's tightest cgroup memory limit, or 0. May raise OSError."""
        return process.cgroup_memory_limit_bytes()

    def cpu_times(self) -> CpuTimes:
        """Return the CPU time used so far."""
        own, children, main = process.cpu_times()
        return CpuTimes(
            system_s=own.system_s,
            user_s=own.user_s,
            children_system_s=children.system_s,
            children_user_s=children.user_s,
            main_thread_system_s=main.system_s,
            main_thread_user_s=main.user_s,
        )


def _compiler_version() -> str:
    """Return the GCC version as Redis reports it (`12.2.0`), or `0.0.0` for other compilers."""
    name, _, version = platform.python_compiler().partition(" ")
    return version.split(" ")[0] if name == "GCC" and version else "0.0.0"
