"""The interface to the process that a node runs in. The runtime implements it."""

from typing import Protocol

from attrs import frozen

from ..errors import CommandError
from .session import Session


class ConfigFile(Protocol):
    """The file that the configuration was read from; its methods may raise OSError."""

    @property
    def path(self) -> str:
        """The path of the file."""

    def read(self) -> str:
        """Return the contents, or an empty string if the file no longer exists."""

    def replace(self, text: str) -> None:
        """Replace the contents atomically."""


@frozen
class CpuTimes:
    """The CPU time used so far, in seconds."""

    system_s: float
    user_s: float
    children_system_s: float
    children_user_s: float
    main_thread_system_s: float
    main_thread_user_s: float


class Process(Protocol):
    """The process that the node runs in."""

    @property
    def process_id(self) -> int:
        """The process ID."""

    @property
    def executable(self) -> str:
        """The path of the program."""

    @property
    def system_name(self) -> str:
        """The kernel, its release and the architecture, as in `uname`."""

    @property
    def polling_api(self) -> str:
        """The mechanism for polling sockets."""

    @property
    def compiler_version(self) -> str:
        """The version of the compiler that built the interpreter."""

    @property
    def boot_id(self) -> str:
        """An ID that changes on every boot, or an empty string if the system has none."""

    @property
    def total_memory_bytes(self) -> int:
        """The machine's total memory."""

    @property
    def startup_memory_bytes(self) -> int:
        """The memory used by the process before it contained any data."""

    def resident_bytes(self) -> int:
        """Return the current resident memory of the process."""

    def cgroup_limit_bytes(self) -> int:
        """Return the lowest cgroup memory limit, or 0 if there is none. May raise OSError."""

    def cpu_times(self) -> CpuTimes:
        """Return the CPU time used so far."""

    @property
    def config_file(self) -> ConfigFile | None:
        """The configuration file, if the node was started with one."""

    def serve_other_clients(self, session: Session) -> None:
        """Serve other clients during a long command of `session`."""

    def sleep(self, seconds: float) -> None:
        """Block the whole node."""

    def crash(self) -> None:
        """Crash for DEBUG SEGFAULT. Raise CommandError if other nodes share the process."""

    def stop(self, exit_code: int) -> None:
        """Start a graceful shutdown."""


class StubProcess:
    """A stub `Process` for in-memory nodes, which don't have a process of their own."""

    process_id = 0
    executable = ""
    system_name = ""
    boot_id = ""
    polling_api = "none"
    compiler_version = "0.0.0"
    total_memory_bytes = 0
    startup_memory_bytes = 0

    def resident_bytes(self) -> int:
        """Return 0, since the memory usage is unknown."""
        return 0

    def cgroup_limit_bytes(self) -> int:
        """Return 0, since there is no limit."""
        return 0

    def cpu_times(self) -> CpuTimes:
        """Return zeros, since the CPU times are unknown."""
        return CpuTimes(0.0, 0.0, 0.0, 0.0, 0.0, 0.0)

    config_file: ConfigFile | None = None

    def serve_other_clients(self, session: Session) -> None:
        """Do nothing, since there are no other clients to serve."""

    def sleep(self, seconds: float) -> None:
        """Do nothing."""

    def crash(self) -> None:
        """Raise CommandError, because other nodes share the process."""
        raise CommandError(
            b"ERR This node shares its process with other nodes, which would also terminate"
        )

    def stop(self, exit_code: int) -> None:
        """Do nothing."""
