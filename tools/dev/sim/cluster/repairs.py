"""What an operator does after a power failure, following the log and the documentation."""

from io import BytesIO
from pathlib import Path
from typing import Final

from clustrio.tools.dump.aof import AofReport, scan_aof

from .checks.stored_writes import aof_file_contents
from .cluster import Cluster, Node

REPAIR_COMMAND: Final = "clustrio dump --fix /data/appendonlydir/appendonly.aof.manifest"
_OPERATOR_WAIT_S: Final = 30


def has_corrupt_aof(node: Node) -> bool:
    """Return whether a power failure has corrupted the last file of the AOF."""
    data = next(aof_file_contents(node.disk, is_synced=False), None)
    return any(data is each for each in node.disk.corrupt_files)


def repair_aof(node: Node) -> None:
    """Run `clustrio dump --fix` on the files of a stopped node."""
    data = next(aof_file_contents(node.disk, is_synced=False))
    assert isinstance(data, bytearray)
    report = AofReport(Path("AOF"), len(data))
    scan_aof(BytesIO(data), report)
    node.log_action(f"clustrio dump --fix keeps {report.valid_prefix_bytes} of {len(data)} bytes")
    del data[report.valid_prefix_bytes :]
    node.disk.corrupt_files[:] = [each for each in node.disk.corrupt_files if each is not data]


def resume_durable_shards(cluster: Cluster, refused_nodes: set[Node]) -> None:
    """Force a failover in each durable shard that repaired logs have left without a quorum."""
    if not all(node.is_up and node.is_loaded for node in cluster.nodes):
        return
    for shard_id in sorted({node.shard.shard_id for node in refused_nodes} - {""}):
        members = [n for n in cluster.nodes if n.shard.shard_id == shard_id and n.shard.member]
        states = {node: node.shard.driver.member.state for node in members}
        newest = max(members, key=lambda node: states[node].log_position, default=None)
        if newest is None or any(node.shard.is_primary for node in members):
            continue
        # The plan can't always tell that no member is electable, but the log gives the same advice.
        has_waited = all(cluster.now > node.started_at + _OPERATOR_WAIT_S for node in cluster.nodes)
        is_advised = "TAKEOVER" in newest.plan_state_and_reason[1] or (
            has_waited and newest.has_logged("FAILOVER TAKEOVER")
        )
        if is_advised and any(states[n].is_log_incomplete for n in refused_nodes & {*members}):
            newest.log_action("CLUSTER FAILOVER TAKEOVER")
            newest.call("CLUSTER", "FAILOVER", "TAKEOVER")
