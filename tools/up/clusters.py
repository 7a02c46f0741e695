"""The cluster of `clustrio up` and `clustrio run --cluster`, which other commands can control."""

import argparse
import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ..discovery.control_address import ControlAddress
from ..discovery.state_files import RunningCluster, write_state
from ..local.cluster import PROCESSES_MODE, LocalCluster, with_internal_options
from ..local.internal_options import InternalOptions
from ..local.shape import HOST
from ..local.views import NodeView
from .machine import node_timeout_for
from .options import node_count


def configure_cluster(
    options: argparse.Namespace,
    directives: Mapping[str, str],
    *,
    relays_clients: bool,
    waits_for_fast_failover: bool = False,
    on_startup_poll: Callable[[NodeView, int], None] | None = None,
    **arguments: Any,
) -> LocalCluster:
    """Return an unstarted cluster for the shared options. `arguments` are `LocalCluster`'s."""
    cluster = LocalCluster(
        options.primaries,
        options.replicas,
        mode=PROCESSES_MODE,
        server=options.server,
        mix=options.mix,
        node_timeout_ms=options.node_timeout,
        options=directives,
        **arguments,
    )
    internal_options = InternalOptions(
        clients_bypass_relay=not relays_clients,
        reports_gossip_events=True,
        default_node_timeout_ms=node_timeout_for(node_count(options)),
        waits_for_fast_failover=waits_for_fast_failover,
        on_startup_poll=on_startup_poll,
    )
    return with_internal_options(cluster, internal_options)


@contextlib.contextmanager
def publish_cluster(
    cluster: LocalCluster, state_file: Path, host: str = HOST
) -> Iterator[ControlAddress]:
    """Open a cluster's control port, and keep its state file up to date."""
    from .control.port import open_control_port

    name = state_file.stem

    def record() -> None:
        ports = [node.port for node in cluster.nodes]
        state = RunningCluster(
            name, os.getpid(), str(cluster.directory), ports, cluster.primaries, cluster.password
        )
        write_state(state_file, state)

    with open_control_port(cluster, name, host=host, on_nodes=record) as control:
        record()
        yield control
