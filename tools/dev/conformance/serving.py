"""Starts the server for client test suites that expect a standalone server."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess
from clustrio.tools.local.cluster import PROCESSES_MODE, LocalCluster, without_relay

PRIMARY_COUNT: Final = 3
#: A busy machine may take long to answer.
TIMEOUT_S: Final = 60


@contextmanager
def running_server(*, is_cluster: bool) -> Iterator[int]:
    """Yield the port of a standalone node, or of a forwarding node in a three-node cluster."""
    if not is_cluster:
        with ServerProcess(CLUSTRIO_SERVER_COMMAND) as server:
            yield server.port
        return
    options = {"cluster-forward": "yes", "maxclients": "10000"}
    # A relay needs two descriptors for each connection of all nodes, and some tests open thousands.
    with without_relay(
        LocalCluster(
            PRIMARY_COUNT, 0, mode=PROCESSES_MODE, node_timeout_ms=1000 * TIMEOUT_S, options=options
        )
    ) as nodes:
        yield nodes.nodes[0].port
