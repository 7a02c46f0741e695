"""Everything that holds a connection to a primary recovers after that primary has fallen silent.

Unlike a crashed process, a dead machine and a hung process don't close their connections. Each
feature is a context manager that starts using a primary, and on exit asserts that it has recovered.
The fault and the failover happen in between.

These tests inject the same two faults elsewhere:

* `test_silent_peers.py`: replication, shutdown, durable shards and standalone servers.
* `tools/cli/test_cli.py`: `clustrio cli`.
* `tools/admin/importing/test_silent_primaries.py`: live imports.
* `tools/sentinel/test_sim.py`: Sentinel.
* `sim/cluster/test_planner.py`: the replacement of a primary by a spare node.
* `sim/cluster/test_silent_target.py`: the keys that MIGRATE has locked.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from typing import Final

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from clustrio import LocalCluster
from clustrio.tools.local.node import Node
from clustrio.tools.local.ports import reserve_port

from ..support.proxies import running_proxy
from ..support.raw import RawClient, array, bulk
from ..support.silence import SILENT_FAULTS, needs_dropped_packets, silence_node
from ..support.waiting import LONG_NODE_TIMEOUT_MS, wait_for
from . import silent_admin, silent_clients
from .silent_clients import KEY

pytestmark = [pytest.mark.slow, needs_dropped_packets]

#: Generous, but too short for anything that waits for a node timeout or for the proxy's timeout.
CLIENT_TIMEOUT_S: Final = 60

Feature = Callable[[LocalCluster], AbstractContextManager[None]]
StandaloneClient = Callable[[LocalCluster, int], AbstractContextManager[None]]


def blocked_client_count(node: Node) -> int:
    return int(node.info("clients")["blocked_clients"])


# --- standalone clients ---------------------------------------------------------------------------


@contextmanager
def impatient_client(cluster: LocalCluster, port: int) -> Iterator[None]:
    def is_served() -> bool:
        with suppress(redis.TimeoutError, redis.ConnectionError):
            return bool(client.set(KEY, "value"))
        return False

    with redis.Redis(port=port, socket_timeout=0.3, retry=Retry(NoBackoff(), 0)) as client:
        # The second request loads the slot map.
        wait_for(lambda: is_served() and is_served())
        yield
        wait_for(is_served)


@contextmanager
def patient_client(cluster: LocalCluster, port: int) -> Iterator[None]:
    """A client that is idle during the failover, and then waits for its reply."""
    with RawClient("127.0.0.1", port, CLIENT_TIMEOUT_S) as client:
        for _ in range(2):
            client.call("SET", KEY, "value")
        cluster.primary_of(KEY).wait_for_replicas()
        yield
        assert client.call("GET", KEY) == bulk("value")


@contextmanager
def blocked_worker(cluster: LocalCluster, port: int) -> Iterator[None]:
    with RawClient("127.0.0.1", port, CLIENT_TIMEOUT_S) as worker:
        worker.send("BLPOP", KEY, 0)
        wait_for(partial(blocked_client_count, cluster.primary_of(KEY)))
        yield
        # The silent node may have popped an element, so the request must not be sent again.
        with pytest.raises(ConnectionError):
            worker.read()
    with RawClient("127.0.0.1", port, CLIENT_TIMEOUT_S) as worker:
        cluster.primary_of(KEY).call("RPUSH", KEY, "job")
        assert worker.call("BLPOP", KEY, 0) == array(bulk(KEY), bulk("job"))


@contextmanager
def blocked_reader(cluster: LocalCluster, port: int) -> Iterator[None]:
    with RawClient("127.0.0.1", port, CLIENT_TIMEOUT_S) as reader:
        reader.send("XREAD", "BLOCK", 0, "STREAMS", KEY, 0)
        wait_for(partial(blocked_client_count, cluster.primary_of(KEY)))
        yield
        cluster.primary_of(KEY).call("XADD", KEY, "1-1", "field", "value")
        assert reader.read().items[0].items[0] == bulk(KEY)


@contextmanager
def subscriber(cluster: LocalCluster, port: int) -> Iterator[None]:
    with RawClient("127.0.0.1", port, CLIENT_TIMEOUT_S) as client:
        client.call("SUBSCRIBE", "news")
        yield
        with pytest.raises(ConnectionError):
            client.read()
    with RawClient("127.0.0.1", port, CLIENT_TIMEOUT_S) as client:
        client.call("SUBSCRIBE", "news")
        cluster.primary_of(KEY).call("PUBLISH", "news", "text")
        assert client.read().items[2] == bulk("text")


def forwarded(client: StandaloneClient, cluster: LocalCluster) -> AbstractContextManager[None]:
    return client(cluster, cluster.node(2).port)


@contextmanager
def proxied(client: StandaloneClient, cluster: LocalCluster) -> Iterator[None]:
    timeout = ("--connect-timeout", 2 * CLIENT_TIMEOUT_S)
    with running_proxy(*timeout, cluster.node(1).address) as port, client(cluster, port):
        yield


# --- the tests ------------------------------------------------------------------------------------

_CLIENTS: Final = (impatient_client, patient_client, blocked_worker, blocked_reader)
FEATURES: Final[dict[str, Feature]] = {
    **{f"forwarded {each.__name__}": partial(forwarded, each) for each in _CLIENTS},
    **{f"proxied {each.__name__}": partial(proxied, each) for each in (*_CLIENTS, subscriber)},
    "cache with a short timeout": partial(silent_clients.cache_hits, timeout="200ms"),
    "cache with a long timeout": partial(silent_clients.cache_hits, timeout="20s"),
    "cache with a write quorum": partial(silent_clients.cache_hits, write_quorum=2),
    "impatient asyncio cache": silent_clients.impatient_asyncio_cache,
    "idle cache": silent_clients.idle_cache,
    "cache that starts later": silent_clients.cache_that_starts_later,
    "local copies": silent_clients.local_copies,
    "waiter for a load": silent_clients.waiter_for_a_load,
    "lock": silent_clients.cache_lock,
    "write-behind": silent_clients.write_behind,
    "rate limit": silent_clients.rate_limit,
    "trio client": silent_clients.trio_client,
    "HTTP": silent_clients.forwarded_http,
    "search": silent_clients.search_on_other_node,
    "data browser": silent_clients.data_browser,
    "inspection commands": silent_admin.inspection_commands,
    "changes": silent_admin.changes_to_other_nodes,
    **{
        f"{method} reshard loses its {side}": partial(silent_admin.reshard, method, side)
        for method in ("atomic", "keys")
        for side in ("source", "target")
    },
    "backup": silent_admin.backup,
    "restore": silent_admin.restore,
}


@contextmanager
def new_cluster(replicas: int, node_timeout_ms: int) -> Iterator[LocalCluster]:
    with ExitStack() as stack:
        http = reserve_port()
        stack.callback(http.release)
        cluster = LocalCluster(
            3,
            replicas,
            mode="processes",
            like_redis=False,
            node_timeout_ms=node_timeout_ms,
            options={"cluster-forward": "yes"},
            extra_options=lambda node: {"http-port": str(http.port)} if node.number == 2 else {},
        )
        yield stack.enter_context(cluster)


@pytest.mark.ci_cases(
    "forwarded impatient_client-hung",
    "forwarded blocked_worker-dead",
    "proxied blocked_worker-hung",
    "proxied subscriber-dead",
)
@pytest.mark.parametrize("fault", SILENT_FAULTS)
@pytest.mark.parametrize("feature", FEATURES)
def test_feature_recovers_after_silent_primary_is_replaced(feature: str, fault: str) -> None:
    # A hung process is only replaced after the node timeout.
    node_timeout_ms = LONG_NODE_TIMEOUT_MS if fault == "dead" else 2000
    with new_cluster(1, node_timeout_ms) as cluster, FEATURES[feature](cluster):
        primary = cluster.primary_of(KEY)
        silence_node(cluster, primary, fault)
        cluster.wait_for_failover(primary, CLIENT_TIMEOUT_S)


def test_forwarding_gives_up_on_replaced_durable_primary_before_the_node_timeout() -> None:
    """Unlike other nodes, a dead member of a durable shard isn't flagged as failing early."""
    options = {"cluster-forward": "yes", "cluster-durable": "yes", "appendonly": "yes"}
    with LocalCluster(
        3, 1, like_redis=False, node_timeout_ms=LONG_NODE_TIMEOUT_MS, options=options
    ) as cluster:
        cluster.wait_for_fast_failover_ready(CLIENT_TIMEOUT_S)
        with forwarded(blocked_worker, cluster):
            primary = cluster.primary_of(KEY)
            silence_node(cluster, primary, "dead")
            cluster.wait_for_failover(primary, CLIENT_TIMEOUT_S)


@pytest.mark.ci_cases("forwarded")
@pytest.mark.parametrize("path", ["forwarded", "proxied"])
def test_silent_primary_without_successor_only_delays_blocked_workers(path: str) -> None:
    """Closing a worker's link would discard an element that the primary has popped for it."""
    worker_count = 20
    with new_cluster(0, 1000) as cluster, ExitStack() as stack:
        primary = cluster.primary_of(KEY)
        other = cluster.node(2)
        port = other.port
        if path == "proxied":
            port = stack.enter_context(running_proxy("--connect-timeout", 1, other.address))
        connections_before = int(primary.info("clients")["connected_clients"])
        workers = [stack.enter_context(RawClient("127.0.0.1", port)) for _ in range(worker_count)]
        for worker in workers:
            worker.send("BLPOP", KEY, 0)
        wait_for(lambda: blocked_client_count(primary) == worker_count)
        with cluster.partition(primary, "clients", one_way=True):
            primary.call("RPUSH", KEY, *range(worker_count))
            # This reply only arrives after every timeout for requests that can't block.
            with cluster.isolate(primary, clients=True), RawClient("127.0.0.1", port) as reader:
                assert reader.call("LLEN", KEY).text.startswith(b"LOADING")
        jobs = [int(worker.read().items[1].text) for worker in workers]
        assert sorted(jobs) == [*range(worker_count)]
        added = connections_before + worker_count + 1
        wait_for(lambda: int(primary.info("clients")["connected_clients"]) <= added)
