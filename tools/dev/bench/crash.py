"""Measure how long writes pause after a primary is killed with `kill -9`.

Each trial starts a cluster of three shards with one replica each and default settings. After 20 s,
redis-benchmark puts it under full load and a primary is killed. Several clusters run concurrently,
but only one is under load at a time.

`--calm` checks that there is no failover under full load on a busy machine, or after a SIGSTOP that
is shorter than the node timeout. It exits with code 1 if there was a failover.
"""

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from typing import Final

from ...local.cluster import LocalCluster
from ...local.errors import LocalServerError
from ...local.node import Node
from ..workloads.production import DEFAULT_NODE_TIMEOUT_MS, production_cluster
from .harness import OutageTimer, accepts_writes, key_served_by, new_parser, run_benchmark
from .measure import resolve_server_commands
from .report import print_progress, render_table

NODE_TIMEOUT_S: Final = DEFAULT_NODE_TIMEOUT_MS // 1000
WARMUP_S: Final = 20
_LOAD_DURATION_S: Final = 1.0
_BUSY_LOOP_SCRIPT: Final = (
    "import time\nend = time.monotonic() + {}\nwhile time.monotonic() < end: pass"
)


def _create_cluster(command: Sequence[str] | None) -> LocalCluster:
    # Passing the timeout as an option keeps it from being scaled on a busy machine.
    options = {"cluster-node-timeout": str(DEFAULT_NODE_TIMEOUT_MS)}
    return production_cluster(options, server=command)


@contextmanager
def _background_processes(commands: Sequence[Sequence[str]]) -> Iterator[None]:
    """Run programs until the end of the block."""
    with ExitStack() as stack:
        for args in commands:
            process = subprocess.Popen(args, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            stack.callback(process.wait)
            stack.callback(process.kill)
        yield


def _load_generator_commands(cluster: LocalCluster) -> list[list[str]]:
    """Return the commands that saturate all primaries with writes."""
    args = ["redis-benchmark", "-c", "10", "-r", "10000", "-n", "1000000000"]
    return [
        [*args, "-p", str(node.port), "SET", f"{{{key_served_by(node)}}}:__rand_int__", "value"]
        for node in cluster.nodes[:3]
    ]


def _replication_offset(node: Node) -> int:
    return int(node.info("replication")["master_repl_offset"])


def _kill_primary_under_load(
    cluster: LocalCluster, shard: int, pool: ThreadPoolExecutor
) -> Future[float]:
    """Kill a primary under load, and return a future for the write outage in seconds."""
    victim, replica = cluster.nodes[shard], cluster.nodes[shard + 3]
    key, before = key_served_by(victim), _replication_offset(victim)

    def pending() -> str:
        return "" if accepts_writes(replica, key) else f"{replica} to be promoted"

    with _background_processes(_load_generator_commands(cluster)):
        deadline_s = time.monotonic() + NODE_TIMEOUT_S
        while _replication_offset(victim) < before + 10_000:
            if time.monotonic() > deadline_s:
                raise LocalServerError("redis-benchmark isn't writing any keys")
            time.sleep(0.05)
        time.sleep(_LOAD_DURATION_S)
        pause = pool.submit(
            OutageTimer(10 * NODE_TIMEOUT_S).wait_until_recovered, pending, fast_s=_LOAD_DURATION_S
        )
        victim.kill()
        wait([pause], _LOAD_DURATION_S)
    return pause


def measure_write_outages(command: Sequence[str] | None, count: int) -> list[float]:
    """Start `count` clusters, kill a primary in each, and return the outage durations."""
    with ExitStack() as stack, ThreadPoolExecutor(count) as pool:
        clusters = [_create_cluster(command) for _ in range(count)]
        for cluster in clusters:
            stack.callback(cluster.close)
        list(pool.map(LocalCluster.start, clusters))
        time.sleep(WARMUP_S)
        pauses = [
            _kill_primary_under_load(cluster, number % 3, pool)
            for number, cluster in enumerate(clusters)
        ]
        return [pause.result() for pause in pauses]


def _compare_servers(options: argparse.Namespace) -> int:
    kills, names = options.kills, options.server or ("clustrio", "redis", "valkey")
    found: dict[str, list[float]] = {}
    for name, command in resolve_server_commands(names).items():
        seen = found[name] = []
        while len(seen) < kills:
            print_progress(f"{name}: {len(seen)} of {kills} kills")
            count = min(options.side_by_side, kills - len(seen))
            seen += measure_write_outages(None if name == "clustrio" else command, count)
    if options.json:
        print(json.dumps({name: [round(s, 3) for s in seen] for name, seen in found.items()}))
        return 0
    rows = [
        (name, str(len(seen)), f"{statistics.median(seen):.2f} s", f"{max(seen):.2f} s")
        for name, seen in found.items()
    ]
    print("Time from kill -9 of a primary to the next write to its slots.\n")
    print(
        render_table([("server", "kills", "median", "worst"), *rows], is_markdown=options.markdown)
    )
    return 0


def _check_no_false_failover(options: argparse.Namespace) -> int:
    seconds, stopped_s = options.seconds, NODE_TIMEOUT_S - 1
    busy = [
        [sys.executable, "-c", _BUSY_LOOP_SCRIPT.format(seconds + 4 * NODE_TIMEOUT_S)]
    ] * options.busy
    with (
        _create_cluster(None) as cluster,
        _background_processes([*_load_generator_commands(cluster), *busy]),
    ):
        first, deadline_s = cluster.nodes[0], time.monotonic() + seconds
        epoch = int(first.cluster_info()["cluster_current_epoch"])
        while (remaining_s := deadline_s - time.monotonic()) > 0:
            print_progress(f"{remaining_s:.0f} s of load remaining")
            time.sleep(min(30, remaining_s))
        print_progress(f"stopping a primary for {stopped_s} s")
        first.pause()
        time.sleep(stopped_s)
        first.resume()
        time.sleep(3)
        epochs = [int(node.cluster_info()["cluster_current_epoch"]) for node in cluster.nodes]
        elections = max(epochs) - epoch
        written = min(map(_replication_offset, cluster.nodes[:3]))
        refusals = sum(node.log().count("refuses connections") for node in cluster.nodes)
    if written < 10_000:
        raise LocalServerError("redis-benchmark did not write")
    found = {"elections": elections, "early_suspicions": refusals, "bytes_per_primary": written}
    lines = "\n".join(f"{name.replace('_', ' ')}: {value:,}" for name, value in found.items())
    print(json.dumps(found) if options.json else lines)
    return int(bool(elections or refusals))


def main(arguments: Sequence[str] | None = None) -> int:
    parser = new_parser("crash", __doc__)
    add = parser.add_argument
    add("--server", action="append", help="clustrio, redis, valkey or a command (default: all 3)")
    add("--kills", type=int, default=20, help="kills per server (default: 20)")
    add(
        "--side-by-side", type=int, default=10, metavar="N", help="clusters at a time (default: 10)"
    )
    add("--calm", action="store_true", help="check that there is no failover without a crash")
    add("--seconds", type=int, default=600, help="duration of the load, with --calm (default: 600)")
    add("--busy", type=int, default=20, help="busy processes, with --calm (default: 20)")
    add("--quick", action="store_true", help="5 kills of Clustrio, or 10 s without busy processes")
    if parser.parse_args(arguments).quick:
        parser.set_defaults(kills=5, seconds=10, busy=0)
    options = parser.parse_args(arguments)
    if options.quick and not options.server:
        options.server = ["clustrio"]
    if min(options.kills, options.side_by_side) < 1:
        parser.error("--kills and --side-by-side must be at least 1")
    if shutil.which("redis-benchmark") is None:
        parser.error("redis-benchmark is required: install it (Debian: redis-tools)")
    return run_benchmark(_check_no_false_failover if options.calm else _compare_servers, options)


if __name__ == "__main__":
    sys.exit(main())
