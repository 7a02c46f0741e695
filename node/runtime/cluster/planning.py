"""Start the planner. This module is only imported if `cluster-join` is set."""

from ...config import Config
from ...machine import Machine
from ...planning.host import NodePlannerHost
from ...planning.planning import NodePlanning
from ...planning.restoring import RestoreFence
from ..clients.listeners import CannotListenError
from .bus import Bus


def check_bus_is_protected(config: Config) -> None:
    """Raise CannotListenError if any program on the network could join, and be given slots."""
    hosts = [address.removeprefix("-") for address in config.bind]
    is_local = all(host.startswith("127.") or host in ("::1", "localhost") for host in hosts)
    has_secret = bool(config.cluster_secrets) and all(config.cluster_secrets)
    if not (has_secret or config.tls_cluster or is_local):
        raise CannotListenError(
            "cluster-join needs cluster-secret; otherwise, any program that can reach the bus "
            "could join the cluster. Generate a secret with 'openssl rand -hex 32' and set it on "
            "all nodes. Alternatively, use tls-cluster yes or bind 127.0.0.1."
        )


def start_planning(machine: Machine, bus: Bus) -> None:
    """Start the planner. Raise ValueError if nodes.conf is corrupt."""
    assert machine.cluster is not None
    host = machine.parts.construct(
        NodePlannerHost, machine.parts.construct(RestoreFence), bus.resolve_all_addresses
    )
    machine.cluster.attach_planner(machine.parts.construct(NodePlanning, host))
