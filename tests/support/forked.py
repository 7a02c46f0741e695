"""Start Clustrio's servers and commands for tests by forking a process that has already imported
them.

The tests start hundreds of each, and half a second of CPU time per start would dominate their run
time. Forking is only safe on Linux, so other systems start a new interpreter each time.
"""

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

from clustrio.tools.dev.server_process import RunningProcess
from clustrio.tools.local.forks import shared_fork_server

from .platforms import IS_LINUX


def _start(
    module: str,
    args: Sequence[str],
    files: Sequence[IO[bytes]],
    directory: Path | None = None,
    environment: Mapping[str, str] | None = None,
) -> RunningProcess:
    """Run a module's `main` in a new process, with `files` as its standard streams."""
    descriptors = [file.fileno() for file in files]
    return shared_fork_server.start(
        module, args, descriptors, directory=directory, environment=environment
    )


def fork_server(args: Sequence[str], directory: Path, log: IO[bytes]) -> RunningProcess:
    """Start a server with these command-line arguments."""
    with open(os.devnull, "rb") as devnull:
        return _start("clustrio.node.__main__", args, (devnull, log, log), directory)


def start_command(
    args: Sequence[str],
    environment: Mapping[str, str],
    files: tuple[IO[bytes], IO[bytes], IO[bytes]],
) -> RunningProcess:
    """Start `clustrio` with these arguments and standard streams."""
    module = "clustrio.tests.support.whole_command" if IS_LINUX else "clustrio.tools.__main__"
    return _start(module, args, files, environment=environment)


def run_command(
    args: Sequence[str], environment: Mapping[str, str], text: str, timeout_s: float
) -> tuple[int, str, str]:
    """Run `clustrio` with these arguments until it exits, and return its exit code, stdout and
    stderr.
    """
    with TemporaryFile() as stdin_file, TemporaryFile() as out, TemporaryFile() as errors:
        stdin_file.write(text.encode())
        stdin_file.seek(0)
        command = start_command(args, environment, (stdin_file, out, errors))
        try:
            code = command.wait(timeout_s)
        except subprocess.TimeoutExpired:
            command.kill()
            raise
        return code, _read_output(out), _read_output(errors)


def _read_output(file: IO[bytes]) -> str:
    # The command wrote through the same open file, and left it at its end.
    file.seek(0)
    return file.read().decode().replace("\r\n", "\n").replace("\r", "\n")
