"""Selects the most up-to-date reply in a quorum read. Does no I/O.

Nodes are compared by replication ID and offset. A replica shares its primary's replication ID. A
promoted replica starts a new ID, and also reports the previous one.
"""

from collections.abc import Sequence

from attrs import frozen

from ....node.cluster_client.channel import Reply
from ....node.cluster_client.nodes import parse_info_fields


@frozen
class ReplicationPosition:
    """A node's replication position at the time of its reply."""

    replication_id: str
    previous_replication_id: str
    offset: int

    def is_up_to_date_with(self, other: ReplicationPosition) -> bool:
        """Return whether this node is at least as up to date as the other."""
        if self.replication_id == other.replication_id:
            return self.offset >= other.offset
        return self.previous_replication_id == other.replication_id


def parse_position_untrusted(info: Reply) -> ReplicationPosition:
    """Parse the reply to INFO replication. Raise ValueError if it's invalid."""
    text = info.decode(errors="replace") if isinstance(info, bytes) else ""
    fields = parse_info_fields(text)
    try:
        history = fields["master_replid"]
        previous_history = fields["master_replid2"]
        return ReplicationPosition(history, previous_history, int(fields["master_repl_offset"]))
    except KeyError as missing:
        raise ValueError(f"INFO replication is missing {missing}") from None


def newest_node_replies_untrusted(answers: Sequence[Sequence[Reply]]) -> Sequence[Reply] | None:
    """Return the replies of the most up-to-date node, or None if the histories are unrelated.

    Each answer starts with the reply to INFO replication. The remaining replies were read after it,
    so they are at least as recent.
    """
    seen = [parse_position_untrusted(info) for info, *_ in answers]
    for own, (_, *replies) in zip(seen, answers, strict=True):
        if all(own.is_up_to_date_with(other) for other in seen):
            return replies
    return None
