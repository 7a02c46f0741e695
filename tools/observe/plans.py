"""Parse and format the plan of a node that uses `cluster-join`. This module does no I/O."""

from collections.abc import Mapping, Sequence
from typing import Any

from attrs import frozen

from ...slots.shape import Shape


@frozen
class ClusterPlanReply:
    """The reply to CLUSTER PLAN."""

    state: str
    reason: str
    #: None if no shape has been set.
    shards: int | None
    replicas: int | None
    spare_ids: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    #: The names of the nodes that aren't safe to remove, or None if that can't be determined yet.
    unremovable_node_names: tuple[str, ...] | None = None
    #: None until the node has joined a cluster.
    cluster_id: str | None = None
    #: The version of the shape.
    shape_version: int = 0
    awaits_restore: bool = False
    retired_node_names: tuple[str, ...] = ()

    @property
    def is_pending(self) -> bool:
        """Whether the plan is unfinished: in progress, waiting or blocked."""
        return self.state not in ("done", "off")

    def as_json(self) -> dict[str, Any]:
        return {
            "shards": self.shards,
            "replicas": self.replicas,
            "state": self.state,
            "reason": self.reason,
            "spares": self.spare_ids,
            "warnings": self.warnings,
        }


def parse_plan(items: Sequence[Any]) -> ClusterPlanReply:
    """Parse the reply to CLUSTER PLAN."""
    fields = dict(zip(map(bytes.decode, items[::2]), items[1::2], strict=True))
    return ClusterPlanReply(
        fields["state"].decode(),
        fields["reason"].decode(),
        fields["shards"],
        fields["replicas"],
        tuple(map(bytes.decode, fields["spares"])),
        tuple(map(bytes.decode, fields["warnings"])),
        None if fields.get("needed") is None else tuple(map(bytes.decode, fields["needed"])),
        fields["cluster-id"] and fields["cluster-id"].decode(),
        fields["version"],
        bool(fields.get("awaits-restore")),
        tuple(map(bytes.decode, fields.get("retired", ()))),
    )


def format_shape(plan: Mapping[str, object]) -> str:
    """Format the shape in a plan's JSON, for example as "3 shards with 1 replica each"."""
    shards = plan["shards"]
    replicas = plan["replicas"]
    if shards is None:
        return "no shape"
    assert isinstance(shards, int)
    assert isinstance(replicas, int)
    return Shape(shards, replicas).description
