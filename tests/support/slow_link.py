"""A TCP proxy with limited bandwidth.

Loopback is faster than any real network, so a sender's queue is nearly always empty there. Behind
this proxy, the queue fills up, which exposes connections that are closed or timed out too early.
"""

import socket
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Final

import trio

_HOST: Final = "127.0.0.1"
_READ_BYTES: Final = 64 * 1024
#: The pause after each read, which limits the bandwidth to about 20 MB/s in each direction.
_PAUSE_S: Final = 0.003


def _socket_with_small_buffer() -> socket.socket:
    """Return a socket whose receive buffer doesn't grow to hold a whole transfer."""
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _READ_BYTES)
    return sock


async def _forward(source: trio.SocketStream, target: trio.SocketStream) -> None:
    # The other side sees a reset as an early end of the data.
    with suppress(trio.BrokenResourceError):
        while data := await source.receive_some(_READ_BYTES):
            await target.send_all(data)
            await trio.sleep(_PAUSE_S)
    with suppress(trio.BrokenResourceError):
        await target.send_eof()


@contextmanager
def slow_link(port: int | Callable[[], int]) -> Iterator[int]:
    """Forward connections to a local port slowly, and yield the port to connect to.

    If `port` is a function, it chooses the port for each connection, like a load balancer.
    """
    listener = _socket_with_small_buffer()
    listener.bind((_HOST, 0))
    listener.listen()
    scope = trio.CancelScope()
    token: Future[trio.lowlevel.TrioToken] = Future()

    async def serve(client: trio.SocketStream) -> None:
        with trio.socket.from_stdlib_socket(_socket_with_small_buffer()) as opened:
            try:
                await opened.connect((_HOST, port() if callable(port) else port))
            except ConnectionError:
                return  # The server is down, which the client sees as a closed connection.
            server = trio.SocketStream(opened)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_forward, client, server)
                nursery.start_soon(_forward, server, client)

    async def run() -> None:
        with scope:
            token.set_result(trio.lowlevel.current_trio_token())
            listening = trio.SocketListener(trio.socket.from_stdlib_socket(listener))
            await trio.serve_listeners(serve, [listening])

    own_port = listener.getsockname()[1]
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(trio.run, run)
        try:
            yield own_port
        finally:
            if not running.done():
                token.result().run_sync_soon(scope.cancel)
            running.result()
