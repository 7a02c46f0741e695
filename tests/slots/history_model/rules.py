"""The decisions that nodes make from their histories, and some plausible but wrong variants."""

from clustrio.node.persistence.stored_history import HistoryRecord
from clustrio.node.replication.lineage import PrimaryHistoryReply
from clustrio.slots.history import (
    Term,
    common_prefix_offset,
    history_up_to,
    includes_all_writes,
    last_tip,
    promotion_rank,
    with_branch,
)

from .state import Copy, Write, Writes


class Rules:
    """The rules of `gossip.actions.succession`, `Replication` and `NodeDataGuard`."""

    def may_stop_waiting(self, give_up: str) -> bool:
        """Return whether the wait for a silent member is bounded, and so may end at any time."""
        return give_up == "auto"

    def rank(self, copy: Copy) -> tuple[int, ...]:
        return promotion_rank(copy.record.history_to_last_write)

    def begin_branch(self, copy: Copy, term: Term, branch: str) -> HistoryRecord:
        return copy.record._replace(
            lineage=with_branch(copy.record.history_to_last_write, term, branch)
        )

    def counts_as_write(self, entry: Write | None) -> bool:
        return entry is not None

    def may_skip_to_branch(self, source: Copy, copy: Copy) -> bool:
        return PrimaryHistoryReply(b"", 1, source.record).is_branch_start_history(
            copy.record.history_to_last_write
        )

    def writes_to_set_aside(self, source: Copy, copy: Copy) -> Writes:
        theirs = history_up_to(source.record.lineage, source.stream.offset)
        mine = copy.record.history_to_last_write
        if includes_all_writes(theirs, mine):
            return ()
        shared = common_prefix_offset(mine, theirs)
        return tuple(write for write in copy.writes if write.offset > shared)


class WaitsForever(Rules):
    """Wait for a member that has lost its disk, even with `cluster-give-up auto`."""

    def may_stop_waiting(self, give_up: str) -> bool:
        return False


class RanksByOffset(Rules):
    """Promote the copy with the greatest offset, as Redis does."""

    def rank(self, copy: Copy) -> tuple[int, ...]:
        return super().rank(copy)[2:]


class IgnoresStartCount(Rules):
    """Order branches by config epoch alone, although a restart doesn't change the epoch."""

    def begin_branch(self, copy: Copy, term: Term, branch: str) -> HistoryRecord:
        return super().begin_branch(copy, (term[0], 0), branch)


class RanksEmptyBranches(Rules):
    """Let a branch count before its first write."""

    def rank(self, copy: Copy) -> tuple[int, ...]:
        return (*last_tip(copy.record.lineage)[:2], copy.record.last_write_offset)


class NamesBranchesByEpoch(Rules):
    """Let a restarted primary continue its branch."""

    def begin_branch(self, copy: Copy, term: Term, branch: str) -> HistoryRecord:
        return super().begin_branch(copy, term, f"{term[0]:016x}")


class CountsPings(Rules):
    """Compare stream offsets, which include pings, and set aside all the keys."""

    def counts_as_write(self, entry: Write | None) -> bool:
        return True

    def writes_to_set_aside(self, source: Copy, copy: Copy) -> Writes:
        return (
            ()
            if includes_all_writes(
                source.record.history_to_last_write, copy.record.history_to_last_write
            )
            else copy.writes
        )


class SkipsIfCovered(Rules):
    """Skip to the start of a branch with only some of the writes that came before it."""

    def may_skip_to_branch(self, source: Copy, copy: Copy) -> bool:
        return includes_all_writes(source.record.lineage[:-1], copy.record.history_to_last_write)


class TrustsTruncation(Rules):
    """Assume that a copy is merely behind if its branch may have been dropped from the history."""

    def writes_to_set_aside(self, source: Copy, copy: Copy) -> Writes:
        is_older = source.record.lineage[1:] and self.rank(copy)[:2] < source.record.lineage[1][:2]
        return () if is_older else super().writes_to_set_aside(source, copy)
