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
        """The contents; empty if the file no longer exists."""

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
    def polling(self) -> str:
        """The mechanism for polling sockets."""

    @property
    def compiler_version(self) -> str:
        """The version of the compiler that built the interpreter."""

    @property
    def boot_id(self) -> str:
        """Changes with each start of the machine; empty if the system has none."""

    @property
    def total_memory_bytes(self) -> int:
        """The memory of the machine."""

    @property
    def startup_bytes(self) -> int:
        """The memory of the process before it contained any data."""

    def resident_bytes(self) -> int:
        """The current memory of the process."""

    def group_limit_bytes(self) -> int:
        """The tightest memory limit of its control groups, or 0; raises OSError."""

    def cpu_times(self) -> CpuTimes:
        """The CPU time used so far."""

    @property
    def config_file(self) -> ConfigFile | None:
        """The configuration file, if the node was started with one."""

    def serve_others(self, session: Session) -> None:
        """Serve other clients during a long command of `session`."""

    def sleep(self, seconds: float) -> None:
        """Block the whole node."""

    def crash(self) -> None:
        """DEBUG SEGFAULT; raises CommandError if the process contains other nodes."""

    def stop(self, exit_code: int) -> None:
        """Start an orderly shutdown."""


class NoProcess:
    """The process of a node in memory, which has no process of its own."""

    process_id = 0
    executable = ""
    system_name = ""
    boot_id = ""
    polling = "none"
    compiler_version = "0.0.0"
    total_memory_bytes = 0
    startup_bytes = 0

    def resident_bytes(self) -> int:
        """Unknown."""
        return 0

    def group_limit_bytes(self) -> int:
        """There is none."""
        return 0

    def cpu_times(self) -> CpuTimes:
        """Unknown."""
        return CpuTimes(0.0, 0.0, 0.0, 0.0, 0.0, 0.0)

    config_file: ConfigFile | None = None

    def serve_others(self, session: Session) -> None:
        """There are no other clients to serve."""

    def sleep(self, seconds: float) -> None:
        """Does nothing."""

    def crash(self) -> None:
        """Refused, because the process contains other nodes."""
        raise CommandError(
            b"ERR This node shares its process with other nodes, which would also terminate"
        )

    def stop(self, exit_code: int) -> None:
        """Does nothing."""
