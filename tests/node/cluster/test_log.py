"""Tests for cluster log lines, which contain node names for operators and fixed phrases for
tools.
"""

from collections.abc import Callable

import pytest

from clustrio.gossip.model import events
from clustrio.gossip.model.events import Event
from clustrio.gossip.model.reasons import (
    ElectionEndReason,
    FailureSource,
    RoleChangeReason,
    VoteRefusal,
)
from clustrio.gossip.protocol.messages import NodeId
from clustrio.node.cluster import log as cluster_log

from ...support.clustered_node import node_serving_slots

UNKNOWN_NODE_ID = "b" * 40


class RecordingLog:
    """A log that keeps its lines, each with its level."""

    def __init__(self) -> None:
        self.lines: list[tuple[str, str]] = []

    def debug(self, text: str) -> None:
        self.lines.append(("debug", text))

    def verbose(self, text: str) -> None:
        self.lines.append(("verbose", text))

    def notice(self, text: str) -> None:
        self.lines.append(("notice", text))

    def warning(self, text: str) -> None:
        self.lines.append(("warning", text))

    recurring_warning = warning

    def exception(self, text: str, failure: BaseException) -> None:
        raise failure


@pytest.mark.parametrize(
    ("event", "line"),
    [
        (
            lambda me: events.NodeReported(UNKNOWN_NODE_ID, by=me),
            ("verbose", "Node {me} (left) reported node {gone} as not reachable."),
        ),
        (
            lambda me: events.NodeFailed(me, FailureSource.QUORUM),
            ("notice", "Marking node {me} (left) as failing (quorum reached)."),
        ),
        (
            lambda me: events.ElectionScheduled(500, 1, 0),
            ("notice", "Start of election delayed for 500 milliseconds (rank #1, offset 0)."),
        ),
        (
            lambda me: events.ElectionEnded(ElectionEndReason.NO_VOTES),
            ("notice", "Failover attempt expired: no majority voted for this node in time."),
        ),
        (
            lambda me: events.VoteRefused(me, VoteRefusal.ALREADY_VOTED),
            (
                "notice",
                "Failover auth denied to {me} (left): this node has already voted in this epoch",
            ),
        ),
        (
            lambda me: events.VoteRefused(me, VoteRefusal.NOT_A_VOTER),
            (
                "verbose",
                "Failover auth denied to {me} (left): this node has no slots, so it cannot vote",
            ),
        ),
        (
            lambda me: events.EpochRaised(7),
            ("verbose", "Cluster: epoch raised (current epoch 7)"),
        ),
        (
            lambda me: events.BecamePrimary(RoleChangeReason.ELECTED, UNKNOWN_NODE_ID),
            ("notice", "Cluster: became primary (a majority voted for this node, former {gone})"),
        ),
        (
            lambda me: events.BecameReplica(me, RoleChangeReason.COMMAND),
            (
                "notice",
                "Cluster: became replica (primary {me} (left), "
                "requested by a command or the planner)",
            ),
        ),
    ],
)
def test_cluster_events_are_logged_with_level_and_node_names(
    event: Callable[[NodeId], Event], line: tuple[str, str]
) -> None:
    cluster = node_serving_slots([0]).machine.cluster
    assert cluster is not None
    me = cluster.core.state.myself
    me.human_nodename = "left"
    log = RecordingLog()
    cluster_log.log_event(log, event(me.node_id), cluster.core)
    level, text = line
    assert log.lines == [(level, text.format(me=me.node_id, gone=UNKNOWN_NODE_ID))]
