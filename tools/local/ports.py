"""Reserve ports for local servers, including across restarts.

A port and its cluster bus port are locked against other Clustrio processes. On Linux, they are also
bound by a socket that never listens. This prevents other programs from taking them while a node is
down, but lets the node itself listen on them, because it sets SO_REUSEADDR.
"""

import contextlib
import errno
import random
import socket
from typing import Any, Final
from weakref import WeakSet

from attrs import evolve, frozen

from ...node.platforms import forking, reservations
from .errors import LocalServerError, PortInUseError

HOST: Final = "127.0.0.1"
#: The range of client ports, chosen to avoid the kernel's ephemeral ports. The corresponding bus
#: ports, 21000-30999, don't overlap with it and are also below 32768.
_FIRST_PORT: Final = 11000
_PORT_COUNT: Final = 10000
BUS_PORT_OFFSET: Final = 10000
_MAX_PORT: Final = 65_535


@frozen
class Ports:
    """The ports that a node listens on, and the ports it announces, which may be a relay's."""

    port: int
    bus_port: int
    announced_port: int
    announced_bus_port: int
    #: If clients connect directly, this is the relay's port for the node's replicas.
    replication_port: int | None = None

    @property
    def is_relayed(self) -> bool:
        """Whether other nodes connect via the relay. Clients may still connect directly."""
        return self.bus_port != self.announced_bus_port

    @property
    def relay_routes(self) -> dict[int, int]:
        """The relay's ports for this node, each with the node's port that it forwards to."""
        return {
            self.replication_port or self.announced_port: self.port,
            self.announced_bus_port: self.bus_port,
        }


class ReservedPort:
    """A client port and its bus port, which are held until `release`."""

    def __init__(self, port: int, *, has_bus: bool = True) -> None:
        if not 0 < port <= _MAX_PORT:
            raise LocalServerError(f"the port must be a number from 1 to {_MAX_PORT}, not {port}")
        if has_bus and port + BUS_PORT_OFFSET > _MAX_PORT:
            raise LocalServerError(
                f"port {port} is too high: its bus port {port + BUS_PORT_OFFSET} would be above "
                f"{_MAX_PORT}"
            )
        self.port = port
        self._exit_stack = contextlib.ExitStack()
        _RESERVED_PORTS.add(self)
        try:
            for number in (port, port + BUS_PORT_OFFSET) if has_bus else (port,):
                self._reserve_single_port(number)
        except BaseException:
            self.release()
            raise

    def _reserve_single_port(self, number: int) -> None:
        try:
            self._exit_stack.enter_context(reservations.reserved_port(HOST, number))
        except BlockingIOError:
            text = f"port {number} is in use by another local cluster"
            raise PortInUseError(self.port, text) from None
        except OSError as failure:
            if failure.errno == errno.EADDRINUSE:
                raise PortInUseError(self.port, f"port {number} is already in use") from None
            reason = (failure.strerror or str(failure)).lower()
            raise LocalServerError(f"cannot use port {number}: {reason}") from None

    def release(self) -> None:
        self._exit_stack.close()


def _release_inherited_reservations() -> None:
    """Close the reservations inherited by a forked child, so they don't outlive the parent's."""
    for each in [*_RESERVED_PORTS]:
        each.release()


_RESERVED_PORTS: Final = WeakSet[ReservedPort]()
forking.register_at_fork(after_in_child=_release_inherited_reservations)


def reserve_port() -> ReservedPort:
    """Reserve a free port with a free bus port."""
    start = random.SystemRandom().randrange(_PORT_COUNT)
    for step in range(_PORT_COUNT):
        with contextlib.suppress(PortInUseError):
            return ReservedPort(_FIRST_PORT + (start + step) % _PORT_COUNT)
    raise LocalServerError("cannot find a free port whose cluster bus port is also free")


class ReservedClusterPorts:
    """Reserved ports for all nodes of a cluster; `close` releases them."""

    def __init__(
        self, count: int, first_port: int | None, *, relayed: bool, direct_clients: bool = False
    ) -> None:
        self._exit_stack = contextlib.ExitStack()
        self._uses_relay = relayed
        self._clients_bypass_relay = direct_clients
        self.node_ports: list[Ports] = []
        try:
            for index in range(count):
                self.add(None if first_port is None else first_port + index)
        except BaseException:
            self.close()
            raise

    def add(self, wanted: int | None = None) -> Ports:
        """Reserve ports for another node."""
        announced = self._reserve(wanted)
        port = self._reserve() if self._uses_relay else announced
        ports = Ports(port, port + BUS_PORT_OFFSET, announced, announced + BUS_PORT_OFFSET)
        if self._uses_relay and self._clients_bypass_relay:
            ports = evolve(ports, port=announced, replication_port=port)
        self.node_ports.append(ports)
        return ports

    def _reserve(self, requested_port: int | None = None) -> int:
        reserved = reserve_port() if requested_port is None else ReservedPort(requested_port)
        self._exit_stack.callback(reserved.release)
        return reserved.port

    def close(self) -> None:
        self._exit_stack.close()


def listen(port: int) -> socket.socket:
    """Listen on a reserved port."""
    return socket.create_server((HOST, port), backlog=socket.SOMAXCONN)


def close_in_forked_children[S](sock: S) -> S:
    """Return the socket. A child's copy would otherwise keep a dead node's port or link open."""
    _PARENT_ONLY_SOCKETS.add(sock)
    return sock


def _close_inherited_sockets() -> None:
    for each in [*_PARENT_ONLY_SOCKETS]:
        if each.fileno() >= 0:
            socket.close(each.detach())


_PARENT_ONLY_SOCKETS: Final = WeakSet[Any]()
forking.register_at_fork(after_in_child=_close_inherited_sockets)
