"""Backs up and restores a cluster while a client increments two counters and slots migrate."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any, Final

from attrs import frozen

from clustrio.slots.hashing import key_slot
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import internals_of, myself_of

#: Keys of the first and the last of several shards, outside the slots that move.
FIRST_SHARD_COUNTER_KEY = "b"
LAST_SHARD_COUNTER_KEY = "a"
_MIGRATING_SLOTS: Final = "0-19"
_PIPELINE_DEPTH: Final = 1000

#: Runs `clustrio cluster ...`, and returns its JSON document.
AdminCommandRunner = Callable[..., dict[str, Any]]


@frozen
class BackupResult:
    """The result of one backup, as observed in the restored cluster."""

    missing_keys: int
    first_counter_value: int
    second_counter_value: int


def fill_cluster(cluster: LocalCluster, keys: int) -> None:
    for node in cluster.nodes[: cluster.primaries]:
        slots = myself_of(node).slots
        names = [name for name in map(b"key:%d".__mod__, range(keys)) if key_slot(name) in slots]
        with closing(internals_of(node).connect()) as caller:
            for start in range(0, len(names), _PIPELINE_DEPTH):
                batch = [("SET", name, name * 8) for name in names[start : start + _PIPELINE_DEPTH]]
                caller.send(*batch)
                for _ in batch:
                    caller.read()


def backup_and_restore(
    cluster: LocalCluster,
    other: LocalCluster,
    keys: int,
    admin: AdminCommandRunner,
    location: str,
    migration_method: str,
) -> BackupResult:
    """Back up `cluster` and restore it into `other`.

    If `migration_method` is empty, no slots move.
    """
    first = cluster.primary_of(FIRST_SHARD_COUNTER_KEY)
    second = cluster.primary_of(LAST_SHARD_COUNTER_KEY)
    assert first is not second
    should_stop = threading.Event()
    has_started = threading.Event()

    def move() -> None:
        for target in (second, first) if migration_method else ():
            args = (
                "--to",
                target.address,
                "--slot-ranges",
                _MIGRATING_SLOTS,
                "--method",
                migration_method,
                "--yes",
            )
            admin("reshard", first.address, *args)

    def count() -> None:
        with (
            closing(internals_of(first).connect()) as one,
            closing(internals_of(second).connect()) as two,
        ):
            while not should_stop.is_set():
                for caller, key in ((one, FIRST_SHARD_COUNTER_KEY), (two, LAST_SHARD_COUNTER_KEY)):
                    caller.call("INCR", key)
                has_started.set()

    with ThreadPoolExecutor(2) as pool:
        counting = pool.submit(count)
        moving = pool.submit(move)
        try:
            while not (counting.done() or has_started.is_set()) or (
                first.serves(0) and not moving.done()
            ):
                time.sleep(0.01)
            admin("backup", first.address, location)
        finally:
            should_stop.set()
        counting.result()
        moving.result()
    for node in other.nodes:
        node.call("FLUSHALL")
    admin("restore", other.nodes[0].address, location, "--yes")
    one, two = (
        int(other.primary_of(key).call_str("GET", key))
        for key in (FIRST_SHARD_COUNTER_KEY, LAST_SHARD_COUNTER_KEY)
    )
    found = sum(node.call_int("DBSIZE") for node in other.nodes)
    return BackupResult(keys + 2 - found, one, two)
