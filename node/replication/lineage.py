"""Keeps the data history (see `slots.history`) of a cluster node up to date.

A write only has to advance `last_write_offset`. The lineage changes when this node starts a branch,
loads its files or syncs with a primary.
"""

from typing import NamedTuple, Protocol

from ...slots.history import (
    NO_TERM,
    History,
    Term,
    history_up_to,
    includes_all_writes,
    last_tip,
    with_branch,
)
from ..persistence.aof_positions import is_valid_offset
from ..persistence.stored_history import HistoryRecord, parse_history_record


class ShardAndTermProvider(Protocol):
    """The facts about its shard that a cluster node needs to start a branch."""

    def shard_id(self) -> str: ...

    def term(self) -> Term:
        """Return the term for a branch of this primary, or of this replica's primary."""


class Lineage:
    """The history of the data in memory."""

    def __init__(self) -> None:
        self.branch_tips: History = ()
        self.last_write_offset = 0
        #: The only shard in which the history has a rank. Empty if the data doesn't match it.
        self.shard_id = ""
        #: On a primary, the replication offset at which its branch started.
        self.branch_start_offset = 0

    @property
    def history(self) -> History:
        return history_up_to(self.branch_tips, self.last_write_offset)

    @property
    def history_record(self) -> HistoryRecord:
        return HistoryRecord(self.shard_id, self.last_write_offset, self.branch_tips)

    @property
    def has_current_branch_writes(self) -> bool:
        """Whether the history includes a write of the current branch."""
        return last_tip(self.history).branch_id == last_tip(self.branch_tips).branch_id

    @property
    def is_empty_since_restart(self) -> bool:
        """Whether the primary restarted without any data, and hasn't had a write since.

        It may have been started without its files by mistake, and return with them.
        """
        return not self.history and last_tip(self.branch_tips).primary_start_count > 1

    def replace_history(self, record: HistoryRecord) -> None:
        """Replace the history, because the data has been replaced."""
        self.shard_id, self.last_write_offset, self.branch_tips = record

    def assign_to_shard(self, shard_id: str) -> None:
        """Record that the data belongs to a shard."""
        self.shard_id = shard_id

    def continue_on_branch(self, term: Term, branch: str) -> None:
        """Attribute all further writes to a branch."""
        self.branch_tips = with_branch(self.history, term, branch)

    def add_writes_of_unknown_origin(
        self, size_bytes: int, branch: str, term: Term = NO_TERM
    ) -> None:
        """Account for data of unknown origin. `branch` must be random, so no copy covers it."""
        self.continue_on_branch(term, branch)
        self.last_write_offset += size_bytes

    def detach_from_origin(self, branch: str) -> None:
        """Keep the data's rank, but share no write with any other copy. `branch` must be random."""
        self.branch_tips = (last_tip(self.history)._replace(branch_id=branch),)


class PrimaryHistoryReply(NamedTuple):
    """A primary's reply to REPLCONF history."""

    replication_id: bytes
    #: The PSYNC offset of the start of the primary's branch. 0 if the backlog doesn't go back that
    #: far, or if the replica can resume from its own offset.
    branch_start_offset: int
    history_record: HistoryRecord

    def encode(self) -> bytes:
        return b"%b %d %b" % (
            self.replication_id,
            self.branch_start_offset,
            self.history_record.encode(),
        )

    def is_branch_start_history(self, history: History) -> bool:
        """Return whether a copy has exactly the data from which the primary's branch started."""
        before = self.history_record.lineage[:-1]
        return includes_all_writes(before, history) and includes_all_writes(history, before)


def parse_primary_history_reply(text: bytes) -> PrimaryHistoryReply | None:
    """Decode an untrusted reply to REPLCONF history. Return None if it is malformed."""
    parts = text.split(b" ")
    if len(parts) != 3 or not is_valid_offset(parts[1]):
        return None
    record = parse_history_record(parts[2])
    return None if record is None else PrimaryHistoryReply(parts[0], int(parts[1]), record)
