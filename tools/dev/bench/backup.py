"""Measure backups under load and during slot migrations.

A client alternately increments two counters on different shards while slots move back and forth.
Each backup is restored into a cluster with a different layout. It must contain every key, and the
second counter must equal the first or be one behind.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any, Final

from attrs import frozen

from ....slots.hashing import key_slot
from ...local.cluster import LocalCluster
from ...local.internal_options import NO_RELAY
from .report import render_table

#: Keys of the first and the last of several shards, outside the slots that move.
FIRST_COUNTER_KEY, SECOND_COUNTER_KEY = "b", "a"
_MIGRATING_SLOTS: Final = "0-19"
_PIPELINE_DEPTH: Final = 1000

#: Runs `clustrio cluster ...`, and returns its JSON document.
AdminRunner = Callable[..., dict[str, Any]]


@frozen
class BackupResult:
    """The result of one backup, as observed in the restored cluster."""

    missing_keys: int
    first: int
    second: int
    pauses_ms: list[int]
    #: The client's longest wait for a reply during the backup.
    longest_write_ms: int


def fill_cluster(cluster: LocalCluster, keys: int) -> None:
    for node in cluster.nodes[: cluster.primaries]:
        slots = node.myself().slots
        names = [name for name in map(b"key:%d".__mod__, range(keys)) if key_slot(name) in slots]
        with closing(node.connect()) as caller:
            for start in range(0, len(names), _PIPELINE_DEPTH):
                batch = [("SET", name, name * 8) for name in names[start : start + _PIPELINE_DEPTH]]
                caller.send(*batch)
                for _ in batch:
                    caller.read()


def backup_and_restore(
    cluster: LocalCluster,
    other: LocalCluster,
    keys: int,
    admin: AdminRunner,
    location: str,
    migration_method: str,
) -> BackupResult:
    """Back up `cluster` and restore it into `other`.

    If `migration_method` is empty, no slots move.
    """
    first, second = cluster.primary_of(FIRST_COUNTER_KEY), cluster.primary_of(SECOND_COUNTER_KEY)
    assert first is not second
    should_stop, has_started = threading.Event(), threading.Event()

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

    def count() -> float:
        longest_s = 0.0
        with closing(first.connect()) as one, closing(second.connect()) as two:
            while not should_stop.is_set():
                for caller, key in ((one, FIRST_COUNTER_KEY), (two, SECOND_COUNTER_KEY)):
                    started_s = time.monotonic()
                    caller.call("INCR", key)
                    longest_s = max(longest_s, time.monotonic() - started_s)
                has_started.set()
        return longest_s

    with ThreadPoolExecutor(2) as pool:
        counting, moving = pool.submit(count), pool.submit(move)
        try:
            while not (counting.done() or has_started.is_set()) or (
                first.serves(0) and not moving.done()
            ):
                time.sleep(0.01)
            saved = admin("backup", first.address, location)
        finally:
            should_stop.set()
        moving.result()
    for node in other.nodes:
        node.call("FLUSHALL")
    admin("restore", other.nodes[0].address, location, "--yes")
    one, two = (
        int(other.primary_of(key).call_str("GET", key))
        for key in (FIRST_COUNTER_KEY, SECOND_COUNTER_KEY)
    )
    found = sum(node.call_int("DBSIZE") for node in other.nodes)
    return BackupResult(
        keys + 2 - found, one, two, saved["pauses_ms"], round(counting.result() * 1000)
    )


def _run_cluster_command(*args: str) -> dict[str, Any]:
    command = [sys.executable, "-m", "clustrio.tools", "cluster", *args, "--json", "--quiet"]
    completed = subprocess.run(command, capture_output=True, text=True, check=False)
    if completed.returncode:
        sys.exit(f"{args[0]} has failed: {completed.stdout}{completed.stderr}")
    document: dict[str, Any] = json.loads(completed.stdout)
    return document


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m clustrio.tools.dev.bench.backup", description=__doc__
    )
    add = parser.add_argument
    add("--keys", type=int, default=60_000, help="number of keys (default: %(default)s)")
    add(
        "--place", help="backup location, such as s3://BUCKET/PATH (default: a temporary directory)"
    )
    add("--server", help="the redis-server or valkey-server to back up, instead of Clustrio")
    add("--durable", action="store_true", help="back up durable shards")
    add("--quick", action="store_true", help="one backup of each kind instead of five")
    options = parser.parse_args(arguments)
    # Use the server's default delay, to check that backups don't wait for it.
    directives = {"repl-diskless-sync-delay": "5"}
    if options.durable:
        directives |= {"cluster-durable": "yes", "appendonly": "yes"}
    rows = [["slots move", "keys missing", "counters", "pauses (ms)", "longest write (ms)"]]
    common: dict[str, Any] = {"mode": "processes", "_internal": NO_RELAY, "node_timeout_ms": 15_000}
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalCluster(3, 1, server=options.server, options=directives, **common) as cluster,
        LocalCluster(2, 0, **common) as other,
    ):
        fill_cluster(cluster, options.keys)
        for migration_method in ("", "keys", "auto") * (1 if options.quick else 5):
            found = backup_and_restore(
                cluster,
                other,
                options.keys,
                _run_cluster_command,
                options.place or directory,
                migration_method,
            )
            counters, pauses = f"{found.first}, {found.second}", " ".join(map(str, found.pauses_ms))
            cells = (
                migration_method or "no",
                found.missing_keys,
                counters,
                pauses,
                found.longest_write_ms,
            )
            rows.append([*map(str, cells)])
    print(render_table(rows, is_markdown=False))
    return 0


if __name__ == "__main__":
    sys.exit(main())
