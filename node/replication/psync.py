"""Decides whether a replica can use a partial resync or needs a full sync.

A replication ID identifies a history of the dataset. After a failover, a node has two IDs: its own
and that of the primary it replaced. Both histories are identical up to, but not including,
`second_offset`.
"""

from typing import Final

from attrs import frozen

from .backlog import Backlog

NO_REPLID: Final = b"0" * 40


@frozen
class ReplicationIds:
    """The replication IDs of one node."""

    replid: bytes
    second_replid: bytes = NO_REPLID
    #: The first offset at which the two histories differ, or -1 if there is no second history.
    second_offset: int = -1

    def shares_history(self, replid: bytes, offset: int) -> bool:
        """Return whether the history `replid` matches this one up to `offset`."""
        if replid.lower() == self.replid:
            return True
        return (
            replid.lower() == self.second_replid
            and self.second_replid != NO_REPLID
            and offset <= self.second_offset
        )


def can_partial_resync(
    ids: ReplicationIds, backlog: Backlog | None, replid: bytes, offset: int
) -> bool:
    """Return whether a partial resync from `offset` in the history `replid` is possible."""
    return (
        backlog is not None
        and ids.shares_history(replid, offset)
        and backlog.can_resume_from(offset)
    )
