"""The interfaces through which a durable shard uses the cluster state and the runtime."""

from collections.abc import Callable
from typing import Final, Protocol

from attrs import frozen

from ...gossip.core import GossipCore
from ...gossip.model.commands import CommandResult, Request
from ...gossip.protocol.messages import NodeId
from ..callbacks import do_nothing
from ..core.loop.held_replies import DurabilityGuard
from ..persistence.aof_positions import DurableShardLog
from ..replication.replica import PrimaryAddress
from .raft.records import LogPosition


class NodesConfPort(Protocol):
    """The file that stores the shard's terms and votes."""

    def save(self) -> None:
        """Write nodes.conf, and sync it."""

    def try_save(self) -> str:
        """Write and sync nodes.conf, and return an error message or an empty string."""


class RolePort(Protocol):
    """The addresses that this node can replicate from."""

    def address_of(self, node_id: NodeId) -> PrimaryAddress | None:
        """Return a node's replication address, or None if it is unknown."""


class ClusterPort(Protocol):
    """The cluster state of this node."""

    core: GossipCore
    #: Whether the shard currently lets requests through, as of the last `update_health_if_changed`.
    may_serve: bool

    @property
    def nodes_conf(self) -> NodesConfPort: ...

    @property
    def role(self) -> RolePort: ...

    def run_command(self, request: Request) -> CommandResult:
        """Run a command in the gossip core."""

    def describe_node(self, node_id: NodeId) -> str:
        """Return a node's ID with its name or address, for a log message."""

    def update_health_if_changed(self) -> None:
        """Start or stop serving requests, if the state of the shard requires it."""

    def restore_replication_role(self) -> None:
        """Restore the replication role that the cluster state assigns to this node."""


class HeldReplies(Protocol):
    """Replies that are held until a replication offset is committed."""

    def set_reply_hold_guard(self, guard: DurabilityGuard | None) -> None:
        """Start holding replies, or stop if `guard` is None. No replies may be held currently."""

    def release_held_replies(self, committed: int) -> None:
        """Send all replies that are waiting for an offset up to `committed`."""

    def close_clients_with_held_replies(self) -> None:
        """Close the connections of all clients with held replies."""

    @property
    def held_reply_count(self) -> int:
        """The number of held replies."""


class ShardAof(Protocol):
    """The AOF operations that a durable shard uses."""

    def set_shard_stream(self, stream: DurableShardLog | None) -> None:
        """Start recording log positions for a shard that holds replies itself; None stops it."""

    def write_annotation(self, text: bytes) -> None:
        """Write a durable shard annotation to the AOF."""


class LogPositionStore(Protocol):
    """Stores the log position that the AOF must contain, outside the AOF itself."""

    def read(self) -> tuple[LogPosition, bool]:
        """Return the stored position, and whether it is guaranteed to be the latest."""

    def write(self, position: LogPosition) -> None:
        """Store a position that the log has reached."""

    def close(self) -> None:
        """Close the store at shutdown."""


@frozen
class ShardRuntime:
    """The runtime's objects that a durable shard uses."""

    held_replies: HeldReplies
    aof: ShardAof
    position_store: LogPositionStore
    #: Lets the tasks that the shard has woken run.
    run_woken_tasks: Callable[[], None]


class _NullRuntime:
    """Implements the runtime's ports for a node without sockets or files."""

    held_reply_count = 0

    def set_reply_hold_guard(self, guard: DurabilityGuard | None) -> None:
        """Do nothing."""

    def release_held_replies(self, committed: int) -> None:
        """Do nothing."""

    def close_clients_with_held_replies(self) -> None:
        """Do nothing."""

    def set_shard_stream(self, stream: DurableShardLog | None) -> None:
        """Do nothing."""

    def write_annotation(self, text: bytes) -> None:
        """Do nothing."""

    def read(self) -> tuple[LogPosition, bool]:
        """Report that no position is known."""
        return LogPosition(0, 0), False

    def write(self, position: LogPosition) -> None:
        """Do nothing."""

    def close(self) -> None:
        """Do nothing."""


#: Used until `Shard.attach_runtime()` is called, which never happens for in-memory nodes.
NULL_SHARD_RUNTIME: Final = ShardRuntime(_NullRuntime(), _NullRuntime(), _NullRuntime(), do_nothing)
