"""Each invariant can fail, and no message from a peer breaks one."""

from collections.abc import Callable

import pytest

from clustrio.gossip.model.invariants import BrokenInvariant
from clustrio.node.durable.raft.core import Member
from clustrio.node.durable.raft.messages import Ack
from clustrio.node.durable.raft.state import HardState, PrimaryState, Role

from .test_core import make_member


@pytest.fixture
def primary() -> Member:
    """A primary whose log ends at offset 100, and is committed up to offset 50."""
    node = make_member(HardState(promised_term=1))
    node.state.role = Role.PRIMARY
    node.state.primary_state = PrimaryState(0, term_start_offset=10)
    node.step("b", Ack(1, 50, True), 1)
    assert node.commit_offset == 50
    return node


@pytest.mark.parametrize(
    ("damage", "rule"),
    [
        (lambda state: setattr(state, "written_offset", 101), "written offset is past the end"),
        (lambda state: setattr(state, "role", Role.FOLLOWER), "does not match the role"),
        (
            lambda state: setattr(state.primary_state, "commit_offset", 101),
            "commit offset is past the end",
        ),
        (lambda state: setattr(state.primary_state, "commit_offset", 49), "has decreased"),
    ],
)
def test_broken_durable_invariant_raises_in_this_and_next_step(
    primary: Member, damage: Callable[[object], None], rule: str
) -> None:
    damage(primary.state)
    for now in (2, 3):
        with pytest.raises(BrokenInvariant, match=rule):
            primary.on_log_appended(100, (), now)


def test_acks_beyond_log_end_do_not_advance_commit_offset_past_it(primary: Member) -> None:
    for sender in ("b", "c"):
        primary.step(sender, Ack(1, 1000, True), 2)
    assert primary.commit_offset == 100
