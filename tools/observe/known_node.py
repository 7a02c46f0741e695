"""The state of a cluster and its nodes, as far as the event log has observed it."""

from collections.abc import Iterable, Mapping

from attrs import Factory, define, frozen

from ...slots.slotset import SlotSet
from .plans import ClusterPlanReply

#: The fields of a gossip core event.
ReportFields = Mapping[str, str | int | None]


@frozen
class NewNode:
    """The initial state of a node that is being added to the cluster."""

    node_id: str
    address: str
    replica_of: int | None
    slots: SlotSet
    zone: str = ""


@define
class Replacement:
    """An empty node that has restarted under the name of a wiped node, with a new ID.

    It inherits the wiped node's number once that node has no slots left.
    """

    node_id: str
    #: Its last BecameReplica report, which is handled when it inherits the number.
    deferred_report: ReportFields | None = None


@define
class KnownNode:
    """The known state of a node."""

    number: int
    node_id: str
    address: str
    zone: str

    # Its role.
    replica_of: int | None
    slots: SlotSet
    epoch: int = 0
    is_syncing: bool = False
    #: The node that replaced this one in a failover. Reset to None once this node has noticed.
    failover_successor: int | None = None
    #: Whether it is still running, but no longer a member of the cluster.
    is_removed: bool = False

    # What the user did to it.
    injected_fault: str | None = None
    #: Whether the fault "kill" stands for a crash of the server itself.
    has_crashed: bool = False
    replacement: Replacement | None = None

    # What the other nodes have reported about it.
    #: When it stopped responding, from which the duration of a failover is measured.
    silent_since: float | None = None
    suspected_by: set[int] = Factory(set)
    #: The node that first reported it as failed. That node isn't necessarily in `suspected_by`.
    marked_failed_by: int | None = None

    # What it has reported itself.
    #: Set by NodeUnreachable, which precedes a NodeSuspected that isn't due to the node timeout.
    next_suspicion_is_early: bool = False
    has_stopped_in_minority: bool = False

    # The events that only occur once per fault.
    is_missing_fail_quorum_logged: bool = False
    are_lost_writes_logged: bool = False

    @property
    def is_failed(self) -> bool:
        return self.marked_failed_by is not None

    @property
    def is_responsive(self) -> bool:
        return self.injected_fault in (None, "throttle")


class KnownCluster:
    """All nodes, which are numbered from 1 in the order in which they were added."""

    def __init__(
        self, members: Iterable[NewNode], node_timeout_ms: int, plan: ClusterPlanReply | None
    ) -> None:
        self.node_timeout_ms = node_timeout_ms
        #: None unless the cluster is self-managing.
        self.plan = plan
        self.nodes: dict[int, KnownNode] = {}
        #: A node that was reset has several IDs.
        self.number_by_id: dict[str, int] = {}
        #: The epoch of an election, from its ElectionWon report until the winner's promotion.
        self.won_epoch_by_number: dict[int, int] = {}
        for member in members:
            self.add_node(member)

    def add_node(self, member: NewNode) -> KnownNode:
        return self.put_node(len(self.nodes) + 1, member)

    def put_node(self, number: int, member: NewNode) -> KnownNode:
        """Give a number to a node, and discard the state of any node that had this number."""
        node = KnownNode(
            number=number,
            node_id=member.node_id,
            address=member.address,
            zone=member.zone,
            replica_of=member.replica_of,
            slots=member.slots,
        )
        self.nodes[number] = node
        self.number_by_id[member.node_id] = number
        return node

    def node_with_id(self, node_id: object) -> KnownNode | None:
        number = self.number_by_id.get(str(node_id))
        return None if number is None else self.nodes.get(number)

    @property
    def voters(self) -> list[KnownNode]:
        """The nodes that serve slots."""
        return [node for node in self.nodes.values() if node.slots]

    @property
    def quorum(self) -> int:
        return len(self.voters) // 2 + 1

    def in_sync_replicas_of(self, number: int) -> list[int]:
        """Return the reachable, in-sync replicas that could take over from this node."""
        return [
            node.number
            for node in self.nodes.values()
            if node.replica_of == number and node.is_responsive and not node.is_syncing
        ]
