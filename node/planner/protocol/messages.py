"""The messages that planners exchange."""

from hashlib import sha256
from typing import NamedTuple, TypeAlias

from ....gossip.protocol.messages import NodeId
from ....slots.shape import Shape
from ....slots.slotset import SlotSet
from ..rules.model import NodeReport, Step


class Declaration(NamedTuple):
    """A cluster's ID and shape. If members disagree, the newest declaration wins."""

    version: int
    author_id: NodeId
    cluster_id: str
    #: None disables planning.
    shape: Shape | None
    #: Set when a cluster is created with `cluster-await-restore`, until a backup is restored.
    awaits_restore: bool = False
    #: The names of the nodes that must hand over their data, and never receive any again.
    retired_node_names: tuple[str, ...] = ()

    @property
    def cluster_id_hash(self) -> int:
        """The number that identifies the cluster on the bus, or 0 if the ID isn't final.

        At version 0, the nodes of a manually created cluster may disagree about the ID.
        """
        return int.from_bytes(sha256(self.cluster_id.encode()).digest()[:8]) if self.version else 0

    def is_other_cluster_than(self, other: Declaration) -> bool:
        """Return whether the two are known to describe different clusters."""
        return self.version > 0 and other.version > 0 and self.cluster_id != other.cluster_id

    def is_newer_than(self, other: Declaration) -> bool:
        return (self.version, self.author_id) > (other.version, other.author_id)

    def merged_with(self, other: Declaration) -> Declaration:
        """Return the newer declaration, which only awaits a restore if both do.

        Otherwise, setting the shape on a node that missed the end of the restore would make the
        cluster wait again, and a second restore could overwrite the clients' writes.
        """
        newer = other if other.is_newer_than(self) else self
        return newer._replace(awaits_restore=self.awaits_restore and other.awaits_restore)


# --- to any address, on a separate connection -----------------------------------------------------


class Probe(NamedTuple):
    """A request for the identity of the node at an address."""

    #: The sender's local time, echoed in the reply.
    sent_at: int
    #: Whether the sender is requesting consent to create a cluster.
    wants_to_create_cluster: bool = False
    #: Whether the sender knows this address only because it was probed from there.
    is_return_probe: bool = False
    #: The sender's `Settings.seeds_checksum` if it belongs to a cluster, otherwise 0.
    seeds_checksum: int = 0
    #: With `wants_to_create_cluster`, how much longer than usual the consent must last to allow for
    #: slow nodes.
    extra_consent_duration_ms: int = 0


class Identity(NamedTuple):
    """The answer to a probe."""

    probe_sent_at: int
    name: str
    #: None on a node that has never been in a cluster, and has no keys.
    declaration: Declaration | None
    consents_to_new_cluster: bool = False
    seeds_checksum: int = 0
    #: See `Planner.is_isolated_with_data`.
    is_isolated_with_data: bool = False
    #: Whether every slot of its cluster has an owner.
    has_all_slots: bool = True

    @property
    def is_complete_cluster(self) -> bool:
        """Whether the node belongs to a cluster that clients could mistake for another one."""
        return (
            self.declaration is not None and self.has_all_slots and not self.is_isolated_with_data
        )


class Undecided(NamedTuple):
    """The reply from a node that is still starting. It ends the probe, allowing a retry."""

    probe_sent_at: int


# ---- between members -----------------------------------------------------------------------------


class Status(NamedTuple):
    """A node's state, sent to all members when it changes and over each new link."""

    name: str
    declaration: Declaration
    #: These two fields let the receiver check whether its view of the sender is up to date.
    primary_id: NodeId
    slot_count: int
    #: False while it is loading or stopping.
    is_up: bool
    report: NodeReport


class Proposal(NamedTuple):
    """A request for consent to a step. If `step` is None, it releases earlier consent."""

    sent_at: int
    step: Step | None


class Consent(NamedTuple):
    """Consent to a proposal, which is exclusive for a node timeout or until released."""

    proposal_sent_at: int


class SilentNode(NamedTuple):
    """An unresponsive member. New nodes can only get its name and slots from other members."""

    node_id: NodeId
    name: str
    primary_id: NodeId
    config_epoch: int
    slots: SlotSet


class WhoIsSilent(NamedTuple):
    """A request for `SilentNodes`, which is only sent if its checksum differs."""

    checksum: int


class SilentNodes(NamedTuple):
    """All members that the sender considers unresponsive."""

    nodes: tuple[SilentNode, ...]


Message: TypeAlias = (
    Probe | Identity | Undecided | Status | Proposal | Consent | WhoIsSilent | SilentNodes
)
