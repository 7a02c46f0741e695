"""The per-node state tracked by the event log."""

from collections.abc import Mapping

from attrs import Factory, define, frozen

from ...slots.slotset import SlotSet


@frozen
class NewNode:
    """The initial state of a node that is being added to the cluster."""

    node_id: str
    address: str
    replica_of: int | None
    slots: SlotSet
    zone: str = ""


@define
class KnownNode:
    """The known state of a node."""

    number: int
    node_id: str
    address: str
    replica_of: int | None
    slots: SlotSet
    zone: str
    #: The node that replaced this one in a failover. Reset to None once this node has noticed.
    failover_successor: int | None = None
    epoch: int = 0
    injected_fault: str | None = None
    #: Whether the fault "kill" stands for a crash of the server itself.
    has_crashed: bool = False
    is_removed: bool = False
    silent_since: float | None = None
    suspected_by: set[int] = Factory(set)
    #: Whether the next suspicion that this node reports is of an unreachable node, not a timeout.
    next_suspicion_is_early: bool = False
    is_failed: bool = False
    #: The node that first reported the failure. It isn't necessarily in `suspected_by`.
    first_marked_failed_by: int | None = None
    is_syncing: bool = False
    has_stopped_in_minority: bool = False
    is_missing_fail_quorum_logged: bool = False
    are_lost_writes_logged: bool = False
    #: The ID of the empty node that restarted under this node's name, and the fields of its last
    #: BecameReplica report.
    node_id_after_wipe: str | None = None
    deferred_became_replica_report: Mapping[str, str | int | None] | None = None

    @property
    def is_responsive(self) -> bool:
        return self.injected_fault in (None, "throttle")
