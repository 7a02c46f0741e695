"""The planner's interface to its node, implemented by `node/planner/host.py`."""

from collections.abc import Container, Sequence
from typing import Final, NamedTuple, Protocol

from attrs import frozen

from ....gossip.model.inputs import LinkId
from ....gossip.protocol.messages import NodeId
from ....slots.address import Address
from ....slots.shape import Shape
from ....slots.slotset import SlotSet
from ..rules.model import NodeReport, Step
from .messages import Declaration, Message, Probe, SilentNode

#: A round of consent takes a few ticks, even with a very short node timeout.
_CONSENT_TIMEOUT_MIN_MS: Final = 2_000
_PROBE_TIMEOUT_MIN_MS: Final = 10_000


@frozen
class Settings:
    """The configuration directives that the planner uses."""

    node_name: str
    #: The shape of a new cluster.
    initial_shape: Shape
    node_timeout_ms: int
    replace_lost_node_after_ms: int
    #: Each probe costs a connection and two full headers. Heartbeats discover most members anyway.
    probes_per_second: int = 16
    #: A checksum of the `cluster-join` arguments, or 0 if unknown.
    seeds_checksum: int = 0
    #: Whether a new cluster waits for a restore.
    awaits_restore: bool = False

    @property
    def probe_timeout_ms(self) -> int:
        """Return how long to wait for the answer to a probe whose connection stays open."""
        return max(2 * self.node_timeout_ms, _PROBE_TIMEOUT_MIN_MS)

    @property
    def consent_timeout_ms(self) -> int:
        """How long consent is binding. The actor may use it for half of that time."""
        return max(self.node_timeout_ms, _CONSENT_TIMEOUT_MIN_MS)


class Peer(NamedTuple):
    """The cluster bus's view of a member, which may be this node."""

    node_id: NodeId
    name: str
    #: The node's own ID if it is a primary.
    primary_id: NodeId
    slots: SlotSet
    config_epoch: int
    #: Whether it has been unresponsive for the node timeout. Refused connections aren't enough.
    is_silent: bool
    #: Its replication offset, while its primary is silent; otherwise 0.
    replication_offset: int
    #: The node's host and cluster bus port.
    address: Address
    #: The outbound link. Only messages received on this link are trusted.
    outbound_link_id: LinkId | None
    #: The link that the peer has opened.
    inbound_link_id: LinkId | None


class LocalStatus(NamedTuple):
    """The state of this node."""

    is_loading: bool
    is_stopping: bool
    report: NodeReport


class PlannerHost(Protocol):
    """The node that runs a planner. Methods don't block, and messages may be lost."""

    @property
    def node_id(self) -> NodeId: ...

    def local_status(self) -> LocalStatus: ...

    def peers(self) -> tuple[Peer, ...]:
        """Return all members, including this node."""

    def unassigned_slots(self) -> SlotSet: ...

    def resolve_seeds(self) -> None:
        """Resolve the `cluster-join` host names, then call `Prober.on_addresses_resolved`."""

    def probe(self, address: Address, probe: Probe, timeout_ms: int) -> None:
        """Send a probe over a new connection, and pass the answer to `Discovery.on_probe_reply`."""

    def pending_probes(self) -> Container[Address]:
        """Return the addresses whose last probe has neither been answered nor failed."""

    def meet(self, address: Address, node_id: NodeId) -> None:
        """Run CLUSTER MEET, but only if the node at the address has the expected ID.

        A recently forgotten node must wait for its ban to expire. Otherwise, the other nodes would
        alternate between meeting it and propagating its removal.
        """

    def send(self, link_ids: Sequence[LinkId], message: Message) -> None: ...

    def record_unresponsive_node(self, node: SilentNode) -> None:
        """Add another member's information about an unresponsive node to the bus state."""

    def save_declaration(self, declaration: Declaration) -> None:
        """Persist the declaration, and return once it is on disk."""

    def create_cluster(self, declaration: Declaration) -> None:
        """Create a cluster: claim all slots, and save them together with the declaration."""

    def execute_step(self, step: Step, reason: str) -> None:
        """Run the commands for a step. Each command performs its own safety checks."""

    def last_step_failure(self) -> str:
        """Return the reason why the last step had no effect, if known."""
