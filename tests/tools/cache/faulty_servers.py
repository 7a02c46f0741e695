"""The deployments that the cache supports, and how to inject each fault into them."""

import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, Final

import pytest
import redis
from attrs import frozen

from clustrio import LocalCluster, LocalSentinel, Server, UnavailableError
from clustrio.slots.hashing import hash_tag, key_slot
from clustrio.slots.ring import Ring
from clustrio.tools.cache.connections.event_loops import (
    EventLoop,
    call_soon_threadsafe,
    current_loop,
)
from clustrio.tools.cache.connections.servers import ServerConnections
from clustrio.tools.local.fault_kinds import CLUSTER, FAULT_KINDS, SERVER, faults_of
from clustrio.tools.local.node import Node, internals_of, myself_of

from ...support.waiting import LONG_NODE_TIMEOUT_MS, wait_for

FAULTS_BY_DEPLOYMENT: Final = {
    "server": [*faults_of(SERVER)],
    "ring": [*faults_of(SERVER)],
    "sentinel": [name for name in FAULT_KINDS if hasattr(LocalSentinel, name)],
    "cluster": [*faults_of(CLUSTER)],
    "quorums": [*faults_of(CLUSTER)],
}
_ARGUMENTS: Final[dict[str, dict[str, Any]]] = {
    "slow": {"latency_ms": 1100},
    "inject_error": {"reply": "LOADING", "times": 10**6},
    "advance_clock": {"duration": "2h"},
}


@frozen
class Deployment:
    """Running servers, one of which is the target of a fault."""

    urls: list[str]
    cache_options: dict[str, Any]
    is_on_target: Callable[[bytes], bool]
    #: Takes the name of a fault, and the keys that the test uses on the target.
    inject: Callable[[str, list[bytes]], None]
    #: Returns once the servers work again.
    recover: Callable[[], None]


@contextmanager
def deploy(kind: str) -> Iterator[Deployment]:
    with ExitStack() as stack:
        if kind == "sentinel":
            yield _sentinel(stack.enter_context(LocalSentinel(1, 1, down_after_ms=5000)))
        elif kind in ("server", "ring"):
            yield _ring([stack.enter_context(Server()) for _ in range(3 if kind == "ring" else 1)])
        else:
            cluster = LocalCluster(mode="processes", node_timeout_ms=LONG_NODE_TIMEOUT_MS, seed=1)
            yield _cluster(stack.enter_context(cluster), 2 if kind == "quorums" else 1)


def _ring(servers: list[Server]) -> Deployment:
    names = [f"{server.host}:{server.port}" for server in servers]
    ring = Ring(dict.fromkeys(names, 1.0))
    target = servers[0]

    def inject(fault: str, keys: list[bytes]) -> None:
        getattr(target, fault)(**_ARGUMENTS.get(fault, {}))
        if fault == "fill_disk":
            client = target.client()
            client.config_set("save", "3600 1")
            with suppress(redis.ResponseError):
                client.bgsave()
            wait_for(lambda: client.info()["rdb_last_bgsave_status"] == "err")

    def recover() -> None:
        target.heal()
        target.client().config_set("save", "")

    options = {"servers": [server.url for server in servers]}
    return Deployment(
        [], options, lambda key: ring.owner(hash_tag(key)) == names[0], inject, recover
    )


def _sentinel(group: LocalSentinel) -> Deployment:
    target = group.primary

    def inject(fault: str, keys: list[bytes]) -> None:
        target.wait_for_replicas()
        getattr(group, fault)(target)

    def recover() -> None:
        if target.is_paused or not target.is_running:
            group.wait_for_failover(target)
        else:
            group.wait_until_ready()

    urls = [f"redis://127.0.0.1:{node.port}" for node in group.nodes]
    return Deployment(urls, {}, lambda key: True, inject, recover)


def _wait_until_all_nodes_list_replicas(cluster: LocalCluster) -> None:
    """CLUSTER SLOTS omits a replica until the node has heard that it received something."""
    for primary in cluster.nodes[: cluster.primaries]:
        primary.call("FLUSHALL")
        primary.wait_for_replicas()
    # A new link starts with a ping, which would otherwise take up to half the node timeout.
    for replica in cluster.nodes[cluster.primaries :]:
        for node in cluster.nodes:
            if node is not replica:
                replica.call("DEBUG", "CLUSTERLINK", "KILL", "TO", node.node_id)

    def lists_replicas(node: Node) -> bool:
        ranges: Any = node.call("CLUSTER", "SLOTS")
        return all(replicas for _first, _last, _primary, *replicas in ranges)

    wait_for(lambda: all(map(lists_replicas, cluster.nodes)))


def _cluster(cluster: LocalCluster, quorum: int) -> Deployment:
    target = cluster.node(2)
    replica = cluster.node(5)
    slots = myself_of(target).slots
    target_id = target.node_id
    cluster.wait_for_ok()
    if quorum > 1:
        _wait_until_all_nodes_list_replicas(cluster)

    def inject(fault: str, keys: list[bytes]) -> None:
        target.wait_for_replicas()
        arguments: dict[str, dict[str, Any]] = {
            "partition": {"a": target, "b": "clients"},
            "failover": {"replica": replica},
            "migrate": {"slots": set(map(key_slot, keys)), "to": 3},
            "lose_reply": {},
            "advance_clock": {},
        }
        getattr(cluster, fault)(
            **arguments.get(fault, {"node": target}), **_ARGUMENTS.get(fault, {})
        )

    def recover() -> None:
        cluster.heal()
        if target.node_id != target_id:
            # The wiped node has left the cluster.
            cluster.failover(replica, "TAKEOVER")
            for node in cluster.nodes:
                if node is not target:
                    node.call("CLUSTER", "FORGET", target_id)
                    bus_port = internals_of(node).plan.ports.announced_bus_port
                    target.call("CLUSTER", "MEET", "127.0.0.1", node.port, bus_port)
            cluster.wait_for(lambda: target.call("CLUSTER", "REPLICATE", replica.node_id))
        cluster.wait_for_ok()

    options = {"read_quorum": quorum, "write_quorum": quorum}
    return Deployment([cluster.url], options, lambda key: key_slot(key) in slots, inject, recover)


@contextmanager
def outage_after(requests: int | None) -> Iterator[None]:
    """Make all requests of all caches fail after this many, or never if that is None."""
    counter = itertools.count()
    send = ServerConnections.call

    async def call(servers: ServerConnections, *args: Any, **kwargs: Any) -> Any:
        loops[servers] = current_loop()
        if requests is not None and next(counter) >= requests:
            # A broken connection triggers all watches.
            for each, loop in list(loops.items()):
                call_soon_threadsafe(loop, partial(each._key_watches.notify_changed, None))
            raise UnavailableError("the cache is down")
        return await send(servers, *args, **kwargs)

    loops = dict[ServerConnections, EventLoop]()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ServerConnections, "call", call)
        yield
