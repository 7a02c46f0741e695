"""The control port of a running cluster: HTTP on this machine, in a thread of its own.

Owns the sockets. What a request means is in `requests.py`, what it does in `controller.py`, and
what there is to tell in `observer.py`. Rules: only this machine can connect; a client that is slow,
silent or talks nonsense costs nothing but its own connection.
"""

import contextlib
import secrets
import socket
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from importlib import resources
from typing import Final, Self

import trio

from ....node.http.conversation import (
    Conversation,
    RefusalError,
    Request,
    Response,
    encode_head,
    encode_response,
)
from ...local.cluster import LocalCluster
from ...local.control_address import ControlAddress, published
from ...local.errors import LocalClusterError
from ...local.shape import HOST
from ...observe.chronicle import Chronicle, Event, NewNode
from . import requests
from .controller import Controller
from .observer import ClusterObserver

DEFAULT_PORT: Final = 7080
#: If the default port is in use, the next ones are tried.
_TRIES: Final = 100
_CHUNK_BYTES: Final = 64 * 1024
#: The time limit for receiving a request, and for sending the response.
_PATIENCE_S: Final = 30.0
_CONNECTIONS_MAX: Final = 100
_PAGE: Final = "clustrio.tools.laboratory.page"
_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}


class ControlPort:
    """Serves the page, the events and the actions of a cluster; a context manager."""

    def __init__(self, cluster: LocalCluster, port: int | None = None, *, host: str = HOST) -> None:
        """`cluster` must be running, with `reports` enabled. Without `port`, a free one is used."""
        self._cluster = cluster
        self._chronicle = Chronicle(_members(cluster), cluster.node_timeout_ms)
        self._listeners = _listen(port, host)
        number = self._listeners[0].getsockname()[1]
        self._guard = requests.PortGuard(number, secrets.token_hex(16))
        self.address = ControlAddress(f"http://{HOST}:{number}/", self._guard.token)
        self._controller = Controller(cluster, self._chronicle, self._tell)
        self._started = threading.Event()
        self._thread = threading.Thread(target=self._run, name="clustrio-control", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        self._started.wait()
        return self

    def __exit__(self, *exc_info: object) -> None:
        with contextlib.suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._nursery.cancel_scope.cancel)
        self._thread.join()
        self._controller.close()

    def _tell(self, tell: Callable[[Chronicle, float], list[Event]]) -> int:
        """Add events to the story from any thread."""
        return trio.from_thread.run_sync(self._observer.tell, tell, trio_token=self._token)

    # --- in our own thread ------------------------------------------------------------------

    def _run(self) -> None:
        trio.run(self._serve)

    async def _serve(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._observer = ClusterObserver(self._cluster, self._chronicle, time.monotonic())
        self._connection_count = 0
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._observer.run)
            listeners = [
                trio.SocketListener(trio.socket.from_stdlib_socket(listener))
                for listener in self._listeners
            ]
            nursery.start_soon(trio.serve_listeners, self._serve_client, listeners)
            self._started.set()

    async def _serve_client(self, stream: trio.SocketStream) -> None:
        if self._connection_count >= _CONNECTIONS_MAX:
            await stream.aclose()
            return
        self._connection_count += 1
        try:
            await self._converse(stream)
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError):
            # The client has disconnected.
            return
        finally:
            self._connection_count -= 1
            await trio.aclose_forcefully(stream)

    async def _converse(self, stream: trio.SocketStream) -> None:
        """Answer the requests on a connection, one after the other."""
        conversation = Conversation(requests.BODY_BYTES_MAX)
        try:
            keeps_open = True
            while keeps_open:
                request = None
                try:
                    with trio.fail_after(_PATIENCE_S):
                        request = await _next_request(conversation, stream)
                    if request is None:
                        return
                    answer = await self._answer(request)
                except RefusalError as refusal:
                    answer = requests.refusal_response(refusal)
                if isinstance(answer, requests.EventsWanted):
                    await self._send_events(stream, answer)
                    return
                await _send(stream, encode_response(answer, int(time.time()), request))
                keeps_open = request is not None and request.keeps_open
        finally:
            conversation.close()

    async def _answer(self, request: Request) -> Response | requests.EventsWanted:
        """The response to a request, or a stream of events."""
        try:
            order = requests.read_request_untrusted(request, self._guard)
            match order:
                case requests.EventsWanted():
                    return order
                case requests.File(name):
                    return _file(name)
                case requests.Describe():
                    return requests.json_response(
                        200, self._chronicle.hello(self._observer.now_ms())
                    )
                case _:
                    seq = await trio.to_thread.run_sync(self._controller.carry_out, order)
                    return requests.json_response(202, {"seq": seq})
        except RefusalError as refusal:
            return requests.refusal_response(refusal)
        except Exception as failure:
            # A bug: only this request fails, and the error is logged.
            traceback.print_exc()
            next_step = "please report it, with what 'clustrio up' printed"
            return requests.refusal_response(
                RefusalError(500, f"this is a bug: {failure!r}", next_step)
            )

    async def _send_events(self, stream: trio.SocketStream, watch: requests.EventsWanted) -> None:
        """Send events until the client disconnects."""
        events, after = self._observer.stream, watch.after
        stream_of_events = requests.response_of(200, "application/x-ndjson", b"")
        head = encode_head(stream_of_events, int(time.time()), keeps_open=False)
        await _send(stream, head + b"\r\n")
        events.reader_count += not watch.is_quiet
        try:
            while True:
                lines, after = events.after(after)
                if lines:
                    await _send(stream, lines)
                await events.wait(after)
        finally:
            events.reader_count -= not watch.is_quiet


@contextlib.contextmanager
def controlled(
    cluster: LocalCluster, name: str, port: int | None = None, *, host: str = HOST
) -> Iterator[ControlAddress]:
    """Let this user's pages and programs watch and change a running cluster."""
    with ControlPort(cluster, port, host=host) as control, published(name, control.address):
        yield control.address


def _members(cluster: LocalCluster) -> list[NewNode]:
    """The nodes as they were started."""
    members = []
    for node in cluster.nodes:
        own = node.own_line()
        copied = None if node.index < cluster.primaries else node.index % cluster.primaries + 1
        members.append(NewNode(own.node_id, node.address, copied, own.slots))
    return members


def _listen(wanted: int | None, host: str) -> list[socket.socket]:
    """Listen on the same port for IPv4 and IPv6; raises LocalClusterError."""
    candidates = [wanted] if wanted else range(DEFAULT_PORT, DEFAULT_PORT + _TRIES)
    for port in candidates:
        try:
            listeners = [socket.create_server((host, port))]
        except OSError:
            continue
        # Not every machine supports IPv6.
        with contextlib.suppress(OSError):
            listeners.append(socket.create_server(("::1", port), family=socket.AF_INET6))
        return listeners
    raise LocalClusterError(f"port {wanted or DEFAULT_PORT} is already in use: choose another")


def _file(name: str) -> Response:
    """A file of the page; raises RefusalError."""
    kind = _TYPES.get(name.rpartition(".")[2])
    path = resources.files(_PAGE).joinpath("static", name)
    if kind is None or "/" in name or not path.is_file():
        raise RefusalError(404, f"there is no {name[:100]!r}", "begin at /")
    return requests.response_of(200, kind, path.read_bytes())


async def _next_request(conversation: Conversation, stream: trio.SocketStream) -> Request | None:
    """The next request; None if the connection was closed. Raises RefusalError."""
    while (request := conversation.next_request()) is None:
        if interim := conversation.interim():
            await stream.send_all(interim)
        data = await stream.receive_some(_CHUNK_BYTES)
        if not data:
            return None
        conversation.receive(bytes(data))
    return request


async def _send(stream: trio.SocketStream, data: bytes) -> None:
    with trio.fail_after(_PATIENCE_S):
        await stream.send_all(data)
