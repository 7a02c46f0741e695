"""Restarts all nodes of a cluster in turn under load, and reports what the clients observed."""

import json
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from itertools import count
from typing import Final

from attrs import define, field

from ....node.client.channel import Command, Reply
from ....node.client.exchange import ClusterRequest, Done, Send
from ....node.client.topology import Topology
from ....slots.address import Address
from ....slots.hashing import key_slot
from ...admin.connection import Connection, ConnectionOptions, close_all
from ...admin.failures import AdminError
from ...local.cluster import LocalCluster
from ...local.node import Node
from ...local.ports import reserve_port
from ...local.shape import HOST
from ...local.views import wait_until
from .production import DEFAULT_NODE_TIMEOUT_MS, production_cluster

_CLIENT_COUNT: Final = 4
_TIMEOUT_S: Final = 60.0
_RETRY_DELAY_S: Final = 0.02
_VALUE_BYTES: Final = 1_000
#: Each client uses a few slots of each shard.
_HASH_TAG_COUNT: Final = 32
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


class Client:
    """A client that follows redirects, retries on broken connections and records error replies."""

    def __init__(self, seeds: Callable[[], Sequence[Address]], access: ConnectionOptions) -> None:
        """`seeds` returns the current addresses of the nodes, like a DNS name would."""
        self._seeds, self._access = seeds, access
        self._topology = Topology(seeds())
        self._connections: dict[Address, Connection] = {}
        self.acknowledged: list[str] = []
        self.errors = Counter[str]()
        self.longest_s = 0.0
        #: When a request last failed, by the wall clock.
        self.failed_at = 0.0

    def close(self) -> None:
        close_all(self._connections.values())

    def call(self, key: str, *commands: Command) -> list[Reply]:
        """Run commands on the slot of a key, until none of them gets an error."""
        deadline_s = time.monotonic() + _TIMEOUT_S
        exchange = ClusterRequest(self._topology, key_slot(key.encode()), *commands)
        while isinstance(send := exchange.step, Send):
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"no node responded for key {key}: {dict(self.errors)}")
            time.sleep(send.pause_ms / 1000)
            with suppress(AdminError):
                replies = self._send_commands(send.address, send.commands)
                texts = [str(reply) for reply in replies if isinstance(reply, Exception)]
                self.errors.update(text for text in texts if not text.startswith("MOVED"))
                if not any(text.startswith("CLUSTERDOWN") for text in texts):
                    exchange.answered(replies)
                    continue
            self.failed_at = time.time()
            self._refresh_slot_map(send.address)
            time.sleep(_RETRY_DELAY_S)
            exchange = ClusterRequest(self._topology, exchange.slot, *commands)
        assert isinstance(exchange.step, Done)
        return exchange.step.replies

    def _send_commands(self, address: Address, commands: Sequence[Command]) -> list[Reply]:
        if address not in self._connections:
            self._connections[address] = Connection(address, self._access)
        return self._connections[address].replies(commands)

    def _refresh_slot_map(self, suspect: Address) -> None:
        """Refresh the slot map from a node other than `suspect`."""
        others = [address for address in self._seeds() if address != suspect]
        for address in random.sample(others, len(others)):
            with suppress(AdminError):
                (slots,) = self._send_commands(address, [["CLUSTER", "SLOTS"]])
                self._topology = Topology([address])
                self._topology.update_from_cluster_slots(slots, address.host)
                return

    def write_and_read_keys(self, name: int, should_stop: threading.Event, pause_s: float) -> None:
        """Write new keys, and read them."""
        for number in count():
            key, started_s = f"{{{number % _HASH_TAG_COUNT}}}:{name}:{number}", time.monotonic()
            if self.call(key, ["SET", key, key.ljust(_VALUE_BYTES)]) == [b"OK"]:
                self.acknowledged.append(key)
            self.longest_s = max(self.longest_s, time.monotonic() - started_s)
            self.call(key, ["STRLEN", key])
            if should_stop.wait(pause_s):
                return

    def count_lost(self) -> int:
        """Return the number of acknowledged writes that are missing."""
        by_slot: dict[int, list[str]] = {}
        for key in self.acknowledged:
            by_slot.setdefault(key_slot(key.encode()), []).append(key)
        found = [self.call(keys[0], ["EXISTS", *keys])[0] for keys in by_slot.values()]
        return len(self.acknowledged) - sum(each for each in found if isinstance(each, int))


def not_ready_reason(http_port: int, host: str = HOST) -> str:
    """Return the reason why a node isn't ready, or an empty string if it is."""
    with closing(HTTPConnection(host, http_port, timeout=_TIMEOUT_S)) as connection:
        connection.request("GET", "/ready")
        response = connection.getresponse()
        return "" if response.status == 200 else str(json.loads(response.read())["reason"])


@contextmanager
def _running_cluster(
    options: Mapping[str, str], timeout_ms: int, server: Sequence[str] | None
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
            wait_until(
                f"{node} is ready", lambda: not_ready_reason(ports[node]), [node], _TIMEOUT_S
            )

        cluster = production_cluster(
            options, server=server, timeout_ms=timeout_ms, extra_options=http_option
        )
        yield stack.enter_context(cluster), wait


def rolling_restart(
    options: Mapping[str, str],
    *,
    timeout_ms: int = DEFAULT_NODE_TIMEOUT_MS,
    downtime_s: float = 1.0,
    pause_s: float = 0.0,
    report: Callable[[str], object] = len,
    servers: Sequence[Sequence[str] | None] = (None, None),
    inspect: Callable[[LocalCluster, int], object] = lambda *_: None,
) -> RollingRestartResult:
    """Restart each node after `downtime_s` of downtime. Clients wait `pause_s` between writes.

    The nodes start with the first command in `servers`, and are restarted with each of the others
    in turn. `inspect` is called with a command's index whenever all nodes are running that command.
    """
    with _running_cluster(options, timeout_ms, servers[0]) as (cluster, wait), ExitStack() as stack:
        for node in cluster.nodes:
            wait(node)
        seeds = [Address(HOST, node.port) for node in cluster.nodes]
        access = ConnectionOptions(timeout_s=_TIMEOUT_S)
        clients = [
            stack.enter_context(closing(Client(seeds.copy, access))) for _ in range(_CLIENT_COUNT)
        ]
        should_stop = threading.Event()
        with ThreadPoolExecutor(len(clients)) as pool:
            jobs = [
                pool.submit(each.write_and_read_keys, n, should_stop, pause_s)
                for n, each in enumerate(clients)
            ]
            try:
                inspect(cluster, 0)
                for index, server in enumerate(servers[1:], 1):
                    for node in cluster.nodes:
                        role = node.role
                        node.stop()
                        time.sleep(downtime_s)
                        wait(cluster.restart(node, server=server))
                        longest_s = max(client.longest_s for client in clients)
                        report(
                            f"node {node.number} ({role}): longest write so far {longest_s:.3f} s"
                        )
                    inspect(cluster, index)
            finally:
                should_stop.set()
        for job in jobs:
            job.result()
        return RollingRestartResult(
            sum(len(client.acknowledged) for client in clients),
            sum(client.count_lost() for client in clients),
            dict(sum((client.errors for client in clients), Counter[str]())),
            round(max(client.longest_s for client in clients), 3),
        )
