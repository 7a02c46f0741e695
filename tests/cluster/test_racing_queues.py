"""Racing producers and blocked workers, with I/O threads and during migrations and failovers.

`differential/test_blocking.py` compares the same commands with Redis, but one request at a time.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import cycle, product
from random import Random
from threading import Event
from typing import Any, Final

import pytest
import redis

from clustrio import LocalCluster
from clustrio.slots.hashing import key_slot
from clustrio.tools.local.shape import NO_FAST_FAILOVER

from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

_TAGS: Final = ("{b}", "{f}")
_PUSHES: Final = ("RPUSH #queue JOB", "RPUSH #queue JOB", "XADD #stream * job JOB")
_READ_GROUP: Final = "XREADGROUP GROUP workers me COUNT 1 BLOCK 50 STREAMS #stream >"
_POPS: Final = ("BLPOP #queue 0.05", "BLMOVE #queue #active LEFT RIGHT 0.05", _READ_GROUP)
_CLIENT_COUNT: Final = 8


class _Client:
    """Sends each request between two others, checks the order of the replies, and redirects.

    With `home_port`, it's a standalone client of that node, for which a redirect is an error.
    """

    def __init__(self, ports: list[int], stack: ExitStack, home_port: int | None) -> None:
        connect: Any = redis.Connection
        self._links = {port: connect("127.0.0.1", port, protocol=2) for port in ports}
        for link in self._links.values():
            stack.callback(link.disconnect)
        self._port = home_port or ports[0]
        self._is_standalone = home_port is not None

    def call(self, request: str) -> Any:
        is_asking = False
        while True:
            link = self._links[self._port]
            requests = [["ECHO", "first"], *[["ASKING"]] * is_asking, request.split()]
            link.send_packed_command(link.pack_commands([*requests, ["ECHO", "last"]]))
            assert link.read_response() == b"first"
            assert not is_asking or link.read_response() == b"OK"
            try:
                return link.read_response()
            except redis.exceptions.AskError as redirect:
                assert not self._is_standalone, f"{request} was redirected"
                self._port = redirect.port
                is_asking = not isinstance(redirect, redis.exceptions.MovedError)
            except redis.exceptions.TryAgainError:
                assert not self._is_standalone, f"{request} got TRYAGAIN"
                return None  # Only BLMOVE has two keys.
            finally:
                assert link.read_response() == b"last"


def _jobs_in(reply: Any) -> list[int]:
    if isinstance(reply, list):
        return [job for each in reply for job in _jobs_in(each)]
    return [int(reply)] if reply and reply.isdigit() else []


def _move_slot(cluster: LocalCluster, tag: str, kind: str) -> None:
    source: Any
    target: Any
    slot = key_slot(tag.encode())
    source = cluster.primary_of(tag)
    if kind == "failover":
        (replica,) = cluster.replicas_of(source)
        source.wait_for_replicas()
        cluster.failover(replica)
        wait_for(lambda: cluster.replicas_of(replica) == [source])
        return
    (target,) = (node for node in cluster.nodes if node is not source)
    source_id, target_id = (node.call("CLUSTER", "MYID") for node in (source, target))
    if kind == "atomic":
        source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", target_id)
        wait_for(lambda: "success" in str(source.call("CLUSTER", "GETSLOTMIGRATIONS")[0]))
    else:
        target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source_id)
        source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target_id)
        while keys := source.call("CLUSTER", "GETKEYSINSLOT", slot, 9):
            source.call("MIGRATE", "127.0.0.1", target.port, min(keys), 0, 60_000)
        for node in target, source:
            node.call("CLUSTER", "SETSLOT", slot, "NODE", target_id)
    wait_for(lambda: cluster.primary_of(tag) is target)


@pytest.mark.ci_cases("key by key-*", "atomic-no")
@pytest.mark.parametrize(
    ("migration", "forwards"),
    [*product(["key by key", "atomic"], ["no", "yes"]), ("failover", "yes")],
)
def test_blocked_workers_get_each_job_once_and_their_replies_in_order(
    migration: str, forwards: str, seed: int
) -> None:
    job_count = 1000
    is_done = Event()

    def produce(client: _Client, number: int) -> None:
        rng = Random(seed + number)
        for job in range(number, job_count, _CLIENT_COUNT):
            client.call(
                rng.choice(_PUSHES).replace("#", rng.choice(_TAGS)).replace("JOB", str(job))
            )

    def work(client: _Client, number: int) -> list[int]:
        rng = Random(seed - number)
        jobs = []
        while not is_done.is_set():
            request = rng.choice(_POPS).replace("#", rng.choice(_TAGS))
            reply = client.call(request)
            jobs += [] if "active" in request else _jobs_in(reply)
        return jobs

    # With keyspace events, Python wakes the workers instead of the compiled core.
    options = {"io-threads": "2", "notify-keyspace-events": "El" if "key" in migration else "E"}
    options["cluster-forward"] = forwards
    replicas = int(migration == "failover")
    with ExitStack() as stack:
        cluster = stack.enter_context(
            LocalCluster(
                2,
                replicas,
                mode="processes",
                node_timeout_ms=60_000,
                like_redis=False,
                options={**NO_FAST_FAILOVER, **options},
            )
        )
        ports = [node.port for node in cluster.nodes]
        homes = cycle(ports if forwards == "yes" else [None])
        client, *clients = (
            _Client(ports, stack, next(homes)) for _ in range(3 * _CLIENT_COUNT + 1)
        )
        for tag in _TAGS:
            client.call(f"XGROUP CREATE {tag}stream workers 0 MKSTREAM")
        pool = stack.enter_context(ThreadPoolExecutor(len(clients)))
        stack.callback(is_done.set)
        workers = [pool.submit(work, clients.pop(), n) for n in range(2 * _CLIENT_COUNT)]
        producers = [pool.submit(produce, clients.pop(), n) for n in range(_CLIENT_COUNT)]
        for tag in cycle(_TAGS):
            _move_slot(cluster, tag, migration)
            if all(each.done() for each in producers):
                break
        for each in producers:
            each.result()
        is_done.set()
        jobs = [job for worker in workers for job in worker.result()]
        rest = ("LRANGE #queue 0 -1", "LRANGE #active 0 -1", _READ_GROUP.replace("COUNT 1 ", ""))
        jobs += _jobs_in([client.call(each.replace("#", tag)) for each in rest for tag in _TAGS])
    assert sorted(jobs) == [*range(job_count)]
