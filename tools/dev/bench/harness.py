"""What the benchmarks of clusters share: faults, the timing of outages, and the admin CLI."""

import subprocess
import sys
from typing import Final

from clustrio.tools.local.cluster import LocalCluster, supervisor_of
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.node import Node

from ..workloads.network_namespace import drop_packets, packets_of
from .section import Setup
from .servers import CLUSTRIO, REDIS, VALKEY

CRASH: Final = "Crashed process"
DEAD_MACHINE: Final = "Dead machine"
HUNG_PROCESS: Final = "Hung process"
FAULTS: Final = (CRASH, DEAD_MACHINE, HUNG_PROCESS)

#: The `server` argument of `LocalCluster`, which is None for Clustrio.
ClusterServer = tuple[str, ...] | None


def cluster_servers(setup: Setup) -> dict[str, ClusterServer]:
    """Return the servers whose clusters are compared."""
    return {
        name: None if name == CLUSTRIO else setup.servers[name]
        for name in (REDIS, VALKEY, CLUSTRIO)
        if name in setup.servers
    }


def inject_fault(cluster: LocalCluster, fault: str, victim: Node) -> float:
    """Inject one of `FAULTS`, and return the `monotonic` time at which it began.

    This excludes the requests that `LocalCluster` sends to the victim beforehand. A dead machine
    requires `run_in_namespace`.
    """
    if fault == CRASH:
        victim.kill()
    else:
        victim.pause()
    fault_at_s, _ = supervisor_of(cluster).history.entries[-1]
    if fault == DEAD_MACHINE:
        drop_packets(*packets_of([victim.pid]))
    return fault_at_s


def run_cluster_command(*args: str) -> None:
    """Run `clustrio cluster` with these arguments, and raise an error if it fails."""
    command = [sys.executable, "-m", "clustrio", "cluster", *args, "--yes", "--quiet"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise LocalServerError(f"cluster {args[0]} failed: {done.stdout[-1000:]}{done.stderr}")


def format_seconds(seconds: float) -> str:
    """Format a duration with two decimals if it's below a second, and otherwise with one."""
    return f"{seconds:.2f}" if seconds < 1 else f"{seconds:.1f}"
