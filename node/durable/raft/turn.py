"""The context and outputs of a single step of a member.

The caller processes the outputs in field order. `record_to_append` comes last: the record must be
the next thing written to the stream, and is then reported via `Member.on_log_appended`.
"""

from typing import Any, Final, Protocol

from attrs import define, evolve, field, frozen

from ....gossip.model.events import AssertionFailed
from ....gossip.protocol.messages import NodeId
from ....gossip.protocol.records import record
from ....slots.randomness import RandomGenerator
from .invariants import Invariants
from .messages import Message
from .records import ConfigVersion, ShardConfig
from .state import HardState, MemberState, PrimaryState


class SlotImports(Protocol):
    """The interface for querying keys that another shard has copied to this one."""

    def has_all_migrated_keys(self, copy_id: str, /) -> bool:
        """Return whether this shard's log contains the complete copy."""


@record
class Send:
    """A message to a member, to the witness, or (`HandoverOffer`) to the primary of a shard."""

    receiver: str
    message: Message


@frozen
class BecamePrimary:
    """This node has won an election, or has taken over."""

    term: int


@frozen
class SteppedDown:
    """This node is no longer the primary.

    The caller must close its replication links and all connections with held replies. Those clients
    must not receive errors, because their writes may still survive.
    """

    term: int


@frozen
class VotedFor:
    """This node has voted for a candidate."""

    term: int
    candidate: NodeId


@frozen
class CaughtUp:
    """This node has caught up and can vote again."""


@frozen
class Disputed:
    """The set of slots in conflict with other shards has changed. See `slot_conflicts`."""

    slots: int
    rivals: tuple[NodeId, ...]


@frozen
class Stalled:
    """The replication link made no progress within the timeout and is being replaced."""


@frozen
class Unfit:
    """The primary is stepping down despite having a quorum, as it can't commit writes."""

    reason: str


Event = (
    Disputed | BecamePrimary | SteppedDown | VotedFor | CaughtUp | Stalled | Unfit | AssertionFailed
)


@record
class Outputs:
    """The actions that the caller must perform, in this order."""

    #: State to write to disk and fsync. If `requires_fsync` is newly set, fsync the log too.
    state_to_save: HardState | None = None
    events: tuple[Event, ...] = ()
    messages_to_send: tuple[Send, ...] = ()
    #: A shard record to append to the stream.
    record_to_append: ShardConfig | None = None


#: Empty outputs, shared by most steps, such as those for writes and acknowledgments.
EMPTY_OUTPUTS: Final = Outputs()


@define(eq=False)
class MemberTurn:
    """The context of the current step. A member reuses one instance for all steps."""

    state: MemberState
    now: int
    rng: RandomGenerator
    slot_imports: SlotImports
    must_save: bool = False
    record_to_append: ShardConfig | None = None
    _messages_to_send: list[Send] = field(factory=list)
    _events: list[Event] = field(factory=list)
    _invariants: Invariants = field(factory=Invariants)

    def send(self, receiver: str, message: Message) -> None:
        """Queue a message to be sent after the state is saved."""
        self._messages_to_send.append(Send(receiver, message))

    def emit(self, event: Event) -> None:
        """Report an event to the caller."""
        self._events.append(event)

    def assert_rule(self, condition: bool, rule: str) -> bool:
        """Assert a rule of the protocol. If this returns False, the caller must not act.

        Only a bug may cause a failure, so validate the input from peers beforehand.
        """
        if not condition:
            self.emit(AssertionFailed(rule))
        return condition

    def jittered_deadline(self, divisor: int) -> int:
        """Return a random time within the next `timeout_ms / divisor` milliseconds."""
        return self.now + 1 + self.rng.randrange(max(1, self.state.timeout_ms // divisor))

    @property
    def config(self) -> ShardConfig:
        """The last shard record. The log must contain one."""
        config = self.state.config
        assert config is not None, "a node without shard records was asked for one"
        return config

    @property
    def primary_state(self) -> PrimaryState:
        """The primary's state. The member must be the primary."""
        primary_state = self.state.primary_state
        assert primary_state is not None, "only a primary has this state"
        return primary_state

    def append_config(self, **changes: Any) -> str | None:
        """Write the next shard record, with these fields changed. Return an error, or None."""
        last = self.state.config_history[-1]
        primary_state = self.primary_state
        may_append = (
            primary_state.term_start_offset is None
            or last.end_offset <= primary_state.commit_offset
        )
        if not self.assert_rule(may_append, "one membership change at a time"):
            return "internal error; see the log of the primary"
        version = ConfigVersion(self.state.term, last.config.version.number + 1)
        self.record_to_append = evolve(last.config, version=version, **changes)
        return None

    def take_outputs(self) -> Outputs:
        """Check the invariants, then return and reset the accumulated outputs."""
        self._invariants.check(self.state)
        if not (self._messages_to_send or self._events or self.must_save or self.record_to_append):
            return EMPTY_OUTPUTS
        save = self.state.hard_state if self.must_save else None
        outputs = Outputs(
            save, tuple(self._events), tuple(self._messages_to_send), self.record_to_append
        )
        self.must_save = False
        self.record_to_append = None
        self._events = []
        self._messages_to_send = []
        return outputs
