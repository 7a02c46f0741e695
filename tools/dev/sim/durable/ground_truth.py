"""The ground truth of a run, and the invariants that are checked against it at every step.

* **complete**: every new primary has all committed entries.
* **one**: each term has at most one primary.
* **same**: logs that contain the same position are identical up to that position.
* **fresh**: the replies for each key are linearizable. Values only grow and every reply contains
  the entire value, so no search is needed: every observed value must be a prefix of the longest
  one, and no reply may be shorter than one that was sent before its request started.
* **owner**: two nodes can never serve the same slot at the same time.
"""

from bisect import bisect_left

from ..common.verdict import Violation
from .log import AppendedNumbers, Entry, ShardRecordEntry
from .node import Node, Request


class GroundTruth:
    """A record of all committed entries and observed values."""

    def __init__(self) -> None:
        #: The committed log of each shard. `entry_by_position` holds the entry at each position.
        self.committed_logs: dict[str, list[Entry]] = {}
        #: The term in which each of those entries was committed.
        self.commit_terms: dict[str, list[int]] = {}
        self.entry_by_position: dict[tuple[str, int, int], Entry] = {}
        self.primary_by_shard_and_term: dict[tuple[str, int], str] = {}
        #: The longest value of each key. `value_length_first_seen_times` records when each length
        #: was first observed.
        self.longest_seen_value_by_key: dict[int, AppendedNumbers] = {}
        self.value_length_first_seen_times: dict[int, tuple[list[int], list[int]]] = {}

    # ---- logs ----------------------------------------------------------------------------------

    def check_new_primary(self, node: Node, term: int) -> None:
        """Check a node that has just won an election."""
        other = self.primary_by_shard_and_term.setdefault((node.shard_id, term), node.name)
        if other != node.name:
            raise Violation("one", f"{other} and {node.name} are both the primary of term {term}")
        committed = self.committed_logs.get(node.shard_id, [])
        # Delayed votes can still elect a primary for an old term, but it won't commit anything.
        until = bisect_left(self.commit_terms.get(node.shard_id, []), term)
        for offset, entry in enumerate(committed[:until]):
            if offset >= len(node.log) or node.log[offset] is not entry:
                text = f"{node.name} is the primary of term {term}, but lacks {entry} at {offset}"
                raise Violation("complete", text)

    def check_appended_entries(self, node: Node, begin: int) -> None:
        """Check that newly appended entries match those of other nodes at the same positions."""
        term = 0
        for offset in range(begin, 0, -1):
            if isinstance(entry := node.log[offset - 1], ShardRecordEntry):
                term = entry.config.version.term
                break
        for offset in range(begin, len(node.log)):
            entry = node.log[offset]
            if isinstance(entry, ShardRecordEntry):
                term = entry.config.version.term
            if self.entry_by_position.setdefault((node.shard_id, term, offset), entry) is not entry:
                text = (
                    f"the log entry of {node.name} at offset {offset} in term {term} "
                    "differs from the entry on other nodes"
                )
                raise Violation("same", text)

    def on_commit(self, node: Node) -> None:
        """Record a primary's newly committed entries, or check them against the known ones."""
        assert node.consensus_member is not None
        until = node.consensus_member.commit_offset
        known = self.committed_logs.setdefault(node.shard_id, [])
        if until > len(known):
            terms = self.commit_terms.setdefault(node.shard_id, [])
            terms.extend([node.consensus_member.state.term] * (until - len(known)))
            known.extend(node.log[len(known) : until])
        elif until and node.log[until - 1] is not known[until - 1]:
            raise Violation("complete", f"{node.name} has committed something else at {until - 1}")

    # ---- replies -------------------------------------------------------------------------------

    def check_reply_linearizable(
        self, request: Request, value: AppendedNumbers, sent_at: int, now: int
    ) -> None:
        """Check that a reply is linearizable."""
        key = request.key
        longest = self.longest_seen_value_by_key.get(request.key, ())
        common = min(len(value), len(longest))
        if value[:common] != longest[:common]:
            lost = next(old for old, new in zip(longest, value, strict=False) if old != new)
            raise Violation("fresh", f"key {key} lacks {lost}, which a reply has shown")
        times, lengths = self.value_length_first_seen_times.setdefault(key, ([], []))
        before = bisect_left(times, sent_at)
        if before and len(value) < lengths[before - 1]:
            lost = longest[len(value)]
            text = f"key {key} lacks {lost}, which was shown before the request began"
            raise Violation("fresh", text)
        if len(value) > len(longest):
            self.longest_seen_value_by_key[key] = value
        if not lengths or len(value) > lengths[-1]:
            times.append(now)
            lengths.append(len(value))

    def check_single_owner(self, nodes: list[Node], key: int) -> None:
        """Check that at most one node could answer for a key right now."""
        owners = [node.name for node in nodes if can_serve_key(node, key)]
        if len(owners) > 1:
            raise Violation("owner", f"{' and '.join(owners)} both answer for key {key}")


def can_serve_key(node: Node, key: int) -> bool:
    """Return whether a node could send a reply for a key right now."""
    member = node.consensus_member
    if not node.is_primary or member is None or not node.serves_key(key):
        return False
    return (
        member.has_lease(node.now)
        and member.commit_offset >= member.state.config_history[-1].end_offset
    )
