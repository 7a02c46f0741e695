"""An open-loop load generator for a cluster with TLS.

Requests are sent on a fixed schedule, whether or not earlier ones have been answered, and latency
is measured from the scheduled time. No call blocks, so a dead shard doesn't delay the others.
redis-benchmark can't replace this, because it waits for replies and exits when a node fails.
"""

import gc
import multiprocessing
import selectors
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import Enum, auto
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from typing import Final

import hiredis
from attrs import define, frozen

from clustrio.node.cluster_client.cluster_request import parse_redirect
from clustrio.node.cluster_client.topology import parse_cluster_slots
from clustrio.slots.hashing import SLOT_COUNT, key_slot
from clustrio.tools.common.wire import Reply, encode

from ..report import print_progress
from .cluster import APP_LOGIN, PORT, client_tls_context
from .dataset import key_of, read_command, version_in, write_command
from .recording import REQUEST_TIMEOUT_S, WRONG_REPLY, AcknowledgedWrite, Recording

_TICK_S: Final = 0.001
_REPLICA_READ_SHARE: Final = 0.2
#: The delay before a reconnect or a retry, and between requests for the slot map in an outage.
_RETRY_S: Final = 0.02
_REFRESH_S: Final = 1.0
#: After this much silence, a replica gets no more reads, and the slot map is refreshed.
_SUSPECT_AFTER_S: Final = 0.1
_CONNECTION_TIMEOUT_S: Final = 2.0
_IMMEDIATE_REDIRECTS_MAX: Final = 2
#: After these errors from a replica, a read goes to the primary.
_REPLICA_ERRORS: Final = ("LOADING", "MASTERDOWN")
_TLS_RECORD_BYTES: Final = 16_384


@frozen
class Traffic:
    """The requests to send."""

    key_count: int
    writes_per_s: int
    reads_per_write: int

    @property
    def requests_per_s(self) -> int:
        return self.writes_per_s * (1 + self.reads_per_write)


@define
class _Request:
    due_s: float
    number: int
    #: The version to write, or None for a read.
    version: int | None
    needs_primary: bool = True
    redirect_count: int = 0


class _Internal(Enum):
    """A request that isn't part of the load."""

    GREETING = auto()
    ASKING = auto()
    SLOT_MAP = auto()


class _Link:
    """A non-blocking connection. The methods that do I/O raise OSError if it fails."""

    def __init__(self, host: str, context: ssl.SSLContext, now_s: float, is_readonly: bool) -> None:
        self.host = host
        self.is_readonly = is_readonly
        self.socket = socket.socket()
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)
        self.socket.connect_ex((host, PORT))
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        self._reader = hiredis.Reader()
        self._plaintext = bytearray()
        self._ciphertext = bytearray()
        self.pending: deque[_Request | _Internal] = deque()
        self._waiting_since_s = now_s
        for command in [APP_LOGIN, ("READONLY",)] if is_readonly else [APP_LOGIN]:
            self.enqueue(_Internal.GREETING, encode(command), now_s)

    @property
    def is_logged_in(self) -> bool:
        return not self.pending or self.pending[0] is not _Internal.GREETING

    def silence_s(self, now_s: float) -> float:
        """Return for how long the next reply has been outstanding."""
        return now_s - self._waiting_since_s if self.pending else 0.0

    def is_responsive(self, now_s: float) -> bool:
        return self.is_logged_in and self.silence_s(now_s) < _SUSPECT_AFTER_S

    def enqueue(self, request: _Request | _Internal, data: bytes, now_s: float) -> None:
        if not self.pending:
            self._waiting_since_s = now_s
        self.pending.append(request)
        self._plaintext += data

    def flush(self) -> None:
        """Send as much as possible. The first writes also perform the TLS handshake."""
        if self._plaintext:
            with suppress(ssl.SSLWantReadError):
                while self._plaintext:
                    del self._plaintext[: self._tls.write(self._plaintext)]
            self._ciphertext += self._outgoing.read()
        if self._ciphertext:
            with suppress(BlockingIOError):
                del self._ciphertext[: self.socket.send(self._ciphertext)]

    def receive(self, now_s: float) -> list[tuple[_Request | _Internal, Reply]]:
        if not (data := self.socket.recv(4 * _TLS_RECORD_BYTES)):
            raise ConnectionResetError
        self._incoming.write(data)
        self._waiting_since_s = now_s
        with suppress(ssl.SSLWantReadError):
            while self._incoming.pending and (record := self._tls.read(_TLS_RECORD_BYTES)):
                self._reader.feed(record)
        replies = []
        while self.pending and (reply := self._reader.gets()) is not False:
            replies.append((self.pending.popleft(), reply))
        return replies


class _Generator:
    """Follows redirects, and repeats the requests of a failed connection. All are idempotent."""

    def __init__(self, traffic: Traffic, directory: Path, seed_host: str) -> None:
        self._traffic = traffic
        self._context = client_tls_context(directory)
        self.recording = Recording()
        self._rng = Random(0)
        # Unlike epoll, select() has timeouts of less than a millisecond.
        self._selector = selectors.SelectSelector()
        self._links: dict[tuple[str, bool], _Link] = {}
        #: The hosts of each slot, with the primary first, and all hosts in the latest slot map.
        self._hosts_by_slot: list[Sequence[str]] = [[seed_host]] * SLOT_COUNT
        self._listed_hosts = {seed_host}
        #: The requests that wait for a connection to a primary, or for their next attempt.
        self._parked: dict[str, deque[_Request]] = {}
        self._issued_count = 0
        self._finished_count = 0
        self._now_s = 0.0
        self._refresh_at_s = 0.0
        self._link(seed_host, is_readonly=False)

    def run(self, origin_s: float, should_stop: Callable[[], bool]) -> None:
        """Send requests from the monotonic time `origin_s`, and finish the pending ones."""
        maintain_at_s = time.monotonic() - origin_s
        self._refresh_at_s = maintain_at_s
        is_stopping = False
        while not is_stopping or self._finished_count < self._issued_count:
            ready = self._selector.select(_TICK_S - (time.monotonic() - origin_s) % _TICK_S)
            for key, _ in ready:
                self._now_s = time.monotonic() - origin_s
                self._receive(key.data)
            self._now_s = time.monotonic() - origin_s
            if self._now_s >= maintain_at_s:
                maintain_at_s = self._now_s + _RETRY_S
                is_stopping = should_stop()
                self._maintain()
            if not is_stopping:
                self._issue_due_requests()
            for link in [each for each in self._links.values() if each.pending]:
                try:
                    link.flush()
                except OSError:
                    self._close(link)

    def _issue_due_requests(self) -> None:
        traffic = self._traffic
        per_tick = traffic.requests_per_s * _TICK_S
        while (due_s := self._issued_count // per_tick * _TICK_S) <= self._now_s:
            write_index, position = divmod(self._issued_count, 1 + traffic.reads_per_write)
            self._issued_count += 1
            self.recording.lags_s[int(due_s)].append(self._now_s - due_s)
            if position:
                number = int(self._rng.random() * traffic.key_count)
                request = _Request(due_s, number, None, self._rng.random() >= _REPLICA_READ_SHARE)
            else:
                # The keys are written in turn, so that a later write doesn't hide a lost one.
                lap, number = divmod(write_index, traffic.key_count)
                request = _Request(due_s, number, lap + 1)
            if request.needs_primary or not self._send_to_replica(request):
                self._send_to_primary(request)

    def _hosts_of(self, request: _Request) -> Sequence[str]:
        return self._hosts_by_slot[key_slot(key_of(request.number))]

    def _link(self, host: str, *, is_readonly: bool) -> _Link:
        if (link := self._links.get((host, is_readonly))) is None:
            link = _Link(host, self._context, self._now_s, is_readonly)
            self._links[host, is_readonly] = link
            self._selector.register(link.socket, selectors.EVENT_READ, link)
        return link

    def _send(self, link: _Link, request: _Request) -> None:
        number = request.number
        version = request.version
        command = read_command(number) if version is None else write_command(number, version)
        link.enqueue(request, encode(command), self._now_s)

    def _send_to_replica(self, request: _Request) -> bool:
        replicas = self._hosts_of(request)[1:]
        link = self._links.get((self._rng.choice(replicas), True)) if replicas else None
        if link is None or not link.is_responsive(self._now_s):
            return False
        self._send(link, request)
        return True

    def _send_to_primary(self, request: _Request) -> None:
        link = self._links.get((self._hosts_of(request)[0], False))
        if self._now_s - request.due_s > REQUEST_TIMEOUT_S:
            self._finish(request, "timeout")
        elif link is not None and link.is_logged_in:
            self._send(link, request)
        else:
            self._park(request)

    def _park(self, request: _Request) -> None:
        self._parked.setdefault(self._hosts_of(request)[0], deque()).append(request)

    def _unpark(self, host: str) -> None:
        for request in self._parked.pop(host, ()):
            self._send_to_primary(request)

    def _close(self, link: _Link) -> None:
        del self._links[link.host, link.is_readonly]
        self._selector.unregister(link.socket)
        link.socket.close()
        for request in link.pending:
            if isinstance(request, _Request):
                self._send_to_primary(request)

    def _maintain(self) -> None:
        """Handle timeouts, retry the parked requests, and refresh the slot map."""
        now_s = self._now_s
        for link in list(self._links.values()):
            silence_s = link.silence_s(now_s)
            if link.is_logged_in and silence_s > _SUSPECT_AFTER_S:
                self._refresh_at_s = now_s
            is_listed = link.host in self._listed_hosts
            if silence_s > (_CONNECTION_TIMEOUT_S if is_listed else 5 * _SUSPECT_AFTER_S):
                self._close(link)
        for host, requests in list(self._parked.items()):
            self._refresh_at_s = now_s
            while requests and now_s - requests[0].due_s > REQUEST_TIMEOUT_S:
                self._finish(requests.popleft(), "timeout")
            if not requests or self._link(host, is_readonly=False).is_logged_in:
                self._unpark(host)
        if now_s >= self._refresh_at_s:
            self._request_slot_map()

    def _request_slot_map(self) -> None:
        links = [each for each in self._links.values() if each.is_responsive(self._now_s)]
        if links:
            self._refresh_at_s = self._now_s + _REFRESH_S
            request = encode(("CLUSTER", "SLOTS"))
            self._rng.choice(links).enqueue(_Internal.SLOT_MAP, request, self._now_s)

    def _adopt_slot_map(self, reply: Reply, host: str) -> None:
        if not (rows := list(parse_cluster_slots(reply, host))):
            return
        self._listed_hosts = set()
        for slots, addresses in rows:
            hosts = [address.host for address in addresses]
            self._hosts_by_slot[slots.start : slots.stop] = [hosts] * len(slots)
            self._listed_hosts.update(hosts)
            for index, each in enumerate(hosts):
                self._link(each, is_readonly=index > 0)
        for former_primary in self._parked.keys() - {nodes[0].host for _, nodes in rows}:
            self._unpark(former_primary)

    def _receive(self, link: _Link) -> None:
        try:
            replies = link.receive(self._now_s)
        except OSError:
            self._close(link)
            return
        for request, reply in replies:
            if request is _Internal.SLOT_MAP:
                self._adopt_slot_map(reply, link.host)
            elif isinstance(request, _Internal):
                continue
            elif isinstance(reply, Exception):
                self._handle_error(link, request, str(reply))
            elif request.version is not None:
                write = AcknowledgedWrite(request.version, request.due_s, self._now_s)
                self.recording.add_write(request.number, write)
                self._finish(request)
            elif version_in(request.number, reply) is None:
                self._finish(request, WRONG_REPLY, f"{reply!r:.60}", link)
            else:
                self._finish(request)

    def _handle_error(self, link: _Link, request: _Request, error: str) -> None:
        if (redirect := parse_redirect(error, link.host)) is not None:
            request.redirect_count += 1
            if redirect.is_ask:
                target = self._link(redirect.address.host, is_readonly=False)
                target.enqueue(_Internal.ASKING, encode(("ASKING",)), self._now_s)
                self._send(target, request)
                return
            self._hosts_by_slot[redirect.slot] = [redirect.address.host]
            self._refresh_at_s = self._now_s
            is_immediate = request.redirect_count <= _IMMEDIATE_REDIRECTS_MAX
            if is_immediate:
                self._send_to_primary(request)
            else:
                self._park(request)
        elif error.startswith("TRYAGAIN"):
            self._park(request)
        elif link.is_readonly and error.startswith(_REPLICA_ERRORS):
            self._send_to_primary(request)
        else:
            self._refresh_at_s = self._now_s
            self._finish(request, error.partition(" ")[0], error, link)

    def _finish(
        self, request: _Request, error: str = "", reply: str = "", link: _Link | None = None
    ) -> None:
        """Record the outcome, and print the first error of each kind in a series."""
        second = int(request.due_s)
        errors = self.recording.errors
        if error and error not in errors[second] and error not in errors[second - 1]:
            source = f" from {link.host}{' (READONLY)' * link.is_readonly}: {reply}" if link else ""
            print_progress(f"{time.strftime('%X')}   key:{request.number}: {error}{source}")
        self._finished_count += 1
        self.recording.add(request.due_s, self._now_s, error, needs_primary=request.needs_primary)


def _generate(traffic: Traffic, directory: Path, seed_host: str, parent: Connection) -> None:
    # The pauses of the garbage collector would count as latency.
    gc.disable()
    generator = _Generator(traffic, directory, seed_host)
    # Leave time to connect to all nodes.
    origin_s = time.monotonic() + 1
    parent.send(origin_s)
    generator.run(origin_s, parent.poll)
    parent.recv()
    parent.send(generator.recording)


class GeneratorProcess:
    """Runs the load generator in its own process, so that it doesn't wait for the GIL."""

    def __init__(self, traffic: Traffic, directory: Path, seed_host: str) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, child = context.Pipe()
        args = (traffic, directory, seed_host, child)
        context.Process(target=_generate, args=args, daemon=True).start()
        child.close()
        self._origin_s: float = self._pipe.recv()
        time.sleep(max(0, -self.elapsed_s()))

    def elapsed_s(self) -> float:
        """Return the time since the start of the load."""
        return time.monotonic() - self._origin_s

    def finish(self) -> Recording:
        """Stop the load, and return the outcomes of all requests."""
        self._pipe.send(None)
        recording: Recording = self._pipe.recv()
        return recording
