"""With a planted bug, a member refuses the action that would violate the protocol."""

from collections.abc import Callable

import pytest

from clustrio.gossip.model.events import AssertionFailed
from clustrio.node.durable.raft.core import Member
from clustrio.node.durable.raft.membership_changes import AddShardSlots
from clustrio.node.durable.raft.messages import Ack, HandoverOffer, Vote, VoteRequest
from clustrio.node.durable.raft.records import ConfigEntry, LogPosition
from clustrio.node.durable.raft.state import HardState, PrimaryState, Role
from clustrio.node.durable.raft.turn import Outputs, SteppedDown
from clustrio.tools.dev.sim.common.bug_injection import inject_bugs
from clustrio.tools.dev.sim.durable.bugs import BUGS

from .test_core import make_member

#: A time at which the promises from before the start have expired.
AFTER_PROMISES_MS = 5_000


def make_primary(term: int = 1, opened_at: int = 10) -> Member:
    node = make_member(HardState(promised_term=term))
    node.state.role = Role.PRIMARY
    node.state.primary_state = PrimaryState(AFTER_PROMISES_MS, term_start_offset=opened_at)
    return node


def append_config_entry(node: Member, outputs: Outputs) -> None:
    assert outputs.record_to_append is not None
    node.on_log_appended(110, (ConfigEntry(100, 110, outputs.record_to_append),), AFTER_PROMISES_MS)


def vote_twice() -> Outputs:
    return make_member(HardState(promised_term=2)).step(
        "b", VoteRequest(2, LogPosition(1, 100), None), AFTER_PROMISES_MS
    )


def vote_without_comparing_logs() -> Outputs:
    return make_member(HardState(promised_term=1)).step(
        "b", VoteRequest(2, LogPosition(1, 50), None), AFTER_PROMISES_MS
    )


def ack_after_vote() -> Outputs:
    node = make_member(HardState(promised_term=1))
    node.state.primary_id = "c"
    node.state.is_attached_to_primary = True
    node.step("b", VoteRequest(2, LogPosition(1, 100), None), AFTER_PROMISES_MS)
    return node.on_log_written(100, AFTER_PROMISES_MS)


def commit_old_terms() -> Outputs:
    node = make_primary(term=2, opened_at=200)
    outputs = node.step("b", Ack(2, 100, True), AFTER_PROMISES_MS)
    assert node.commit_offset == 0
    return outputs


def two_member_changes() -> Outputs:
    error, outputs = make_primary().apply_config_change(AddShardSlots(2), AFTER_PROMISES_MS)
    assert error is not None
    return outputs


def notify_before_handover_commits() -> Outputs:
    node = make_primary()
    node.step("b", Ack(1, 100, True), AFTER_PROMISES_MS)
    append_config_entry(node, node.hand_over_slots(1, "other", "copy", AFTER_PROMISES_MS)[1])
    return node.tick(AFTER_PROMISES_MS)


@pytest.mark.parametrize(
    ("action", "rule"),
    [
        (vote_twice, "one vote per term"),
        (vote_without_comparing_logs, "no vote for an older log"),
        (ack_after_vote, "no acknowledgment after a newer vote"),
        (commit_old_terms, "commit only entries of the current term"),
        (two_member_changes, "one membership change at a time"),
        (notify_before_handover_commits, "no slot offer before its record is committed"),
    ],
)
def test_durable_member_with_injected_bug_fails_assertion_instead_of_acting(
    action: Callable[[], Outputs], rule: str
) -> None:
    assert AssertionFailed(rule) not in action().events
    with inject_bugs(BUGS[action.__name__]):
        outputs = action()
    assert AssertionFailed(rule) in outputs.events
    assert outputs.record_to_append is None
    assert not any(
        isinstance(send.message, Vote | Ack | HandoverOffer) for send in outputs.messages_to_send
    )


def test_step_down_demotes_durable_primary_and_is_no_op_for_follower() -> None:
    node = make_primary()
    assert node.step_down(AFTER_PROMISES_MS).events == (SteppedDown(1),)
    assert node.step_down(AFTER_PROMISES_MS).events == ()
