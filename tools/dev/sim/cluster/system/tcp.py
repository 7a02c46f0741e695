"""TCP sockets: ordered delivery, a window, and retransmissions with exponential backoff."""

import errno
import socket
from collections import deque
from collections.abc import Callable
from typing import Final

from .files import ERROR_OR_HANGUP, READABLE, WRITABLE, Pollable
from .world import FirewallAction, Process, os_error

BUS_PORT: Final = 16379
_WINDOW_BYTES: Final = 256 * 1024
#: A throttled connection delivers one small window in this time.
_THROTTLED_LATENCY_S: Final = 0.05
#: Linux's defaults: the first and the last pause between retransmissions of a SYN, and of data.
_SYN_BACKOFF_RANGE_S: Final = (1.0, 64.0)
_DATA_BACKOFF_RANGE_S: Final = (0.2, 120.0)
_FIN: Final = b""
_RST: Final = None

Address = tuple[str, int]


class Socket(Pollable):
    """A non-blocking IPv4 socket, with the methods of `socket.socket` that the server uses."""

    family = socket.AF_INET
    type = socket.SOCK_STREAM
    proto = 0

    def __init__(self, process: Process) -> None:
        super().__init__(process)
        self._world = process.world
        self._host = process.host
        self._host_boot_count = process.host.boot_count
        self._ip = process.host.ip
        self._port = 0
        self.remote_address: Address = ("", 0)
        self._peer: Socket | None = None
        #: The connections that wait for `accept`; None unless the socket is listening.
        self._backlog: deque[Socket] | None = None
        self._backlog_limit = 0
        self._acknowledged_at = 0.0
        self.is_established = False
        #: The errno value with which the connection has failed, or 0.
        self.error_number = 0
        self._inbox = bytearray()
        self._has_received_fin = False
        #: The segments in transit, with their times of arrival.
        self._outbox: deque[tuple[float, bytes | None]] = deque()
        self._outbox_bytes = 0
        self._is_transmit_scheduled = False
        self._resets_on_close = False
        self._backoff_s = _DATA_BACKOFF_RANGE_S[0]
        #: Called with the peer's data at the moment it is sent, before it travels.
        self.on_peer_send: Callable[[bytes], None] | None = None

    @property
    def is_cluster_bus_connection(self) -> bool:
        """Whether this is a connection of the cluster bus."""
        return BUS_PORT in (self._port, self.remote_address[1])

    def pending_event_mask(self) -> int:
        if self._backlog is not None:
            return READABLE if self._backlog else 0
        if self.error_number:
            return READABLE | WRITABLE | ERROR_OR_HANGUP
        mask = READABLE if self._inbox or self._has_received_fin else 0
        return mask | WRITABLE if self._free_window_bytes() > 0 else mask

    def _free_window_bytes(self) -> int:
        if self._peer is None or not self.is_established:
            return 0
        window_bytes = self._throttled_window_bytes() or _WINDOW_BYTES
        return window_bytes - self._outbox_bytes - len(self._peer._inbox)

    def _throttled_window_bytes(self) -> int:
        """Return the window of a throttled connection, or 0 if it isn't throttled."""
        rates = self._world.throttled_bytes_per_s
        if not rates or self.is_cluster_bus_connection:
            return 0
        return int(rates.get((self._ip, self.remote_address[0]), 0) * _THROTTLED_LATENCY_S)

    def setsockopt(self, *option: object) -> None:
        """Accept any option. Only SO_LINGER has an effect, and its timeout is taken to be 0."""
        self._resets_on_close |= option[:2] == (socket.SOL_SOCKET, socket.SO_LINGER)

    def settimeout(self, timeout_s: float | None) -> None:
        if timeout_s != 0:
            raise NotImplementedError("simulated sockets can't block")

    def getsockname(self) -> Address:
        return self._ip, self._port

    def getpeername(self) -> Address:
        if self.error_number or not self.is_established:
            raise os_error(errno.ENOTCONN)
        return self.remote_address

    def _latency(self) -> float:
        world = self._world
        remote_ip = self.remote_address[0]
        held_until = (
            world.packets_held_until.get((self._ip, remote_ip, self.is_cluster_bus_connection), 0)
            if world.packets_held_until
            else 0
        )
        return world.random_latency_s(self._ip, remote_ip) + max(0.0, held_until - world.now)

    def _firewall_rules(self) -> tuple[FirewallAction | None, FirewallAction | None]:
        """Return the firewall rules for the way to the peer, and for the way back."""
        ours = self._ip
        theirs = self.remote_address[0]
        rules = self._world.firewall_rules
        target = self._world.hosts.get(theirs)
        if (
            target is None
            or not target.is_powered_on
            or target.is_suspended
            or self._host.is_suspended
        ):
            return "drop", "drop"
        return rules.get((ours, theirs)), rules.get((theirs, ours))

    def _fail(self, number: int) -> None:
        self.error_number = self.error_number or number
        self._outbox.clear()
        self.notify()

    # --- opening and closing ----------------------------------------------------------------------

    def listen(self, port: int, backlog: int) -> None:
        self._port = port
        self._backlog_limit = backlog
        if self._port in self._host.listeners:
            raise os_error(errno.EADDRINUSE)
        self._host.listeners[self._port] = self
        self._backlog = deque()

    def accept(self) -> Socket:
        if not self._backlog:
            raise os_error(errno.EAGAIN)
        return self._backlog.popleft()

    def start_connecting(self, address: Address) -> None:
        """Send a SYN. The socket becomes writable when the connection is established or fails."""
        self._host.last_port += 1
        self._port = self._host.last_port
        self.remote_address = self._ip if address[0].startswith("127.") else address[0], address[1]
        self._world.call_at(
            self.process.now() + self._latency(), self._on_syn, _SYN_BACKOFF_RANGE_S[0]
        )

    def _on_syn(self, backoff_s: float) -> None:
        world = self._world
        if self.descriptor < 0:
            return
        outbound_rule, return_rule = self._firewall_rules()
        # Even a refusal has to travel back.
        if outbound_rule == "drop" or return_rule:
            if backoff_s > _SYN_BACKOFF_RANGE_S[1]:
                self._fail(errno.ETIMEDOUT)
            else:
                world.call_at(world.now + backoff_s, self._on_syn, backoff_s * 2)
            return
        answered_at = world.now + world.random_latency_s(self.remote_address[0], self._ip)
        listener = (
            None
            if outbound_rule
            else world.hosts[self.remote_address[0]].listeners.get(self.remote_address[1])
        )
        if listener is None:
            world.call_at(answered_at, self._fail, errno.ECONNREFUSED)
            return
        if len(listener._backlog) > listener._backlog_limit:
            world.call_at(world.now + backoff_s, self._on_syn, backoff_s * 2)
            return
        peer = Socket(listener.process)
        self._peer = peer
        peer._port = listener._port
        peer.remote_address = self.getsockname()
        peer._peer = self
        peer.is_established = True
        listener._backlog.append(peer)
        listener.notify()
        world.call_at(answered_at, self._on_established)

    def _on_established(self) -> None:
        self.is_established = True
        self.notify()

    def reset(self) -> None:
        """Break the connection at both ends, and drop the data in transit."""
        for end in (self, self._peer) if self._peer else ():
            end._fail(errno.ECONNRESET)

    def shutdown(self, how: int) -> None:
        if self._peer is not None and not self.error_number:
            self._enqueue_segment(_FIN)

    def close(self) -> None:
        if self.descriptor < 0:
            return
        super().close()
        if self._backlog is not None:
            del self._host.listeners[self._port]
            for waiting in self._backlog:
                waiting.close()
        elif self._peer is not None and not self.error_number:
            if self._resets_on_close:
                self._outbox.clear()
            self._enqueue_segment(_RST if self._inbox or self._resets_on_close else _FIN)
            self._inbox.clear()

    # --- data -------------------------------------------------------------------------------------

    def send(self, data: bytes, flags: int = 0) -> int:
        if self.error_number or self.descriptor < 0:
            raise os_error(errno.EPIPE if self.error_number else errno.EBADF)
        size = min(len(data), self._free_window_bytes())
        if size <= 0 < len(data):
            raise os_error(errno.EAGAIN)
        if size <= 0:
            return 0
        assert self._peer is not None
        world = self._world
        segment = bytes(data[:size])
        if self._peer.on_peer_send is not None:
            self._peer.on_peer_send(segment)
        may_split = (
            world.segment_split_probability and size > 1 and not self.is_cluster_bus_connection
        )
        if may_split and world.rng.random() < world.segment_split_probability:
            cut = world.rng.randrange(1, size)
            self._enqueue_segment(segment[:cut])
            segment = segment[cut:]
        self._enqueue_segment(segment)
        return size

    def recv(self, size: int, flags: int = 0) -> bytes:
        if not self._inbox:
            if self.error_number or not self._has_received_fin:
                raise os_error(self.error_number or errno.EAGAIN)
            return b""
        assert self._peer is not None
        was_full = self._peer._free_window_bytes() <= 0
        data = bytes(self._inbox[:size])
        if not flags & socket.MSG_PEEK:
            del self._inbox[:size]
        if was_full:
            self._peer.notify()
        return data

    read = recv
    write = send

    @property
    def is_awaiting_retransmission(self) -> bool:
        """Whether data was lost, and is delayed even if the network has recovered since."""
        return bool(self._outbox) and self._backoff_s > _DATA_BACKOFF_RANGE_S[0]

    def is_ack_overdue(self, seconds: float) -> bool:
        """Return whether data is in flight, and nothing was acknowledged for some time."""
        is_in_flight = bool(self._outbox) or self._backoff_s > _DATA_BACKOFF_RANGE_S[0]
        return is_in_flight and self._acknowledged_at < self.process.now() - seconds

    def _enqueue_segment(self, segment: bytes | None) -> None:
        when = self.process.now() + self._latency()
        if self._throttled_window_bytes():
            when += _THROTTLED_LATENCY_S
        self._outbox.append((when, segment))
        self._outbox_bytes += len(segment or b"")
        if not self._is_transmit_scheduled:
            self._is_transmit_scheduled = True
            self._world.call_at(when, self._transmit)

    def _transmit(self) -> None:
        """Deliver the segments that are due, or schedule their retransmission."""
        world = self._world
        peer = self._peer
        if peer is None or not self._outbox or self._host_boot_count != self._host.boot_count:
            return
        outbound_rule, return_rule = self._firewall_rules()
        is_unknown = peer.error_number or peer._host_boot_count != peer._host.boot_count
        is_unwanted = is_unknown or (peer.descriptor < 0 and self._outbox[0][1])
        if not return_rule and (outbound_rule == "reject" or (not outbound_rule and is_unwanted)):
            world.call_at(world.now + self._latency(), self._fail, errno.ECONNRESET)
            return
        if not outbound_rule and not is_unwanted:
            # Without acknowledgements, only the first attempt delivers new data.
            if not return_rule or self._backoff_s == _DATA_BACKOFF_RANGE_S[0]:
                self._deliver(peer)
            if return_rule == "reject":
                peer._fail(errno.ECONNRESET)
            if not return_rule:
                self._acknowledged_at = world.now
                self._backoff_s = _DATA_BACKOFF_RANGE_S[0]
                self._is_transmit_scheduled = bool(self._outbox)
                if self._outbox:
                    world.call_at(self._outbox[0][0], self._transmit)
                return
        if self._backoff_s > _DATA_BACKOFF_RANGE_S[1]:
            self._fail(errno.ETIMEDOUT)
        else:
            world.call_at(world.now + self._backoff_s, self._retransmit)
            self._backoff_s *= 2

    def _deliver(self, peer: Socket) -> None:
        while self._outbox and self._outbox[0][0] <= self._world.now:
            _, segment = self._outbox.popleft()
            if segment is None:
                peer._fail(errno.ECONNRESET)
                continue
            self._world.add_to_fingerprint(segment)
            self._outbox_bytes -= len(segment)
            peer._inbox += segment
            peer._has_received_fin = segment == _FIN
            peer.notify()

    def _retransmit(self) -> None:
        if self._outbox:
            self._transmit()
            return
        self._is_transmit_scheduled = False
        if not any(self._firewall_rules()):
            self._backoff_s = _DATA_BACKOFF_RANGE_S[0]
