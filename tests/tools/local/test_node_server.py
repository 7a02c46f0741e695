"""Tests for a local cluster's node that is prepared but not yet running."""

from pathlib import Path

import pytest

from clustrio.node.runtime.system.clock import update_clock
from clustrio.tools.local.node_server import EmbeddableServer
from clustrio.tools.local.ports import ReservedClusterPorts

MINE = "a" * 40
OTHER = "b" * 40


@pytest.mark.parametrize("is_fresh", [True, False])
def test_primary_serves_immediately_only_if_cluster_is_new(tmp_path: Path, is_fresh: bool) -> None:
    """A restarted primary must first check whether another node has taken over its slots."""
    held = ReservedClusterPorts(1, None, relayed=False)
    port = held.node_ports[0].port
    bus_port = held.node_ports[0].bus_port
    nodes_conf = tmp_path / "nodes.conf"
    nodes_conf.write_text(
        f"{MINE} 127.0.0.1:{port}@{bus_port} myself,master - 0 0 1 connected 0-8191\n"
        f"{OTHER} 127.0.0.1:1@2 master - 0 0 2 connected 8192-16383\n"
        "vars currentEpoch 2 lastVoteEpoch 0\n"
    )
    options = (
        ("port", str(port)),
        ("cluster-port", str(bus_port)),
        ("cluster-enabled", "yes"),
        ("cluster-config-file", str(nodes_conf)),
        ("bind", "127.0.0.1"),
        ("dir", str(tmp_path)),
    )
    server = EmbeddableServer(options, "seed", own_process=False)
    try:
        server.listen_and_load_config(is_fresh=is_fresh)
        cluster = server.machine.cluster
        assert cluster is not None
        update_clock(server.machine.clock)
        cluster.tick()
        assert cluster.core.state.is_ok is is_fresh
    finally:
        server.crash()
        held.close()
