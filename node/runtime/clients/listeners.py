"""The sockets that clients connect to: the TCP addresses in `bind`, and a unix socket."""

import contextlib
import os
import socket
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from ...config import Config
from ...dispatch.records import Records
from ...platforms import clocks
from ..system.log import RedisLog

if TYPE_CHECKING:
    from ...dispatch.kernel import Log

_ALL_IPV4: Final = "*"
_ALL_IPV6: Final = "::*"
#: The minimum interval between logging the same error, to avoid filling the disk.
_QUIET_S: Final = 1.0
HTTP_CONNECTIONS_MAX: Final = 128
#: The maximum number of connections to accept from one listener per pass.
_ACCEPTS_MAX: Final = 128
#: Whether accepted sockets inherit the listener's options, which saves five system calls.
_INHERITS_OPTIONS: Final = sys.platform == "linux"
_STREAM: Final = int(socket.SOCK_STREAM)


class CannotListenError(Exception):
    """Binding failed for a required address, or for all. The message is meant for the log."""


class AcceptFailures:
    """Logs errors of accept(), at most once a second."""

    def __init__(self, log: "Log", what: str) -> None:
        self._log = log
        self._what = what
        self._quiet_until_s = 0.0

    def report(self, failure: OSError) -> None:
        """Log an error, which usually means that we ran out of file descriptors."""
        now_s = clocks.monotonic()
        if now_s >= self._quiet_until_s:
            self._quiet_until_s = now_s + _QUIET_S
            self._log.warning(f"Accepting {self._what} connection: {failure.strerror}")


class Acceptor:
    """Accepts clients from a listening socket; `admit` can reject one with an error message."""

    def __init__(
        self,
        listener: socket.socket,
        admit: Callable[[socket.socket], str | None],
        add: Callable[[socket.socket], object],
        pause: Callable[[int], None],
        log: "Log",
        records: Records,
        config: Config,
    ) -> None:
        self._listener, self._admit, self._add, self._pause = listener, admit, add, pause
        self._records, self._config = records, config
        self._family = int(listener.family)
        #: The `tcp-keepalive` that all waiting connections have inherited from the listener.
        self._inherited_s: int | None = None
        self._failures = AcceptFailures(log, "client")

    def __call__(self) -> None:
        """Accept the pending connections."""
        keepalive_s = self._config.tcp_keepalive
        if keepalive_s != self._inherited_s:
            self._inherited_s = None
            tune_client(self._listener, keepalive_s)
        for _ in range(_ACCEPTS_MAX):
            try:
                # PERFORMANCE: `accept` takes twice as long, because it converts ints to enums.
                descriptor, _ = self._listener._accept()  # type: ignore[attr-defined]
            except BlockingIOError:
                self._inherited_s = keepalive_s if _INHERITS_OPTIONS else None
                return
            except ConnectionAbortedError:
                return
            except OSError as failure:
                # We probably ran out of file descriptors. The connection stays in the backlog, so
                # unless the listener is paused, every pass would fail on it again.
                self._failures.report(failure)
                self._pause(self._listener.fileno())
                return
            client = socket.socket(self._family, _STREAM, 0, descriptor)
            if self._inherited_s is None:
                tune_client(client, keepalive_s)
            refusal = self._admit(client)
            if refusal is None:
                self._add(client)
            else:
                self._records.connections_rejected += 1
                with contextlib.suppress(OSError):
                    client.setblocking(False)
                    client.send(refusal.encode())
                client.close()


def open_tcp_listeners(config: Config, port: int, log: RedisLog) -> list[socket.socket]:
    """Open a listening socket for each `bind` address. A `-` prefix marks it as optional."""
    listeners: list[socket.socket] = []
    for address in config.bind:
        optional = address.startswith("-")
        host = address.removeprefix("-")
        try:
            listeners.append(_listen_tcp(host, port, config.tcp_backlog))
        except OSError as failure:
            if optional and _is_absent(failure):
                continue
            log.warning(
                "Warning: Could not create server TCP listening socket "
                f"{host}:{port}: bind: {failure.strerror}",
            )
            if optional:
                continue
            for listener in listeners:
                listener.close()
            raise CannotListenError(f"Failed listening on port {port} (tcp), aborting.") from None
    if config.bind and not listeners:
        raise CannotListenError(f"Failed listening on port {port} (tcp), aborting.")
    return listeners


def _listen_tcp(host: str, port: int, backlog: int) -> socket.socket:
    if host in (_ALL_IPV4, ""):
        family, address = socket.AF_INET, "0.0.0.0"
    elif host == _ALL_IPV6:
        family, address = socket.AF_INET6, "::"
    else:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        family, address = found[0][0], str(found[0][4][0])
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.bind((address, port))
        listener.listen(backlog)
    except OSError:
        listener.close()
        raise
    return listener


def _is_absent(failure: OSError) -> bool:
    """Return whether the error means that the address or its family is unavailable here."""
    import errno

    return failure.errno in (
        errno.EADDRNOTAVAIL,
        errno.EAFNOSUPPORT,
        errno.ENOPROTOOPT,
        errno.EPROTONOSUPPORT,
    )


def open_unix_listener(path: str, mode: int, backlog: int) -> socket.socket:
    """Open a listening Unix socket, setting its permissions before clients can connect."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(path)
        if mode:
            os.chmod(path, mode)
        # Clients can connect only after listen(), so the permissions are set in time.
        listener.listen(backlog)
    except OSError as failure:
        listener.close()
        raise CannotListenError(f"Failed opening Unix socket: bind: {failure.strerror}") from None
    return listener


def tune_client(client: socket.socket, keepalive_s: int) -> None:
    """Enable TCP_NODELAY, and configure TCP keepalive to detect dead peers."""
    if client.family == socket.AF_UNIX:
        return
    with contextlib.suppress(OSError):
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, keepalive_s > 0)
        if not keepalive_s:
            return
        idle = getattr(socket, "TCP_KEEPIDLE", getattr(socket, "TCP_KEEPALIVE", None))
        if idle is not None:
            client.setsockopt(socket.IPPROTO_TCP, idle, keepalive_s)
        if hasattr(socket, "TCP_KEEPINTVL"):
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, max(1, keepalive_s // 3))
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)


def plain_ip(address: str) -> str:
    """Convert an IPv4-mapped IPv6 address to plain IPv4 notation."""
    return address.removeprefix("::ffff:")


def peer_ip(client: socket.socket) -> str:
    """Return the peer's IP address, or "" for a Unix socket or a disconnected peer."""
    try:
        name = client.getpeername()
    except OSError:
        return ""
    return plain_ip(name[0]) if type(name) is tuple else ""


def is_loopback(client: socket.socket) -> bool:
    """Return whether the peer is connected via loopback or a Unix socket."""
    host = peer_ip(client)
    return host.startswith("127.") or host == "::1" or client.family == socket.AF_UNIX
