"""The record of an acknowledged write, shared by the world, the clients and the checkers."""

from attrs import define


@define(eq=False)
class AcknowledgedWrite:
    """A write that was acknowledged to a client."""

    sequence_number: int
    slot: int
    acknowledged_at: int
    #: The index of the node that acknowledged it.
    node_index: int
    #: The documented reason why this write may be lost, or an empty string.
    permitted_loss_reason: str = ""
