"""Clustrio's servers and commands for tests, forked from the process that has loaded them.

The tests start hundreds of each; half a second of a processor for every one would be most of their
time. Forking is only safe on Linux, so other systems start a new interpreter each time.
"""

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

from clustrio.tools.local.forks import forge
from clustrio.tools.local.server_process import RunningProcess

from .platforms import IS_LINUX


def _start(
    module: str,
    words: Sequence[str],
    files: Sequence[IO[bytes]],
    directory: Path | None = None,
    environment: Mapping[str, str] | None = None,
) -> RunningProcess:
    """Run a module's `main` in a new process, with `files` as its standard streams."""
    descriptors = [file.fileno() for file in files]
    return forge.start(module, words, descriptors, directory=directory, environment=environment)


def fork_server(words: Sequence[str], directory: Path, log: IO[bytes]) -> RunningProcess:
    """Start a server with these words on its command line."""
    with open(os.devnull, "rb") as nothing:
        return _start("clustrio.node.__main__", words, (nothing, log, log), directory)


def start_command(
    words: Sequence[str],
    environment: Mapping[str, str],
    files: tuple[IO[bytes], IO[bytes], IO[bytes]],
) -> RunningProcess:
    """Start `clustrio` with these words and standard streams."""
    module = "clustrio.tests.support.whole_command" if IS_LINUX else "clustrio.tools.__main__"
    return _start(module, words, files, environment=environment)


def run_command(
    words: Sequence[str], environment: Mapping[str, str], text: str, timeout_s: float
) -> tuple[int, str, str]:
    """Run `clustrio` with these words to its end: its exit code, output and errors."""
    with TemporaryFile() as given, TemporaryFile() as out, TemporaryFile() as errors:
        given.write(text.encode())
        given.seek(0)
        command = start_command(words, environment, (given, out, errors))
        try:
            code = command.wait(timeout_s)
        except subprocess.TimeoutExpired:
            command.kill()
            raise
        return code, _text_of(out), _text_of(errors)


def _text_of(file: IO[bytes]) -> str:
    # The command wrote through the same open file, and left it at its end.
    file.seek(0)
    return file.read().decode().replace("\r\n", "\n").replace("\r", "\n")
