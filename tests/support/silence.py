"""The two faults after which a peer stops answering without closing its connections."""

from typing import Final

import pytest

from clustrio import LocalCluster, Server
from clustrio.node.platforms.sockets import can_drop_packets
from clustrio.tools.local.node import Node

#: A dead machine drops all packets. A hung process still has a kernel that acknowledges them.
SILENT_FAULTS: Final = ("dead", "hung")
needs_dropped_packets: Final = pytest.mark.skipif(not can_drop_packets(), reason="needs Linux")


def silence_node(cluster: LocalCluster, node: Node, fault: str) -> None:
    if fault == "dead":
        cluster.isolate(node, clients=True)
    else:
        node.pause()


def silence_server(server: Server, fault: str) -> None:
    if fault == "dead":
        server.isolate()
    else:
        server.pause()
