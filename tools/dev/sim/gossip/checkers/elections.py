"""Check who may stand for election, and in which order."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.events import (
    ElectionEnded,
    ElectionScheduled,
    ElectionWon,
    Event,
    FailoverNotStarted,
    VotesAsked,
)
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.model.reasons import ElectionEndReason, NoElectionReason
from clustrio.gossip.model.state import Node
from clustrio.gossip.protocol.messages import NodeFlag

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process
    from ..world import World


class ElectionChecker(Checker):
    """Checks each step that a candidate takes."""

    name: ClassVar[str] = "elections"
    event_types: ClassVar[tuple[type, ...]] = (
        ElectionScheduled,
        VotesAsked,
        ElectionWon,
        ElectionEnded,
        FailoverNotStarted,
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        #: How each process's last election ended, or None if it was won.
        self.last_election_end_reasons: dict[tuple[int, int], ElectionEndReason | None] = {}

    def on_event(self, process: Process, event: Event, outputs: Outputs) -> None:
        boot_key = (process.index, process.boot_count)
        match event:
            case ElectionScheduled():
                self.check_election_rank(process, event)
            case VotesAsked():
                self.on_votes_requested(process)
            case ElectionWon():
                self.last_election_end_reasons[boot_key] = None
            case ElectionEnded():
                self.last_election_end_reasons[boot_key] = event.reason
            case FailoverNotStarted(reason=NoElectionReason.RETRY_LATER):
                end = self.last_election_end_reasons.get(boot_key)
                if end is not ElectionEndReason.NO_VOTES:
                    outcome = "was won" if end is None else end.value
                    self.fail(f"{process.name} waits for a retry, but the last time {outcome}")
            case _:
                pass

    def check_election_rank(self, process: Process, event: ElectionScheduled) -> None:
        """Check that the replica ranks behind all siblings with more data, with ties
        broken by ID.
        """
        manual = process.core.state.manual_failover
        if manual is not None and manual.can_start_election:
            return
        rank = sum(
            (node.replication_offset, process.node_id)
            > (process.replication_offset(), node.node_id)
            for node in self.eligible_sibling_replicas(process)
        )
        if event.rank < rank:
            self.fail(f"{process.name} has rank {event.rank}; {rank} siblings are before it")

    def on_votes_requested(self, process: Process) -> None:
        """Check that the primary is failing, and that an empty candidate has no sibling
        with data.
        """
        state = process.core.state
        if state.manual_failover is not None:
            return
        primary = state.primary_of(process.myself)
        if primary is None or not primary.slot_mask or not primary.must_be_replaced:
            name = self.world.name_of(process.myself.replica_of)
            self.fail(f"{process.name} asks for votes, though {name} does not fail or has no slots")
        if process.replication_offset() == 0 and any(
            node.replication_offset > 0 for node in self.eligible_sibling_replicas(process)
        ):
            self.fail(f"{process.name} asks for votes without data, though a sibling has some")

    @staticmethod
    def eligible_sibling_replicas(process: Process) -> list[Node]:
        """Return the other replicas of the same primary that the process considers eligible."""
        state = process.core.state
        return [
            node
            for node in state.other_members()
            if node.replica_of == state.myself.replica_of
            and node.replica_of is not None
            and not node.is_failing
            and not node.flags & NodeFlag.NOFAILOVER
        ]
