"""The steps of both sides of a handover, and the events that lead from one step to the next."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from attrs import define

from ....gossip.model.slot_record import Gain, SlotRecord
from ....gossip.model.state import ClusterView
from ....gossip.protocol.messages import NodeId
from ...cluster.settling import Settlement
from .jobs import next_state


class SourceStep(Enum):
    """The steps of a release."""

    SETTLING = auto()
    OFFERING = auto()
    #: The target has declined or is gone. The voters know whether it has claimed the slots.
    POLLING = auto()
    RECLAIMING = auto()
    DONE = auto()


class TargetStep(Enum):
    """The steps of a gain."""

    SETTLING = auto()
    CLAIMING = auto()
    CONFIRMING = auto()
    DONE = auto()


class HandoverEvent(Enum):
    """The result of a step."""

    SETTLED = auto()
    ACCEPTED = auto()
    DECLINED = auto()
    GAVE_UP = auto()
    #: A majority has endorsed this node's poll.
    ENDORSED = auto()
    #: This node has claimed the slots.
    CLAIMED = auto()
    #: Another node has a newer claim to the slots.
    OVERTAKEN = auto()


SOURCE_TRANSITIONS: Final[Mapping[SourceStep, Mapping[HandoverEvent, SourceStep]]] = {
    SourceStep.SETTLING: {HandoverEvent.SETTLED: SourceStep.OFFERING},
    SourceStep.OFFERING: {
        HandoverEvent.ACCEPTED: SourceStep.DONE,
        HandoverEvent.DECLINED: SourceStep.POLLING,
        HandoverEvent.GAVE_UP: SourceStep.POLLING,
    },
    SourceStep.POLLING: {HandoverEvent.ENDORSED: SourceStep.RECLAIMING},
    SourceStep.RECLAIMING: {
        HandoverEvent.CLAIMED: SourceStep.DONE,
        HandoverEvent.OVERTAKEN: SourceStep.DONE,
    },
}
TARGET_TRANSITIONS: Final[Mapping[TargetStep, Mapping[HandoverEvent, TargetStep]]] = {
    TargetStep.SETTLING: {
        HandoverEvent.SETTLED: TargetStep.CLAIMING,
        # The node already owns the slots, for example after SETSLOT NODE or a restart.
        HandoverEvent.CLAIMED: TargetStep.CONFIRMING,
    },
    TargetStep.CLAIMING: {HandoverEvent.CLAIMED: TargetStep.CONFIRMING},
    TargetStep.CONFIRMING: {
        HandoverEvent.ENDORSED: TargetStep.DONE,
        HandoverEvent.OVERTAKEN: TargetStep.DONE,
    },
}


class Answer(NamedTuple):
    """The reply to an offer."""

    sender: NodeId
    is_accepted: bool


@define(eq=False)
class ReleaseProgress:
    """How far this primary has come with the release in its slot record."""

    migration_id: str
    settlement: Settlement
    step: SourceStep = SourceStep.SETTLING
    next_offer_ms: int = 0
    #: When the target's shard was last seen with a primary.
    target_seen_ms: int = 0
    answer: Answer | None = None
    poll_number: int = 0
    above_epoch: int = 0

    def apply_event(self, event: HandoverEvent, state: ClusterView) -> None:
        """Enter the next step, and assert that it agrees with the slot record."""
        self.step = next_state(SOURCE_TRANSITIONS, self.step, event)
        is_done = self.step is SourceStep.DONE
        assert is_done == (state.slot_record.release is None), "a release ends with its last step"


@define(eq=False)
class GainProgress:
    """How far this primary has come with some of the gains in its slot record."""

    gains: tuple[Gain, ...]
    settlement: Settlement
    poll_number: int
    step: TargetStep = TargetStep.SETTLING

    def apply_event(self, event: HandoverEvent, state: ClusterView) -> None:
        """Enter the next step, and assert that it agrees with the slot record."""
        self.step = next_state(TARGET_TRANSITIONS, self.step, event)
        slots = SlotRecord(gains=self.gains).gained_slots
        if self.step is TargetStep.CONFIRMING:
            assert not slots & ~state.myself.slot_mask, "only claimed slots are confirmed"
        elif event is HandoverEvent.ENDORSED:
            assert not slots & state.slot_record.gained_slots, "a gain ends at the commit point"
