"""A node that founds a durable shard is its primary before the first shard record is in its log."""

import random

from clustrio.node.durable.raft.core import Member
from clustrio.node.durable.raft.state import HardState


class EmptyImportsStub:
    def has_all_migrated_keys(self, copy_id: str, /) -> bool:
        return False


def test_new_durable_shard_primary_commits_nothing_before_its_first_record() -> None:
    state = HardState(0, is_log_incomplete=True)
    member = Member(
        "a" * 40,
        "",
        1000,
        random.Random(1),
        EmptyImportsStub(),
        0,
        hard_state=state,
        history=(),
        end=0,
    )
    member.on_log_appended(100, (), 0)
    assert member.become_sole_member(0, 0).record_to_append is not None
    member.on_log_written(100, 0)
    assert member.commit_offset == 0
