"""Helpers that set up replication for an in-memory node. The test acts as the other end of each
connection.
"""

from clustrio.node.replication.primary import ConnectedReplica, ReplicaState
from clustrio.node.replication.replica import FullResync, LinkState
from clustrio.node.replication.state import Replication

from .memory_node import MemoryClient, MemoryNode, take_outbox_bytes


def attach_replica(
    node: MemoryNode, port: int = 7001, online: bool = True
) -> tuple[MemoryClient, ConnectedReplica]:
    """Connect a fake replica to the node. If `online` is true, also complete its full sync."""
    client = node.connect()
    assert client.call("REPLCONF", "listening-port", port) == "OK"
    assert client.call("REPLCONF", "capa", "eof", "capa", "psync2") == "OK"
    client.send_undecoded(("PSYNC", "?", "-1"))
    peer = node.machine.replication.replicas[-1]
    assert peer.state is ReplicaState.WAITS_FOR_SNAPSHOT
    if online:
        node.machine.replication.on_full_sync_snapshot_started([peer])
        peer.state = ReplicaState.WAITS_FOR_ACK
        client.send_undecoded(("REPLCONF", "ACK", 0))
        assert peer.is_online
        take_outbox_bytes(client)
    return client, peer


def make_synced_replica(node: MemoryNode, offset: int) -> Replication:
    """Turn the node into a replica that has completed its full sync and is connected to its
    primary.
    """
    replication = node.machine.replication
    replication.replicate_from("10.0.0.1", 7000)
    replication.on_full_sync_loaded(FullResync(b"e" * 40, offset))
    replication.on_link_state(LinkState.CONNECTED)
    return replication
