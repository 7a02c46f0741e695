"""Input events for `GossipCore.step`, and the core's interface to local data.

All other input reaches the core via `tick` or `run_command`.
"""

from typing import Protocol, TypeAlias

from attrs import frozen

from ...slots.history import BranchTip
from ..protocol.messages import Message, NodeId
from ..protocol.records import record
from .config import Config

#: The runtime numbers inbound links downward from -1. The core numbers outbound links upward from
#: 1.
LinkId: TypeAlias = int


class LocalData(Protocol):
    """The interface through which the core queries the node's dataset on demand."""

    def replication_offset(self) -> int:
        """Return the replication offset.

        On a replica, this is the amount received from its *current* primary. It's 0 until the first
        sync with that primary, because offsets from different replication histories aren't
        comparable.
        """

    def history_tip(self) -> BranchTip | None:
        """Return the newest tip of the data's history in this shard, or None if it's unknown.

        During a full sync, this is the tip of the incoming snapshot.
        """

    def may_primary_have_other_data(self) -> bool:
        """Return whether the primary may restart with data that the offsets don't reveal."""

    def primary_link_down_or_idle_ms(self) -> int | None:
        """Return how long the link to the primary has been down or idle; None if never up."""

    def current_primary_silence_ms(self) -> int | None:
        """Return the time since the *current* primary last sent data; None if not synced."""

    def connected_replica_ids(self) -> list[NodeId]:
        """Return the IDs of the known nodes that receive this node's replication stream."""

    def count_keys_in_slot(self, slot: int) -> int:
        """Return the number of keys in a slot."""

    def total_key_count(self) -> int:
        """Return the total number of keys."""

    def has_slot_migration_jobs(self) -> bool:
        """Return whether an atomic slot migration is running, to or from this node."""

    def is_migrating_keys(self) -> bool:
        """Return whether a MIGRATE is running. It deletes its keys even if writes are paused."""

    def is_mark_new(self, slot: int) -> bool:
        """Return whether a slot has only just been marked as MIGRATING, so no key has moved yet."""

    def is_ready_for_promotion(self) -> bool:
        """Return whether this replica is ready, can save, and has room for its primary's data."""

    def link_backlog_bytes(self, link_id: LinkId) -> int | None:
        """Return the size of a link's unsent output, or None if the peer isn't acknowledging."""

    def is_loaded(self) -> bool:
        """Return whether the dataset is complete.

        It's incomplete while loading, or if it was discarded for a full sync that never finished.
        """


@frozen
class LinkAccepted:
    """A peer connected to us; the runtime chose a negative `link_id`."""

    link_id: LinkId
    peer_ip: str
    local_ip: str


@frozen
class LinkEstablished:
    """An outbound connection succeeded."""

    link_id: LinkId
    local_ip: str = ""


@frozen
class ConnectFailed:
    """An outbound connection failed."""

    link_id: LinkId
    #: Whether the connection failed with ECONNREFUSED, meaning that nothing is listening on the
    #: port.
    is_refused: bool = False


@frozen
class HostChecked:
    """The result of a `CheckHost`, whose fields it repeats."""

    node_id: NodeId
    ip: str
    cport: int
    started_at: int
    #: Whether the host neither acknowledged data nor accepted or refused a connection.
    is_silent: bool


@frozen
class LinkClosed:
    """An open link was closed by the peer, broke, or exceeded its buffer limit."""

    link_id: LinkId


@frozen
class PartialMessageReceived:
    """Part of a message arrived on a link, which shows that the peer is alive."""

    link_id: LinkId


@record
class MessageReceived:
    """A complete message arrived on a link."""

    link_id: LinkId
    message: Message


@frozen
class ConfigChanged:
    """An operator changed an option."""

    config: Config


@frozen
class WallClockChanged:
    """The difference between Unix time and monotonic time changed."""

    offset_ms: int


Input: TypeAlias = (
    LinkAccepted
    | LinkEstablished
    | ConnectFailed
    | HostChecked
    | LinkClosed
    | PartialMessageReceived
    | MessageReceived
    | ConfigChanged
    | WallClockChanged
)
