"""Durable shards stay linearizable while their primaries' machines die or are paused.

To also check each history with Porcupine, build its tests with `go test -c`, and set
CLUSTRIO_PORCUPINE to the absolute path of that program.
"""

import os
import subprocess
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median

import pytest
from attrs import evolve

from clustrio.slots.address import Address
from clustrio.tools.chaos.checkers.base import acknowledged_writes
from clustrio.tools.chaos.durable_guarantee import plan_for_scenario
from clustrio.tools.chaos.export import history_to_edn_lines
from clustrio.tools.chaos.history import History
from clustrio.tools.chaos.plan import WorkloadPlan
from clustrio.tools.chaos.run import run_load_on_existing_cluster
from clustrio.tools.chaos.verdict import check_history
from clustrio.tools.common.wire import CallError
from clustrio.tools.dev.workloads.network_namespace import (
    dropping_packets,
    packets_of,
    run_in_namespace,
)
from clustrio.tools.dev.workloads.outages import (
    DURABLE_OPTIONS,
    SETTLE_S,
    fixed_node_timeout,
    key_served_by,
    wait_for_write,
)
from clustrio.tools.dev.workloads.production import DEFAULT_NODE_TIMEOUT_MS, production_cluster
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import internals_of

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.posix, pytest.mark.nftables]

CLUSTER_COUNT = 5
FAULTS_PER_CLUSTER = 10


def inject_faults(cluster: LocalCluster, outages_s: list[float]) -> None:
    keys = [key_served_by(node) for node in cluster.current_primaries()]
    time.sleep(SETTLE_S)
    for number in range(FAULTS_PER_CLUSTER):
        key = keys[number % len(keys)]
        is_dead = number % 2 == 0
        primary = cluster.primary_of(key)
        (replica,) = cluster.replicas_of(primary)
        with closing(internals_of(primary).connect(timeout_s=60)) as old_connection:
            old_connection.call("SET", key, "stale")
            primary.pause()
            paused_s = time.monotonic()
            with dropping_packets(*packets_of([primary.pid])):
                outages_s.append(wait_for_write(replica, key, paused_s))
                if is_dead:
                    primary.kill()
            if is_dead:
                primary.restart()
            else:
                primary.resume()
                # The other clients have given up on this node by now.
                with pytest.raises((CallError, ConnectionError)):
                    old_connection.call("GET", key)
        cluster.wait_for_ok(120)


def record_history(seed: int) -> tuple[History, list[float]]:
    plan = evolve(
        plan_for_scenario("killed"),
        seed=seed,
        primaries=3,
        replicas=1,
        node_timeout_ms=DEFAULT_NODE_TIMEOUT_MS,
        operation_timeout_ms=1000,
        faults=(),
        workloads=tuple(WorkloadPlan(kind, rate=10, keys=8) for kind in ("register", "append")),
    )
    outages_s: list[float] = []
    with production_cluster({**fixed_node_timeout(), **DURABLE_OPTIONS}) as cluster:
        address = Address(cluster.nodes[0].host, cluster.nodes[0].port)
        faults = partial(inject_faults, cluster, outages_s)
        return run_load_on_existing_cluster(plan, address, during=faults), outages_s


@pytest.mark.parametrize("number", range(CLUSTER_COUNT))
def test_durable_shards_stay_linearizable_when_machines_stop(number: int, tmp_path: Path) -> None:
    history, outages_s = run_in_namespace(partial(record_history, number))
    verdict = check_history(history)
    lines = history_to_edn_lines(history)
    print(f"{len(lines) // 2} operations; outages: {[round(each, 1) for each in outages_s]}")
    assert verdict.violations == []
    # The availability probes also write, but they aren't checked for linearizability.
    assert len(acknowledged_writes(history, "register", "append")) > 100
    if porcupine := os.environ.get("CLUSTRIO_PORCUPINE"):
        path = tmp_path / "test_data/kv/c01-ok.txt"
        path.parent.mkdir(parents=True)
        path.write_text("\n".join(lines) + "\n")
        command = [porcupine, "-test.v", "-test.run=^TestKv1ClientOk$"]
        assert b"--- PASS" in subprocess.check_output(command, cwd=tmp_path)
    assert median(outages_s) < DEFAULT_NODE_TIMEOUT_MS / 2000, "these weren't fast failovers"
