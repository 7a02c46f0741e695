"""A reserved port can be used by its node, but not by other programs."""

import socket

import pytest

from clustrio.node.platforms import USES_LINUX_FEATURES
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.ports import ReservedClusterPorts, listen


def test_reserved_ports_are_distinct_and_node_can_listen_on_them() -> None:
    reserved = ReservedClusterPorts(3, None, relayed=True)
    try:
        numbers = [
            number
            for ports in reserved.node_ports
            for number in (
                ports.port,
                ports.bus_port,
                ports.announced_port,
                ports.announced_bus_port,
            )
        ]
        assert len(set(numbers)) == 12
        for number in numbers:
            listen(number).close()
            # And once more, as after a restart.
            listen(number).close()
    finally:
        reserved.close()


@pytest.mark.skipif(not USES_LINUX_FEATURES, reason="ports are held by binding on Linux only")
def test_other_socket_cannot_bind_reserved_port_until_released() -> None:
    reserved = ReservedClusterPorts(1, None, relayed=False)
    try:
        with socket.socket() as other_socket, pytest.raises(OSError, match="in use"):
            other_socket.bind(("127.0.0.1", reserved.node_ports[0].port))
    finally:
        reserved.close()
    with socket.socket() as other_socket:
        other_socket.bind(("127.0.0.1", reserved.node_ports[0].port))


def test_reserved_port_range_starts_at_requested_port() -> None:
    free = ReservedClusterPorts(1, None, relayed=False)
    port = free.node_ports[0].port
    free.close()
    reserved = ReservedClusterPorts(1, port, relayed=True)
    try:
        assert reserved.node_ports[0].announced_port == port
        assert reserved.node_ports[0].port != port
    finally:
        reserved.close()


def test_reserving_port_that_is_in_use_or_too_high_raises_error() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        number = taken.getsockname()[1]
        if number <= 55_535:
            with pytest.raises(LocalServerError, match=str(number)):
                ReservedClusterPorts(1, number, relayed=False)
    with pytest.raises(LocalServerError, match="too high"):
        ReservedClusterPorts(1, 60_000, relayed=False)
