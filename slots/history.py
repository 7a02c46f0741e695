"""Data histories, which tell whether one copy of a shard has all the writes of another.

A primary starts a *branch* whenever it starts or is promoted. A *tip* is the last write that a copy
has from one branch, and a *history* is the list of a copy's tips, oldest first:

    A:  x --- 900               A's history: x at 900
           \\
    B:      700 -- y --- 800    B's history: x at 700, y at 800

A copy *covers* another if it has all of its writes. Here, neither copy covers the other. B has the
greater rank, and they share the writes up to offset 700.

Offsets are those of the replication stream, so they increase along a history. A node that is
writing or receiving a branch has a *lineage*: a history whose last tip has the offset
`UNFINISHED_BRANCH_OFFSET`. It stays the same from one write to the next, and `history_up_to` turns
it into a history.

Every decision to promote, restart, erase or resume a copy derives from `includes_all_writes` and
`promotion_rank`.
"""

import re
from typing import Final, NamedTuple, TypeAlias

#: The offset of a branch that is still being written.
UNFINISHED_BRANCH_OFFSET: Final = (1 << 63) - 1
#: Dropping tips can only make `includes_all_writes` false. This many fit in one comment line of an
#: AOF.
BRANCH_TIPS_MAX: Final = 13
BRANCH_ID_CHARS: Final = 16
PRIMARY_START_COUNT_MAX: Final = (1 << 32) - 1
_BRANCH_ID_PATTERN: Final = re.compile(rb"[0-9a-f]{%d}" % BRANCH_ID_CHARS)
_BRANCH_TIP_PATTERN: Final = re.compile(
    r"([0-9]{1,19})\.([0-9]{1,10})\.([0-9]{1,19})\.([0-9a-f]{16})"
)

#: Orders branches: the primary's config epoch, and the number of times that it has restarted.
Term: TypeAlias = tuple[int, int]
NO_TERM: Final[Term] = 0, 0


class BranchTip(NamedTuple):
    """The last write that a copy has from one branch."""

    epoch: int
    primary_start_count: int
    #: The replication offset at the end of that write. Pings don't change it.
    offset: int
    #: The start of the random replication ID under which the write was made.
    branch_id: str


#: A copy that has never had a write has an empty history.
History: TypeAlias = tuple[BranchTip, ...]
NO_TIP: Final = BranchTip(0, 0, 0, "0" * BRANCH_ID_CHARS)


def last_tip(history: History) -> BranchTip:
    """Return the newest tip, or `NO_TIP` for an empty history."""
    return history[-1] if history else NO_TIP


def includes_all_writes(history: History, other: History) -> bool:
    """Return whether `history` provably includes every write of `other`."""
    last = last_tip(other)
    return not other or any(
        t.branch_id == last.branch_id and t.offset >= last.offset for t in history
    )


def promotion_rank(history: History) -> tuple[int, int, int]:
    """Return the sort key for promotions. A copy outranks every copy that it strictly covers."""
    return last_tip(history)[:3]


def is_ahead(tip: BranchTip, other: BranchTip) -> bool:
    """Return whether the copy with the newest tip `tip` outranks the one with `other`."""
    # Redis doesn't report the term of its branch, so its replicas may have guessed different ones.
    if tip.branch_id == other.branch_id:
        return tip.offset > other.offset
    return promotion_rank((tip,)) > promotion_rank((other,))


def common_prefix_offset(history: History, other: History) -> int:
    """Return the offset up to which two copies provably have the same writes, or 0."""
    offsets = {tip.branch_id: tip.offset for tip in other}
    shared = (
        min(tip.offset, offsets[tip.branch_id]) for tip in history if tip.branch_id in offsets
    )
    return max(shared, default=0)


def with_branch(history: History, term: Term, branch: str) -> History:
    """Return the lineage of a copy that continues with the writes of a branch.

    The oldest tip is always kept, because it shows which copies have a common origin.
    """
    if history and history[-1].branch_id == branch:
        return (*history[:-1], history[-1]._replace(offset=UNFINISHED_BRANCH_OFFSET))
    kept = history[:1] + history[1:][2 - BRANCH_TIPS_MAX :]
    return (*kept, BranchTip(*max(term, last_tip(history)[:2]), UNFINISHED_BRANCH_OFFSET, branch))


def history_up_to(lineage: History, offset: int) -> History:
    """Return the history of a copy that has the writes of a lineage up to an offset."""
    for index, tip in enumerate(lineage):
        if tip.offset >= offset:
            return (*lineage[:index], tip._replace(offset=offset)) if offset else ()
    return lineage


def branch_id_of(replication_id: bytes) -> str:
    """Return the name of the branch for a replication ID, which may come from any server."""
    found = _BRANCH_ID_PATTERN.match(replication_id)
    return found[0].decode() if found else replication_id[: BRANCH_ID_CHARS // 2].hex()


def encode_history(history: History) -> str:
    """Encode a history or a lineage, without spaces or colons."""
    return ",".join(".".join(map(str, tip)) for tip in history)


def parse_history(text: str) -> History:
    """Decode untrusted text from `encode_history`. Raise ValueError if it is malformed."""
    history: History = ()
    for part in text.split(",", BRANCH_TIPS_MAX - 1) if text else ():
        found = _BRANCH_TIP_PATTERN.fullmatch(part)
        if found is None:
            raise ValueError(f"not a tip: {part[:80]!a}")
        tip = BranchTip(int(found[1]), int(found[2]), int(found[3]), found[4])
        is_in_range = (
            tip.epoch <= UNFINISHED_BRANCH_OFFSET
            and tip.primary_start_count <= PRIMARY_START_COUNT_MAX
        )
        if not (is_in_range and last_tip(history).offset < tip.offset <= UNFINISHED_BRANCH_OFFSET):
            raise ValueError(f"impossible tip: {part}")
        history += (tip,)
    return history
