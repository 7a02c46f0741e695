"""Measure how quickly a cluster replaces a failed primary.

Each trial stops a primary of a small cluster (kill -9 or SIGSTOP) and polls the other nodes. It
records when the first node reports PFAIL, when all report FAIL, and when all report the cluster as
down. With replicas, it records when the first write to an affected slot succeeds, when all nodes
report the new owner, and when all report the cluster as up.

Trials alternate between Redis and Clustrio, so that a busy machine affects both.
`cluster-suspect-on-refusal` is disabled here; `crash.py` measures it.
"""

import argparse
import json
import math
import statistics
import sys
import time
from collections.abc import Sequence
from typing import Final

from attrs import define, field

from ....node.client.nodes import FAIL, PFAIL
from ...local.bootstrap import running_node_processes
from ...local.node import Node
from .harness import OutageTimer, accepts_writes, key_served_by, new_parser, run_benchmark
from .report import print_progress, render_table

PRIMARY_COUNT: Final = 3
NODE_TIMEOUTS_MS: Final = (1000, 2000, 5000)
#: For primaries that are frozen instead of killed.
SIGSTOP_NODE_TIMEOUT_MS: Final = 2000
FAULT_KILL: Final = "kill -9"
FAULT_SIGSTOP: Final = "SIGSTOP"
#: The events, in the order in which they can happen.
EVENT_PFAIL: Final = "PFAIL"
EVENT_FAIL_AT_ALL_NODES: Final = "FAIL at all"
EVENT_CLUSTER_DOWN: Final = "state fail at all"
EVENT_FIRST_WRITE: Final = "first write"
EVENT_NEW_OWNER: Final = "new owner at all"
EVENT_CLUSTER_UP: Final = "state ok at all"
DETECTION_EVENTS: Final = (EVENT_PFAIL, EVENT_FAIL_AT_ALL_NODES, EVENT_CLUSTER_DOWN)
FAILOVER_EVENTS: Final = (EVENT_FIRST_WRITE, EVENT_NEW_OWNER, EVENT_CLUSTER_UP)


@define
class TrialConfig:
    """A cluster configuration, with its results."""

    name: str
    is_redis: bool
    node_timeout_ms: int
    has_replicas: bool
    fault: str = FAULT_KILL
    #: Seconds after the fault, by event.
    event_times_s: dict[str, list[float]] = field(factory=dict)

    @property
    def expected_events(self) -> tuple[str, ...]:
        """The expected events. With a replica, a primary may be replaced before all nodes have
        noticed the failure.
        """
        return (
            (EVENT_PFAIL, EVENT_FAIL_AT_ALL_NODES, *FAILOVER_EVENTS)
            if self.has_replicas
            else DETECTION_EVENTS
        )

    @property
    def shape(self) -> str:
        """The numbers of primaries and replicas."""
        return f"{PRIMARY_COUNT}+{PRIMARY_COUNT if self.has_replicas else 0}"


@define
class FailureWatch:
    """The state of the failed node, as reported by the other nodes."""

    victim_id: str
    has_seen_pfail: bool = False
    has_write_succeeded: bool = False
    ports_reporting_fail: set[int] = field(factory=set)
    ports_reporting_cluster_down: set[int] = field(factory=set)
    ports_reporting_successor: set[int] = field(factory=set)

    def poll_node(self, node: Node) -> bool:
        """Poll a node, and return whether it reports the cluster as up."""
        lines = node.cluster_nodes()
        health = lines[self.victim_id].failure_flag
        self.has_seen_pfail = self.has_seen_pfail or health in (PFAIL, FAIL)
        if health == FAIL:
            self.ports_reporting_fail.add(node.port)
        if not lines[self.victim_id].slots:
            # A node that reports a successor has detected the failure, even if no poll observed
            # that.
            self.ports_reporting_successor.add(node.port)
            self.ports_reporting_fail.add(node.port)
        is_ok = node.is_ok()
        if not is_ok:
            self.ports_reporting_cluster_down.add(node.port)
        return is_ok


def measure_failover_events(
    config: TrialConfig, nodes: Sequence[Node], victim: Node, replica: Node | None
) -> None:
    """Kill or freeze a primary, and record the times of all events."""
    survivors = [node for node in nodes if node is not victim]
    watch = FailureWatch(victim.node_id)
    missing = list(config.expected_events)
    key = key_served_by(victim)
    if config.fault == FAULT_SIGSTOP:
        victim.pause()
    else:
        victim.kill()
    outage = OutageTimer(10 + 5 * config.node_timeout_ms / 1000)

    def poll() -> str:
        oks = [watch.poll_node(node) for node in survivors]
        if replica is not None and not watch.has_write_succeeded and accepts_writes(replica, key):
            # The whole election may have happened between two polls.
            watch.has_write_succeeded = watch.has_seen_pfail = True
        elapsed_s = outage.elapsed_s
        count = len(survivors)
        happened = {
            EVENT_PFAIL: watch.has_seen_pfail,
            EVENT_FIRST_WRITE: watch.has_write_succeeded,
            EVENT_FAIL_AT_ALL_NODES: len(watch.ports_reporting_fail) == count,
            EVENT_CLUSTER_DOWN: len(watch.ports_reporting_cluster_down) == count,
            EVENT_NEW_OWNER: len(watch.ports_reporting_successor) == count,
            EVENT_CLUSTER_UP: len(watch.ports_reporting_successor) == count and all(oks),
        }
        for event in [event for event in missing if happened[event]]:
            config.event_times_s.setdefault(event, []).append(elapsed_s)
            missing.remove(event)
        return f"{missing} ({config.name}, {config.node_timeout_ms} ms)" if missing else ""

    outage.wait_until_recovered(poll, fast_s=math.inf)


def run_trial(config: TrialConfig) -> None:
    """Start a new cluster and kill one node."""
    count = PRIMARY_COUNT * (2 if config.has_replicas else 1)
    clustrio_count, redis_count = (0, count) if config.is_redis else (count, 0)
    replicas = int(config.has_replicas)
    with running_node_processes(
        clustrio_count, redis_count, replicas=replicas, timeout_ms=config.node_timeout_ms
    ) as nodes:
        measure_failover_events(config, nodes, nodes[0], nodes[PRIMARY_COUNT] if replicas else None)


def trial_configs(timeouts_ms: Sequence[int], *, stop_timeout_ms: int) -> list[TrialConfig]:
    """Return all configurations. SIGSTOP trials are skipped if `stop_timeout_ms` is 0."""
    servers = (("redis-server", True), ("clustrio-server", False))
    found = [
        TrialConfig(name, is_redis, timeout_ms, has_replicas)
        for timeout_ms in timeouts_ms
        for has_replicas in (False, True)
        for name, is_redis in servers
    ]
    if stop_timeout_ms:
        found += [
            TrialConfig(name, is_redis, stop_timeout_ms, True, FAULT_SIGSTOP)
            for name, is_redis in servers
        ]
    return found


def result_rows(measured: Sequence[TrialConfig]) -> list[tuple[str, ...]]:
    """Return a table of the median and maximum time of each event, in seconds."""
    headings = (*DETECTION_EVENTS, *FAILOVER_EVENTS)
    rows: list[tuple[str, ...]] = [("timeout", "nodes", "fault", "server", *headings)]
    for config in measured:
        cells = [_format_cell(config.event_times_s.get(event, [])) for event in headings]
        timeout = f"{config.node_timeout_ms} ms"
        rows.append((timeout, config.shape, config.fault, config.name, *cells))
    return rows


def as_json(measured: Sequence[TrialConfig]) -> str:
    rows = [
        {
            "server": config.name,
            "node_timeout_ms": config.node_timeout_ms,
            "nodes": config.shape,
            "fault": config.fault,
            "seconds": {
                event: {
                    "median": round(statistics.median(seen), 3),
                    "worst": round(max(seen), 3),
                    "all": [round(second, 3) for second in seen],
                }
                for event, seen in config.event_times_s.items()
            },
        }
        for config in measured
    ]
    return json.dumps(rows, indent=2)


def _format_cell(seconds: Sequence[float]) -> str:
    if not seconds:
        return "-"
    return f"{statistics.median(seconds):.2f} ({max(seconds):.2f})"


def main(arguments: Sequence[str] | None = None) -> int:
    parser = new_parser("failover", __doc__)
    add = parser.add_argument
    add("--repeats", type=int, default=10, help="faults per cluster (default: 10)")
    add(
        "--minutes",
        type=float,
        default=45.0,
        help="time limit for starting new trials (default: 45)",
    )
    add("--timeouts", type=int, nargs="+", default=NODE_TIMEOUTS_MS, help="node timeouts in ms")
    add(
        "--stop-timeout",
        type=int,
        default=SIGSTOP_NODE_TIMEOUT_MS,
        help="node timeout in ms for the SIGSTOP trials; 0 skips them",
    )
    return run_benchmark(_compare_servers, parser.parse_args(arguments))


def _compare_servers(options: argparse.Namespace) -> int:
    measured = trial_configs(options.timeouts, stop_timeout_ms=options.stop_timeout)
    run_trials(measured, options.repeats, time.monotonic() + 60 * options.minutes)
    if options.json:
        print(as_json(measured))
        return 0
    print("Seconds after the fault: median (worst).\n")
    print(render_table(result_rows(measured), is_markdown=options.markdown))
    return 0


def run_trials(measured: Sequence[TrialConfig], repeats: int, deadline_s: float) -> None:
    """Run all trials, alternating between the clusters, until the time is over."""
    started_s = time.monotonic()
    for repeat in range(repeats):
        for config in measured:
            now_s = time.monotonic()
            if now_s > deadline_s:
                print_progress("no time left: skipping the remaining trials")
                return
            label = f"{config.node_timeout_ms} ms {config.shape} {config.fault} {config.name}"
            passed = f"{now_s - started_s:.0f} s"
            print_progress(f"{repeat + 1}/{repeats} {passed} {label}")
            run_trial(config)


if __name__ == "__main__":
    sys.exit(main())
