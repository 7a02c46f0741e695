"""Translate CLUSTER NODES output from other servers into Clustrio's node reports.

Every poll reports the node's full state, since the event log ignores duplicates. Events that can't
be reconstructed afterwards, such as votes, are omitted.
"""

from collections.abc import Iterator

from ...node.cluster_client.nodes import FAIL, PFAIL, parse_nodes
from .event_log import ReportFields


def reports_from_cluster_nodes(text: str) -> Iterator[tuple[str, str, ReportFields]]:
    """Yield (reporting node ID, event name, fields) tuples derived from CLUSTER NODES."""
    lines = parse_nodes(text)
    own = next((line for line in lines.values() if "myself" in line.flags), None)
    if own is None:
        return
    for line in lines.values():
        subject = {"node_id": line.node_id}
        if line.failure_flag in (PFAIL, FAIL):
            yield own.node_id, "NodeSuspected", subject
        if line.failure_flag == FAIL:
            yield own.node_id, "NodeFailed", subject
        if not line.failure_flag:
            yield own.node_id, "NodeRecovered", subject
    if own.primary_id is None:
        yield own.node_id, "FoundPrimary", {}
        slots = own.slots.text()
        claim: ReportFields = {
            "node_id": own.node_id,
            "slots": slots,
            "config_epoch": own.config_epoch,
        }
        yield own.node_id, "SlotsTaken", claim
    else:
        yield own.node_id, "BecameReplica", {"primary": own.primary_id, "reason": "FOUND"}
