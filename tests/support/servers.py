"""Real servers for tests: Clustrio and the redis-server it must agree with.

`clustrio.tools.dev.server_process` starts the processes; this module adds what tests need. The
machinery is tested in `tests/server/test_servers.py`."""

import os
import shlex
import shutil
from collections.abc import Sequence
from typing import Final

from attrs import frozen

from clustrio.tools.dev.server_process import (
    CLUSTRIO_SERVER_COMMAND,
    REDIS_SERVER_COMMAND,
    ServerProcess,
    StartError,
)
from clustrio.tools.local.node import Node

from .raw import RawClient

__all__ = [
    "ListeningPort",
    "ServerProcess",
    "StartError",
    "client_of",
    "has_redis",
    "start_clustrio",
    "start_redis",
]

#: The environment variable with a command to run instead of Clustrio, for validating the tests
#: against another server.
SERVER_COMMAND_VARIABLE: Final = "CLUSTRIO_SUBJECT"
#: If this environment variable is 1, a missing version of Redis or Valkey is an error.
REQUIRE_REDIS_VARIABLE: Final = "CLUSTRIO_REQUIRE_REDIS"


def start_clustrio(*arguments: str) -> ServerProcess:
    """Start a Clustrio server from the current Python environment."""
    command: Sequence[str] = (
        shlex.split(os.environ.get(SERVER_COMMAND_VARIABLE, "")) or CLUSTRIO_SERVER_COMMAND
    )
    return ServerProcess(command, arguments, name="clustrio-server")


def start_redis(*arguments: str) -> ServerProcess:
    """Start a real redis-server; the test must carry the `redis_server` marker."""
    return ServerProcess(REDIS_SERVER_COMMAND, arguments, name="redis-server")


@frozen
class ListeningPort:
    """A server of which only the port is known, such as a proxy."""

    port: int


def client_of(server: ServerProcess | Node | ListeningPort, protocol: int = 2) -> RawClient:
    """Connect to a server."""
    client = RawClient("127.0.0.1", server.port)
    if protocol != 2:
        client.call("HELLO", str(protocol))
    return client


def has_redis() -> bool:
    """Whether a redis-server is installed."""
    return shutil.which(REDIS_SERVER_COMMAND[0]) is not None
