"""Restarts all nodes of a cluster in turn under load, and reports what the clients observed."""

import json
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from typing import Final

from attrs import define, field

from clustrio.slots.address import Address
from clustrio.tools.admin.connection import ConnectionOptions
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import Node
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.shape import HOST
from clustrio.tools.local.views import wait_while_pending

from .checked import CheckedWorkload, NewKeyPerWriteModel
from .clients import RetryingClient
from .production import DEFAULT_NODE_TIMEOUT_MS, production_cluster

_CLIENT_COUNT: Final = 4
_TIMEOUT_S: Final = 60.0
NON_DURABLE_OPTIONS: Final[Mapping[str, str]] = {"shutdown-on-sigterm": "failover"}
DURABLE_OPTIONS: Final[Mapping[str, str]] = {
    **NON_DURABLE_OPTIONS,
    "appendonly": "yes",
    "cluster-durable": "yes",
}


@define
class RollingRestartResult:
    """The results observed by the clients."""

    writes: int = 0
    lost: int = 0
    #: Error replies other than redirects, such as CLUSTERDOWN.
    errors: dict[str, int] = field(factory=dict)
    #: From the first attempt to the acknowledgement.
    longest_write_s: float = 0.0


def not_ready_reason(http_port: int, host: str = HOST) -> str:
    """Return the reason why a node isn't ready, or an empty string if it is."""
    with closing(HTTPConnection(host, http_port, timeout=_TIMEOUT_S)) as connection:
        connection.request("GET", "/ready")
        response = connection.getresponse()
        return "" if response.status == 200 else str(json.loads(response.read())["reason"])


@contextmanager
def probed_cluster(
    options: Mapping[str, str],
    timeout_ms: int = DEFAULT_NODE_TIMEOUT_MS,
    server: Sequence[str] | None = None,
) -> Iterator[tuple[LocalCluster, Callable[[Node], None]]]:
    """Yield a cluster with default settings, and a function that waits for a node's readiness."""
    with ExitStack() as stack:
        ports: dict[Node, int] = {}

        def http_option(node: Node) -> Mapping[str, str]:
            if node not in ports:
                reserved = reserve_port()
                stack.callback(reserved.release)
                ports[node] = reserved.port
            return {"http-port": str(ports[node])}

        def wait(node: Node) -> None:
            wait_while_pending(
                f"{node} is ready", lambda: not_ready_reason(ports[node]), [node], _TIMEOUT_S
            )

        cluster = production_cluster(
            options, server=server, timeout_ms=timeout_ms, extra_options=http_option
        )
        yield stack.enter_context(cluster), wait


def restart_in_turn(
    cluster: LocalCluster,
    wait_for_ready: Callable[[Node], None],
    downtime_s: float,
    server: Sequence[str] | None = None,
) -> None:
    """Stop each node with SIGTERM, start it after `downtime_s`, and wait until it is ready."""
    for node in cluster.nodes:
        node.stop()
        time.sleep(downtime_s)
        wait_for_ready(cluster.restart(node, server=server))


def rolling_restart(
    options: Mapping[str, str],
    *,
    timeout_ms: int = DEFAULT_NODE_TIMEOUT_MS,
    downtime_s: float = 1.0,
    pause_s: float = 0.0,
    servers: Sequence[Sequence[str] | None] = (None, None),
    inspect: Callable[[LocalCluster, int], object] = lambda *_: None,
) -> RollingRestartResult:
    """Restart each node after `downtime_s` of downtime. Clients wait `pause_s` between writes.

    The nodes start with the first command in `servers`, and are restarted with each of the others
    in turn. `inspect` is called with a command's index whenever all nodes are running that command.
    """
    with probed_cluster(options, timeout_ms, servers[0]) as (cluster, wait):
        for node in cluster.nodes:
            wait(node)
        seeds = [Address(HOST, node.port) for node in cluster.nodes]
        access = ConnectionOptions(timeout_s=_TIMEOUT_S)
        clients: list[RetryingClient] = []

        def connect() -> RetryingClient:
            clients.append(client := RetryingClient(seeds.copy, access))
            return client

        keys = NewKeyPerWriteModel()
        with CheckedWorkload(
            keys, connect, threads=_CLIENT_COUNT, pause_s=pause_s, allows_failed_requests=True
        ) as workload:
            inspect(cluster, 0)
            for index, server in enumerate(servers[1:], 1):
                restart_in_turn(cluster, wait, downtime_s, server)
                inspect(cluster, index)
        lost = len(workload.find_differences())
        errors = sum((client.errors for client in clients), Counter(workload.failures))
        return RollingRestartResult(
            keys.expected_item_count, lost, dict(errors), round(keys.longest_write_s, 3)
        )
