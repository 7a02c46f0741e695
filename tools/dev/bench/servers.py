"""Finds the servers to compare, and their versions."""

import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from clustrio.node.version import __version__
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, REDIS_SERVER_COMMAND

from .measure import installed_server_commands

CLUSTRIO: Final = "clustrio"
#: The newest versions that `make test-servers` has installed.
REDIS: Final = "redis"
VALKEY: Final = "valkey"
#: The redis-server on PATH. Older versions need less CPU time for some commands.
SYSTEM_REDIS: Final = "system-redis"
ALL_SERVERS: Final = (SYSTEM_REDIS, REDIS, VALKEY, CLUSTRIO)


def find_server(server: str) -> tuple[str, ...] | None:
    """Return the command that starts a server, or None if it isn't installed."""
    if server == CLUSTRIO:
        return CLUSTRIO_SERVER_COMMAND
    if server == SYSTEM_REDIS:
        return REDIS_SERVER_COMMAND if shutil.which(REDIS_SERVER_COMMAND[0]) else None
    return max(
        installed_server_commands(f"{server}-server=*"),
        key=lambda command: [*map(int, re.findall(r"\d+", Path(command[0]).parents[1].name))],
        default=None,
    )


def server_version(server: str, command: Sequence[str]) -> str:
    """Return a server's product name and version, such as "Valkey 9.1.0"."""
    if server == CLUSTRIO:
        return f"Clustrio {__version__}"
    output = subprocess.run([*command, "--version"], capture_output=True, text=True, check=True)
    (version,) = re.findall(r"\bv=(\S+)", output.stdout)
    return f"{'Valkey' if server == VALKEY else 'Redis'} {version}"
