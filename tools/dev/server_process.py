"""Start and stop server processes for benchmarks and tests.

Each server runs in its own process group, and is killed when its parent process exits. It is
considered ready once it responds to PING, or asks for a password.
"""

import atexit
import contextlib
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Final, Self

from clustrio.node.platforms import children, clocks
from clustrio.tools.discovery.directories import ClusterDirectory
from clustrio.tools.local.engine import CLUSTRIO_SERVER_COMMAND as CLUSTRIO_SERVER_COMMAND
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.ports import ReservedPort, reserve_port
from clustrio.tools.local.shape import HOST

PING_REQUEST: Final = b"*1\r\n$4\r\nPING\r\n"

REDIS_SERVER_COMMAND: Final = ("redis-server",)

_LOG_FILE_NAME: Final = "log"
#: How many characters from the end of the log a `StartError` includes.
_LOG_TAIL_LENGTH: Final = 3000
_PING_INTERVAL_S: Final = 0.002

RunningProcess = children.Process
#: Starts a particular kind of server, given its arguments, working directory and log file.
FastServerLauncher = Callable[[Sequence[str], Path, IO[bytes]], RunningProcess]

#: Faster launchers, keyed by command prefix. They aren't used when startup time is measured.
fast_launchers: Final[dict[tuple[str, ...], FastServerLauncher]] = {}


class StartError(LocalServerError):
    """A server failed to start or respond in time. The message includes the end of its log."""


class ServerProcess:
    """A running server. When used as a context manager, it is stopped on exit."""

    def __init__(
        self,
        command: Sequence[str],
        arguments: Sequence[str] = (),
        *,
        name: str | None = None,
        uses_fast_launchers: bool = True,
        start_timeout_s: float = 40.0,
    ) -> None:
        self.command = tuple(command)
        self.arguments = tuple(arguments)
        self.name = name or _display_name(self.command)
        self.start_timeout_s = start_timeout_s
        self.measured_startup_s = 0.0
        self._uses_fast_launchers = uses_fast_launchers
        self._temporary_directory = ClusterDirectory(None, prefix="clustrio-server-")
        self._directory = self._temporary_directory.path
        self._reserved_port: ReservedPort | None = None
        self._process: RunningProcess | None = None
        _running_servers.add(self)
        try:
            self._start_on_new_port()
        except BaseException:
            self.stop()
            raise

    # --- interface for tests and benchmarks -------------------------------------------------------

    @property
    def port(self) -> int:
        assert self._reserved_port is not None, "the server has stopped"
        return self._reserved_port.port

    @property
    def pid(self) -> int:
        """The process ID of the server."""
        assert self._process is not None, "the server has stopped"
        return self._process.pid

    @property
    def directory(self) -> Path:
        """The server's working directory, which is removed when the server is stopped."""
        return self._directory

    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def log(self) -> str:
        """Return the server's log output."""
        path = self._directory / _LOG_FILE_NAME
        return path.read_text("utf-8", errors="replace") if path.exists() else ""

    def rss_bytes(self) -> int:
        return children.resident_bytes(self.pid)

    def cpu_seconds(self) -> float:
        """Return the user and system CPU time of all the server's threads."""
        return children.cpu_seconds(self.pid)

    def connect(self, timeout_s: float = 10.0) -> socket.socket:
        """Open a socket to the client port."""
        connection = socket.create_connection((HOST, self.port), timeout_s)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection

    def stop(self) -> None:
        """Stop the server's processes and remove its directory. This method is idempotent."""
        _running_servers.discard(self)
        process = self._process
        self._process = None
        if process is not None:
            _terminate(process)
        self._release_port()
        self._temporary_directory.close()

    def restart(self) -> None:
        """Restart the server after a crash or a hang, possibly on a different port."""
        if self._process is not None:
            _terminate(self._process)
            self._process = None
        self._release_port()
        self._start_on_new_port()

    def _release_port(self) -> None:
        if self._reserved_port is not None:
            self._reserved_port.release()
            self._reserved_port = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    # --- starting -----------------------------------------------------------------------------

    def _start_on_new_port(self) -> None:
        self._reserved_port = reserve_port()
        self._start()

    def _build_server_args(self) -> list[str]:
        arguments = ["--port", str(self.port), "--bind", HOST, "--dir", str(self._directory)]
        arguments += ["--save", "", "--appendonly", "no", "--enable-debug-command", "yes"]
        return arguments + list(self.arguments)

    def _launch(self, log: IO[bytes]) -> RunningProcess:
        args = [*self.command, *self._build_server_args()]
        for prefix, launcher in fast_launchers.items():
            if self._uses_fast_launchers and self.command[: len(prefix)] == prefix:
                return launcher(args[len(prefix) :], self._directory, log)
        return children.start(args, directory=self._directory, stdout=log, stderr=log)

    def _start(self) -> None:
        started_s = time.perf_counter()
        with (self._directory / _LOG_FILE_NAME).open("ab") as log:
            self._process = self._launch(log)
        while not self._responds_to_ping():
            if self._process.poll() is not None:
                code = self._process.returncode
                raise self._start_error(f"exited with code {code}")
            if time.perf_counter() - started_s > self.start_timeout_s:
                raise self._start_error("did not answer PING")
            clocks.sleep(_PING_INTERVAL_S)
        self.measured_startup_s = time.perf_counter() - started_s

    def _start_error(self, problem: str) -> StartError:
        return StartError(f"{self.name} {problem}:\n{self.log()[-_LOG_TAIL_LENGTH:]}")

    def _responds_to_ping(self) -> bool:
        with contextlib.suppress(OSError), self.connect(timeout_s=1.0) as connection:
            connection.sendall(PING_REQUEST)
            return connection.recv(64).startswith((b"+PONG", b"-NOAUTH"))
        return False


def _display_name(command: tuple[str, ...]) -> str:
    if command[: len(CLUSTRIO_SERVER_COMMAND)] == CLUSTRIO_SERVER_COMMAND:
        return "clustrio-server"
    return " ".join(Path(part).name for part in command)


def _terminate(process: RunningProcess) -> None:
    """Ask a process to exit, then kill it if necessary."""
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(timeout=3.0)
    process.kill()
    process.wait(timeout=10.0)


_running_servers: set[ServerProcess] = set()


@atexit.register
def _stop_all() -> None:
    for server in list(_running_servers):
        server.stop()
