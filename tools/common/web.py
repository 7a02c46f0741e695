"""The live page's local HTTP server, which runs in its own thread.

It enforces the following rules:

* Other websites must not be able to use the server. To prevent DNS rebinding, `Host` must be a
  loopback name with the server's port. `Origin` must match it or be absent. Everything except
  static files requires a secret token. GET requests have no side effects.
* A slow, idle or misbehaving client only affects its own connection.
"""

import contextlib
import hmac
import html
import json
import os
import re
import secrets
import socket
import sys
import tempfile
import threading
import time
import traceback
import webbrowser
from collections.abc import Awaitable, Callable, Mapping
from importlib import resources
from pathlib import Path
from typing import Final, Self

import trio
from attrs import frozen

from ...node.http.conversation import (
    HttpError,
    HttpRequestStream,
    Request,
    Response,
    encode_headers,
    encode_response,
)
from ...node.platforms import terminal

DEFAULT_PORT: Final = 7080
BODY_BYTES_MAX: Final = 64 * 1024
#: The path prefix of the Data view's static files and API requests.
DATA_VIEW_URL_PREFIX: Final = "/data/"
_LOOPBACK: Final = "127.0.0.1"
#: The number of consecutive ports to try if the default port is in use.
_PORT_ATTEMPTS: Final = 100
_CHUNK_BYTES: Final = 64 * 1024
#: The time limit for receiving a request, and for sending the response.
_IO_TIMEOUT_S: Final = 30.0
_CONNECTIONS_MAX: Final = 100
_STATIC_FILE_PACKAGES: Final = {
    "": "clustrio.tools.up.page",
    "data": "clustrio.tools.browse",
}
#: Excludes backslashes and drive letters, which would leave the directory on Windows.
_SAFE_FILE_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,99}")
_CONTENT_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
_CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_COMMON_HEADERS: Final = encode_headers(
    ("Content-Security-Policy", _CONTENT_SECURITY_POLICY),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
)

#: A streaming response, which takes over the connection.
StreamingResponse = Callable[[trio.SocketStream], Awaitable[None]]


@frozen
class AccessGuard:
    """Access control for the web server."""

    port: int
    token: str

    @property
    def allowed_hosts(self) -> frozenset[str]:
        """The accepted values of the Host header."""
        return frozenset(f"{name}:{self.port}" for name in ("127.0.0.1", "[::1]", "localhost"))

    def check_host_and_origin(self, request: Request) -> None:
        """Raise HttpError if the Host header is wrong or the request is cross-origin."""
        if request.headers.get("host", "").lower() not in self.allowed_hosts:
            raise HttpError(403, "unexpected Host header", f"use http://127.0.0.1:{self.port}/")
        origin = request.headers.get("origin")
        if origin is not None and origin.lower().removeprefix("http://") not in self.allowed_hosts:
            raise HttpError(
                403, "cross-origin requests are not allowed", "use the live page instead"
            )

    def check_token(self, request: Request) -> None:
        """Raise HttpError if the bearer token is missing or wrong."""
        given = request.headers.get("authorization", "").encode()
        if not hmac.compare_digest(given, f"Bearer {self.token}".encode()):
            next_step = "send 'Authorization: Bearer TOKEN'; 'clustrio page' prints the address"
            raise HttpError(403, "the token is missing or wrong", next_step)


class WebServer:
    """A context manager that runs a web server. Subclasses implement `handle_request`."""

    def __init__(self, port: int | None = None, host: str = _LOOPBACK) -> None:
        """Listen on `port`, or on a free port if it's None. Raise OSError on failure."""
        self._listeners = _listen(port, host)
        number = self._listeners[0].getsockname()[1]
        self.access_guard = AccessGuard(number, secrets.token_hex(16))
        self.url = f"http://{_LOOPBACK}:{number}/"
        self._started = threading.Event()
        self._thread = threading.Thread(
            target=trio.run, args=[self._serve], name="clustrio-control", daemon=True
        )

    def __enter__(self) -> Self:
        self._thread.start()
        self._started.wait()
        return self

    def __exit__(self, *exc_info: object) -> None:
        with contextlib.suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._nursery.cancel_scope.cancel)
        self._thread.join()

    # --- in the server thread ---------------------------------------------------------------------

    def start_background_tasks(self, nursery: trio.Nursery) -> None:
        """Start background tasks. Subclasses may override this."""

    async def handle_request(self, request: Request) -> Response | StreamingResponse:
        """Return the response to a request, or raise HttpError."""
        raise NotImplementedError

    async def run_in_thread(self, work: Callable[..., Response], *arguments: object) -> Response:
        """Build a response in a worker thread, without blocking other requests or shutdown."""
        return await trio.to_thread.run_sync(work, *arguments, abandon_on_cancel=True)

    async def _serve(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._connection_count = 0
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self.start_background_tasks(nursery)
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
            await self._handle_connection(stream)
        except trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError:
            # The client has disconnected or timed out.
            return
        finally:
            self._connection_count -= 1
            await trio.aclose_forcefully(stream)

    async def _handle_connection(self, stream: trio.SocketStream) -> None:
        """Handle the requests on a connection sequentially."""
        conversation = HttpRequestStream(BODY_BYTES_MAX)
        try:
            keeps_open = True
            while keeps_open:
                request = None
                try:
                    with trio.fail_after(_IO_TIMEOUT_S):
                        request = await _next_request(conversation, stream)
                    if request is None:
                        return
                    answer = await self._handle_request_safely(request)
                except HttpError as refusal:
                    answer = http_error_response(refusal)
                if not isinstance(answer, Response):
                    await answer(stream)
                    return
                await send_with_timeout(stream, encode_response(answer, int(time.time()), request))
                keeps_open = request is not None and request.keep_alive
        finally:
            conversation.close()

    async def _handle_request_safely(self, request: Request) -> Response | StreamingResponse:
        try:
            return await self.handle_request(request)
        except HttpError as refusal:
            return http_error_response(refusal)
        except Exception as failure:
            # This is a bug. Log it, and fail only this request.
            traceback.print_exc()
            next_step = "please report this bug and include the terminal output"
            return http_error_response(HttpError(500, f"internal error: {failure!r}", next_step))


def _listen(requested_port: int | None, host: str) -> list[socket.socket]:
    """Listen on the same port for IPv4 and IPv6. Raise OSError if no port is available."""
    candidates = (
        [requested_port] if requested_port else range(DEFAULT_PORT, DEFAULT_PORT + _PORT_ATTEMPTS)
    )
    for port in candidates:
        try:
            listeners = [socket.create_server((host, port))]
        except OSError:
            continue
        # Not every machine supports IPv6.
        with contextlib.suppress(OSError):
            listeners.append(socket.create_server(("::1", port), family=socket.AF_INET6))
        return listeners
    raise OSError(
        f"port {requested_port or DEFAULT_PORT} is already in use: choose a different port"
    )


async def _next_request(
    conversation: HttpRequestStream, stream: trio.SocketStream
) -> Request | None:
    """Return the next request, or None on disconnect. Raise HttpError if it's invalid."""
    while (request := conversation.next_request()) is None:
        if interim := conversation.interim_response():
            await stream.send_all(interim)
        data = await stream.receive_some(_CHUNK_BYTES)
        if not data:
            return None
        conversation.buffer_input(bytes(data))
    return request


async def send_with_timeout(stream: trio.SocketStream, data: bytes) -> None:
    with trio.fail_after(_IO_TIMEOUT_S):
        await stream.send_all(data)


# ---- requests and responses ----------------------------------------------------------------------


def json_body(request: Request) -> Mapping[str, object]:
    kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if kind != "application/json":
        # Prevents CSRF: a form on another site can't send this content type.
        raise HttpError(
            400, "the request body is not JSON", "send 'Content-Type: application/json'"
        )
    try:
        body = json.loads(request.body or b"{}")
    except ValueError, RecursionError:
        raise HttpError(
            400, "the request body is not valid JSON", "send an object, such as {}"
        ) from None
    if not isinstance(body, dict):
        raise HttpError(400, "the request body is not a JSON object", "send an object, such as {}")
    return body


def static_file_response(path: str) -> Response:
    """Return a static file, given its path without the leading slash, or raise HttpError."""
    directory, _, name = path.rpartition("/")
    name = name or "index.html"
    kind = _CONTENT_TYPES.get(name.rpartition(".")[2])
    if kind is not None and directory in _STATIC_FILE_PACKAGES and _SAFE_FILE_NAME.fullmatch(name):
        file = resources.files(_STATIC_FILE_PACKAGES[directory]).joinpath("static", name)
        if file.is_file() and not path.startswith("/"):
            return make_response(200, kind, file.read_bytes())
    raise HttpError(404, f"{path[:100]!r} was not found", "start at /")


def make_response(status: int, content_type: str, body: bytes) -> Response:
    return Response(status, encode_headers(("Content-Type", content_type)) + _COMMON_HEADERS, body)


def json_response(status: int, value: object) -> Response:
    return make_response(status, "application/json", json.dumps(value).encode() + b"\n")


def http_error_response(refusal: HttpError) -> Response:
    return json_response(refusal.status, {"error": str(refusal), "next": refusal.hint})


# ---- the browser ---------------------------------------------------------------------------------


def open_browser_if_possible(url: str) -> None:
    """Open a URL in the browser, if the user has a graphical session."""
    if not has_local_display(os.environ, is_terminal=sys.stdout.isatty()):
        return
    # The URL contains the token, and other users can see the browser's arguments, so pass it a
    # private file that redirects to the URL. The file isn't deleted, since the browser may read it
    # after this process has exited.
    directory = os.environ.get("XDG_RUNTIME_DIR", "")
    with tempfile.NamedTemporaryFile(
        "w",
        encoding="utf-8",
        prefix="clustrio-page-",
        suffix=".html",
        dir=directory if os.access(directory, os.W_OK) else None,
        delete=False,
    ) as file:
        file.write(f'<!doctype html><meta http-equiv="refresh" content="0;url={html.escape(url)}">')
    webbrowser.open(Path(file.name).as_uri())


def has_local_display(environment: Mapping[str, str], *, is_terminal: bool) -> bool:
    """Return whether this is an interactive session with a local display."""
    if not is_terminal or "CI" in environment or "SSH_CONNECTION" in environment:
        return False
    return terminal.has_display(environment)
