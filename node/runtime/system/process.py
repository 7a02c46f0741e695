"""Process management: daemonizing and the pid file."""

import os

from .log import RedisLog


def daemonize() -> None:
    """Continue as a child process without a terminal, and exit the parent."""
    if os.fork():
        os._exit(0)
    os.setsid()
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(null, descriptor)
    if null > 2:
        os.close(null)


def write_pid_file(path: str, log: RedisLog) -> None:
    """Write the process ID to a file. A failure doesn't stop the server."""
    try:
        with open(path, "w", encoding="ascii") as file:
            file.write(f"{os.getpid()}\n")
    except OSError as failure:
        log.warning(f"Cannot write the pid file {path}: {failure.strerror}")
