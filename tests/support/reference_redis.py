"""A real redis-server for comparisons.

It listens on a Unix socket, and is always killed afterward.
"""

import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from clustrio.tools.common.wire import RespConnection

from .engines import REDIS_8_8
from .waiting import wait_for

REDIS_SERVER_PATH = str(REDIS_8_8.directory / "redis-server")


class ReferenceRedisClient(RespConnection):
    def __init__(self, directory: Path, connection: socket.socket) -> None:
        super().__init__(connection)
        self.directory = directory

    def call(self, *args: str | bytes) -> object:
        """Send a command and return its reply. An error is returned as `hiredis.ReplyError`."""
        self.send([arg if isinstance(arg, bytes) else os.fsencode(arg) for arg in args])
        return self.read()

    def config(self, *patterns: str) -> dict[str, str]:
        reply = self.call("CONFIG", "GET", *patterns)
        assert isinstance(reply, list)
        fields = [field.decode("utf-8", "surrogateescape") for field in reply]
        return dict(zip(fields[0::2], fields[1::2], strict=True))


@contextmanager
def running_reference_redis(
    *options: str, config: str | None = None
) -> Iterator[ReferenceRedisClient]:
    """Run redis-server in a temporary directory. `config` is the content of its `redis.conf`."""
    # Use a Unix socket, because a TCP port could be taken by another server, whose data the tests
    # would then flush. pytest's temporary directories may be too long for a socket path.
    directory = Path(tempfile.mkdtemp(prefix="conf"))
    path = directory / "socket"
    arguments = [REDIS_SERVER_PATH]
    if config is not None:
        (directory / "redis.conf").write_text(config)
        arguments.append(str(directory / "redis.conf"))
    arguments += ["--port", "0", "--unixsocket", str(path), "--dir", str(directory), *options]
    with (directory / "log").open("w") as log:
        process = subprocess.Popen(arguments, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            _connect(connection, path, process)
            yield ReferenceRedisClient(directory, connection)
    finally:
        process.kill()
        process.wait()
        shutil.rmtree(directory)


def _connect(connection: socket.socket, path: Path, process: subprocess.Popen[bytes]) -> None:
    def is_connected() -> bool:
        assert process.poll() is None, "redis-server gave up"
        return connection.connect_ex(str(path)) == 0

    wait_for(is_connected)
    connection.settimeout(20)


def redis_startup_error(directory: Path, *arguments: str) -> str:
    """Run redis-server with arguments that must make its startup fail, and return its standard
    error.
    """
    done = subprocess.run(
        [REDIS_SERVER_PATH, *arguments],
        cwd=directory,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 1, done
    return done.stderr.decode("utf-8", "surrogateescape")
