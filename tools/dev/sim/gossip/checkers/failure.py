"""Check that dead nodes are detected in time, and that only a majority declares them failed."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.config import TICK_MS
from clustrio.gossip.model.events import Event, NodeFailed, NodeRecovered, NodeSuspected
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.model.reasons import FailureSource
from clustrio.gossip.protocol.messages import Fail, MessageFlag, NodeId

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process
    from ..world import World

CHECK_EVERY_TICKS = 10
FAIL_AFTER_QUORUM_SLACK_MS = 150


class FailureDetectionChecker(Checker):
    """Tracks which nodes suspect each node, and since when."""

    name: ClassVar[str] = "failure"
    event_types: ClassVar[tuple[type, ...]] = (NodeSuspected, NodeFailed, NodeRecovered)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        #: For each suspected node, the observers that flag it and when they started to.
        self.suspected_since_by_node: dict[NodeId, dict[NodeId, int]] = {}
        #: When the observer last cleared its flag, keyed by (subject, observer).
        self.failure_flag_cleared_at: dict[tuple[NodeId, NodeId], int] = {}
        #: When a node was first marked FAIL since it last recovered on all nodes.
        self.first_marked_fail_at: dict[NodeId, int] = {}

    def on_event(self, process: Process, event: Event, outputs: Outputs) -> None:
        """Record that a failure flag was set or cleared."""
        if isinstance(event, NodeRecovered):
            flags = self.suspected_since_by_node.get(event.node_id, {})
            if flags.pop(process.node_id, None) is not None:
                self.failure_flag_cleared_at[event.node_id, process.node_id] = self.now
            if not flags:
                self.first_marked_fail_at.pop(event.node_id, None)
        elif isinstance(event, NodeSuspected):
            self.suspected_since_by_node.setdefault(event.node_id, {})[process.node_id] = self.now
        elif isinstance(event, NodeFailed):
            if event.via is FailureSource.QUORUM:
                self.check_failure_quorum(process, event.node_id)
            flags = self.suspected_since_by_node.setdefault(event.node_id, {})
            flags.setdefault(process.node_id, self.now)

    def check_failure_quorum(self, process: Process, subject: NodeId) -> None:
        """Check that a majority of the voters flagged the subject recently."""
        state = process.core.state
        flags = self.suspected_since_by_node.get(subject, {})
        window_ms = 2 * process.config.node_timeout_ms
        # Allow for time in transit, since a report's age is measured from its arrival.
        window_ms += window_ms // 50 + process.config.node_timeout_ms * 2 + 1_000
        count = 0
        since: list[int] = []
        for voter in state.voters:
            until = self.failure_flag_cleared_at.get((subject, voter))
            if voter in flags:
                since.append(flags[voter])
                count += 1
            elif voter == process.node_id or (until is not None and self.now - until < window_ms):
                count += 1
        if count < state.quorum:
            name = self.world.name_of(subject)
            self.fail(f"{process.name} finds {name} failed: {count} of {state.quorum} voters agree")
        self.check_fail_marking_delay(process, subject, since)

    def check_fail_marking_delay(self, process: Process, subject: NodeId, since: list[int]) -> None:
        """Check that a node is marked FAIL as soon as a quorum exists, if the network
        is healthy.
        """
        quorum = process.core.state.quorum
        if subject in self.first_marked_fail_at or len(since) < quorum:
            return
        self.first_marked_fail_at[subject] = self.now
        dead = self.world.processes_by_id[subject]
        if dead.is_up or not self.world.is_fault_free_for(
            4 * self.world.options.election_timeout_ms
        ):
            return
        waited_ms = self.now - sorted(since)[quorum - 1]
        if waited_ms > FAIL_AFTER_QUORUM_SLACK_MS + 2 * self.world.max_packet_delay_ms:
            self.fail(f"{dead.name} was suspected by a majority for {waited_ms} ms before FAIL")

    def on_tick(self, process: Process) -> None:
        """Check that the process has detected every node that has been down for long enough."""
        if not self.world.down_or_paused_node_indexes or self.now // TICK_MS % CHECK_EVERY_TICKS:
            return
        timeout_ms = process.config.node_timeout_ms
        detection_timeout_ms = (
            2 * timeout_ms + 2_000 + max(self.world.network.extra_delay_ms.values(), default=0)
        )
        now = self.now
        if now - process.up_since < detection_timeout_ms:
            return
        for index in sorted(self.world.down_or_paused_node_indexes):
            other = self.world.processes[index]
            if (
                other.is_up
                or now - other.down_since < detection_timeout_ms
                or other.boot_count == 0
            ):
                continue
            node = process.core.state.nodes.get(other.node_id)
            if node is not None and not node.is_failing:
                down_ms = now - other.down_since
                self.fail(f"{process.name} thinks that {other.name} lives, {down_ms} ms after")


class FailMessageChecker(Checker):
    """Checks that a node only sends a FAIL while it has a majority's verdict.

    The sender has either counted the majority, which `FailureDetectionChecker` verifies, or
    received a FAIL that has passed this check.
    """

    name: ClassVar[str] = "fail-message"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        #: Whether each current verdict is a fast one, keyed by (observer, boot count, subject).
        self.is_fast_by_verdict: dict[tuple[NodeId, int, NodeId], bool] = {}

    def on_outputs(self, process: Process, outputs: Outputs) -> None:
        """Update the verdicts of a process, and check its packets against them."""
        observer = process.node_id, process.boot_count
        for event in outputs.events:
            if isinstance(event, NodeFailed):
                is_fast = process.core.state.nodes[event.node_id].is_fast_failure
                self.is_fast_by_verdict[*observer, event.node_id] = is_fast
            elif isinstance(event, NodeSuspected | NodeRecovered):
                self.is_fast_by_verdict.pop((*observer, event.node_id), None)
        for send in outputs.packets_to_send:
            # A FAIL about the sender itself is a request to be replaced.
            if isinstance(send.message, Fail) and send.message.node_id != process.node_id:
                self.check_fail_message(process, send.message)

    def check_fail_message(self, process: Process, message: Fail) -> None:
        """Check that a FAIL claims no more than its sender's verdict."""
        name = self.world.name_of(message.node_id)
        is_fast = self.is_fast_by_verdict.get(
            (process.node_id, process.boot_count, message.node_id)
        )
        if is_fast is None:
            self.fail(f"{process.name} sends a FAIL for {name} without a quorum")
        if is_fast and not message.header.message_flags & MessageFlag.FAST_FAILURE:
            self.fail(f"{process.name} sends a regular FAIL for {name} after only a fast one")
