"""A real server that runs in the test's own trio event loop, and helpers to talk to it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio
import trio.testing

from clustrio.node.config import Config
from clustrio.node.platforms import sockets
from clustrio.node.runtime.server import Server
from clustrio.node.runtime.system.disk import Disk
from clustrio.node.runtime.system.log import RedisLog

from .platforms import IS_LINUX
from .raw import encode_command

#: The ports that replace Unix sockets. Windows has none, and `tmp_path` is too long on macOS.
_ports: dict[Path, int] = {}


def open_server(config: Config, log: RedisLog, tmp_path: Path, disk: Disk | None = None) -> Server:
    """Return a listening server that `connect` can reach, regardless of its `port`."""
    if IS_LINUX:
        config.load(f"unixsocket {tmp_path / 's'}\nunixsocketperm 700")
    server = Server(config, log, disk=disk)
    if not IS_LINUX:
        server.listeners.append(sockets.listen_tcp("127.0.0.1", 0, 128))
        _ports[tmp_path] = server.listeners[0].getsockname()[1]
    server.open_listeners()
    return server


def make_server(tmp_path: Path, *lines: str, disk: Disk | None = None) -> Server:
    config = Config()
    config.load("\n".join(("port 0\nsave ''", *lines)))
    return open_server(config, RedisLog(str(tmp_path / "log")), tmp_path, disk)


@asynccontextmanager
async def running_server(
    tmp_path: Path, *lines: str, disk: Disk | None = None
) -> AsyncIterator[Server]:
    server = make_server(tmp_path, *lines, disk=disk)
    failure = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        try:
            yield server
        except Exception as error:
            # A cancelled server leaks its sockets, and their ResourceWarning fails a later test.
            failure = error
        server.request_stop()
    if failure is not None:
        raise failure


async def connect(tmp_path: Path) -> trio.SocketStream:
    if not IS_LINUX:
        return await sockets.connect("127.0.0.1", _ports[tmp_path])
    return await trio.open_unix_socket(str(tmp_path / "s"))


async def send_and_receive(stream: trio.abc.Stream, data: bytes, length: int) -> bytes:
    """Send `data`, then read until `length` bytes have arrived or the stream ends."""
    reply = bytearray()
    with trio.fail_after(120):
        if data:
            await stream.send_all(data)
        while len(reply) < length and (chunk := await stream.receive_some()):
            reply += chunk
    return bytes(reply)


async def config_set(stream: trio.SocketStream, *args: str) -> bytes:
    request = encode_command([b"CONFIG", b"SET", *(arg.encode() for arg in args)])
    await stream.send_all(request)
    with trio.fail_after(120):
        return bytes(await stream.receive_some())
