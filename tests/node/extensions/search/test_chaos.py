"""Search indexes during slot migrations and failovers, with concurrent writes and searches."""

import struct
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random
from threading import Event
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from clustrio.slots.hashing import key_slot
from clustrio.tools.local.cluster import PROCESSES_MODE, LocalCluster, without_relay
from clustrio.tools.local.node import Node

from ....support.slot_moves import migrate_slot_range
from ....support.waiting import GENEROUS_TIMEOUT_S, wait_for

pytestmark = pytest.mark.slow

_SCHEMA = "t TEXT c TAG n NUMERIC v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
_KEY_COUNT = 150
_LIMIT_ALL = ("LIMIT", 0, 1000)
#: These keys are never modified, so every search must find them.
_UNCHANGING_KEYS = {b"fixed:%d" % number for number in range(_KEY_COUNT)}
_CLIENT_ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException)


def _fields(number: int) -> dict[Any, Any]:
    return {"t": f"w{number % 3}", "c": number % 5, "n": number, "v": struct.pack("<f", number)}


def _call_without_retry(node: Node, *args: Any) -> Any:
    once = Retry(NoBackoff(), 0)
    with redis.Redis(
        port=node.port, protocol=2, socket_timeout=GENEROUS_TIMEOUT_S, retry=once
    ) as client:
        return client.execute_command(*args)


class SearchWorkload:
    """Runs one thread that writes and one that searches."""

    def __init__(self, cluster: LocalCluster, seed: int) -> None:
        self._cluster = cluster
        self._random = Random(seed)
        self._client = cluster.client()
        self.write_count = 0
        self.search_count = 0
        #: MIGRATE can move a key past a search.
        self.may_miss_keys = False

    def write(self) -> None:
        key = f"changing:{self._random.randrange(_KEY_COUNT)}"
        if self._random.random() < 0.2:
            self._client.delete(key)
        else:
            self._client.hset(key, mapping=_fields(self._random.randrange(100)))
        self.write_count += 1

    def search(self) -> None:
        query = self._random.choice(("*", "w0|w1|w2", "*=>[KNN 1000 @v $q]"))
        args = ("FT.SEARCH", "i", query, "PARAMS", 2, "q", bytes(4), "RETURN", 1, "n", *_LIMIT_ALL)
        total, *rows = _call_without_retry(self._random.choice(self._cluster.nodes), *args)
        keys = rows[::2]
        assert total == len(keys) == len({*keys})
        assert all(rows[1::2])
        assert self.may_miss_keys or {*keys} >= _UNCHANGING_KEYS
        self.search_count += 1

    @contextmanager
    def running(self) -> Iterator[Callable[[], None]]:
        """Yields a function that waits until both have made progress."""
        ended = Event()

        def repeat(act: Callable[[], None]) -> None:
            while not ended.wait(0.01):
                try:
                    act()
                except _CLIENT_ERRORS as failure:
                    assert "internal error" not in str(failure)  # noqa: PT017

        def go_on() -> None:
            writes = self.write_count + 20
            searches = self.search_count + 5
            wait_for(
                lambda: (
                    any(each.done() and each.result() for each in threads)
                    or (self.write_count > writes and self.search_count > searches)
                )
            )

        with ThreadPoolExecutor(2) as pool:
            threads = [pool.submit(repeat, act) for act in (self.write, self.search)]
            try:
                yield go_on
            finally:
                ended.set()
        for each in threads:
            each.result()


def _assert_index_equals_scan(node: Node) -> None:
    """Compare the node's local index with a scan of its keys. The node may be a replica."""

    def indexed(query: str) -> set[bytes]:
        args = (query, "PARAMS", 2, "q", bytes(4), "NOCONTENT", *_LIMIT_ALL)
        identity = _call_without_retry(node, "_FT.READ", "DEFINITION", "i")[0][2]
        *_, (total, _, rows, _) = _call_without_retry(
            node, "_FT.READ", "SEARCH", "i", identity, *args
        )
        assert total == len(rows)
        return {row[0] for row in rows}

    with redis.Redis(port=node.port, single_connection_client=True) as client:
        client.readonly()
        numbers = {key: int(client.hget(key, "n") or 0) for key in client.scan_iter(count=1000)}
    checks: dict[str, Callable[[int], bool]] = {
        "*": lambda number: True,
        "w1": lambda number: number % 3 == 1,
        "@c:{2}": lambda number: number % 5 == 2,
        "@n:[10 40]": lambda number: 10 <= number <= 40,
        "@v:[VECTOR_RANGE 900 $q]": lambda number: number <= 30,
    }
    for query, matches in checks.items():
        assert indexed(query) == {key for key, number in numbers.items() if matches(number)}, query


@pytest.mark.nightly
def test_search_index_matches_scan_after_slot_migrations_and_failovers(seed: int) -> None:
    pytest.importorskip("numpy")
    timeout_ms = int(1000 * GENEROUS_TIMEOUT_S)
    with without_relay(
        LocalCluster(2, 1, mode=PROCESSES_MODE, node_timeout_ms=timeout_ms)
    ) as cluster:
        shards = [cluster.primary_of_slot(slot) for slot in (0, 16383)]
        replicas = [cluster.replicas_of(each)[0] for each in shards]
        shards[0].call("FT.CREATE", "i", "SCHEMA", *_SCHEMA.split())
        client = cluster.client()
        for number, key in enumerate(sorted(_UNCHANGING_KEYS)):
            client.hset(key, mapping=_fields(number))

        def have_caught_up() -> bool:
            offsets = [each.info("replication")["master_repl_offset"] for each in shards + replicas]
            return offsets[:2] == offsets[2:]

        wait_for(have_caught_up)
        load = SearchWorkload(cluster, seed)
        with load.running() as wait_for_progress:
            for side, first in ((0, 0), (1, 12000)):
                wait_for_progress()
                migrate_slot_range(shards[side], shards[1 - side], first, first + 3000)
                wait_for_progress()
                wait_for(have_caught_up)
                cluster.kill(shards[side])
                # Elections have tests of their own, and would take the node timeout.
                cluster.failover(replicas[side], "TAKEOVER")
                shards[side], replicas[side] = replicas[side], shards[side]
                wait_for_progress()
                cluster.restart(replicas[side])
                cluster.wait_for_ok(GENEROUS_TIMEOUT_S)
            load.may_miss_keys = True
            slots = [slot for slot in map(key_slot, sorted(_UNCHANGING_KEYS)) if 4000 < slot < 8000]
            assert cluster.migrate(slots[:3], to=shards[1]) >= 3
            wait_for_progress()
        wait_for(have_caught_up)
        for node in cluster.nodes:
            _assert_index_equals_scan(node)
        total = sum(_call_without_retry(each, "DBSIZE") for each in shards)
        for node in cluster.nodes:
            assert _call_without_retry(node, "FT.SEARCH", "i", "*", "LIMIT", 0, 0) == [total]
