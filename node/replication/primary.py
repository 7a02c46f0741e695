"""The replicas of a node: their state, and how far each has got.

A replica that needs a full synchronization waits for the next snapshot. The stream after the start
of the snapshot is held back until the replica has received the snapshot. It waits in a spool, so it
takes little memory, and is then sent as fast as the replica reads it.
"""

from collections.abc import Callable
from enum import Enum
from typing import Final, Protocol

from ..dispatch.session import ClientFeature, Session
from ..persistence.spool import MEMORY_BYTES, Spill, Spool
from .replica import PrimaryAddress


class PeerState(Enum):
    """The state of a replica."""

    #: Has sent REPLCONF, but no PSYNC yet.
    NEW = "new"
    WAITS_FOR_SNAPSHOT = "wait_bgsave"
    #: A snapshot for it is being written to disk.
    SNAPSHOT_IS_WRITTEN = "wait_bgsave_end"
    #: A snapshot is being sent to it directly.
    SNAPSHOT_IS_STREAMED = "wait_bgsave_stream"
    TRANSFER = "send_bulk"
    #: Has received the snapshot, and must confirm that before the stream continues.
    MUST_CONFIRM = "must_confirm"
    ONLINE = "online"


#: The names in INFO.
_SHOWN = {
    PeerState.SNAPSHOT_IS_WRITTEN: "wait_bgsave",
    PeerState.SNAPSHOT_IS_STREAMED: "wait_bgsave",
    PeerState.MUST_CONFIRM: "online",
}
#: The first major version of Valkey with a format of its own.
_VALKEY_FORMAT_SINCE: Final = 9


class Peer(ClientFeature):
    """One replica, as its primary sees it."""

    def __init__(self, session: Session, on_gone: Callable[["Peer"], None]) -> None:
        self.session = session
        self._on_gone = on_gone
        self.state = PeerState.NEW
        self.announced_ip = ""
        #: Its ID as a member of this durable shard, or as a learner.
        self.member_id = ""
        self.port = 0
        self.understands_eof = False
        self.understands_psync2 = False
        #: Whether it understands migration marks of slots.
        self.understands_marks = False
        #: The major version that it reported; only Valkey and Clustrio do that.
        self.valkey_version = 0
        #: Whether it wants only the snapshot, not the stream.
        self.only_snapshot = False
        #: Whether it has used SYNC: it gets no line before the snapshot, and never confirms.
        self.is_ancient = False
        #: Whether it has requested a snapshot of the function libraries at most, or an empty one.
        self.is_filtered = False
        self.wants_functions = True
        self.acked_offset = 0
        #: The offset that it has on disk, according to itself.
        self.synced_offset = -1
        self.acked_ms = 0
        self.waits_since_ms = 0
        #: The offset at the start of its snapshot; it gets the stream from there later.
        self._snapshot_offset = 0
        #: The stream from there on, as far as it has not been sent.
        self._held: Spool | None = None
        #: The offset from which it has received the stream; None if it hasn't yet.
        self.stream_from: int | None = None

    @property
    def ip(self) -> str:
        """The address of the replica."""
        return self.announced_ip or self.session.address.rpartition(":")[0].strip("[]")

    @property
    def needs_valkey_format(self) -> bool:
        """Whether it cannot read Redis' format for hashes with field expiry times."""
        # Only Clustrio understands marks, and it reads both.
        return self.valkey_version >= _VALKEY_FORMAT_SINCE and not self.understands_marks

    @property
    def wanted(self) -> tuple[bool, bool, bool]:
        """The required contents of its snapshot. Replicas with the same requirements share one."""
        return self.is_filtered, self.wants_functions, self.needs_valkey_format

    @property
    def shown_state(self) -> str:
        """The state as shown in INFO."""
        return _SHOWN.get(self.state, self.state.value)

    @property
    def is_online(self) -> bool:
        """Whether it has received its snapshot, even if it is still loading it (as in Redis)."""
        return self.state in (PeerState.ONLINE, PeerState.MUST_CONFIRM)

    @property
    def gets_stream(self) -> bool:
        """Whether it receives the stream as it is written."""
        return self.state is PeerState.ONLINE

    def silence_ms(self, now_ms: int) -> int:
        """Time since the last message; while loading, it only sends empty lines."""
        return max(0, now_ms - max(self.acked_ms, self.session.last_request_ms))

    @property
    def is_fed(self) -> bool:
        """Whether it counts as a replica."""
        return self.state is not PeerState.NEW

    @property
    def is_behind(self) -> bool:
        """Whether some of the stream is held back."""
        return self._held is not None

    @property
    def spooled_bytes(self) -> int:
        """The memory of what is held back."""
        return 0 if self._held is None else self._held.memory_bytes

    def attach(self, member_id: str) -> None:
        """Handle the introduction of a member of this durable shard."""
        self.member_id = member_id

    def begin_snapshot(self, offset: int, spill: Spill) -> None:
        """Start a snapshot for it, of the data at the current offset."""
        self.state = PeerState.SNAPSHOT_IS_WRITTEN
        self._snapshot_offset = offset
        self._held = None if self.only_snapshot else Spool(spill)
        self.session.held_bytes = 0

    def feed(self, chunk: bytes) -> None:
        """Send the next part of the stream."""
        if self._held is not None:
            self._held.add(chunk)
            self.session.held_bytes = self._held.size_bytes
        elif self.state is PeerState.ONLINE:
            self.session.push(chunk)

    def go_online(self, now_ms: int) -> None:
        """It has received the snapshot; call `catch_up` while it `is_behind`."""
        self.state = PeerState.ONLINE
        self.stream_from = self._snapshot_offset
        self.acked_ms = now_ms
        # This little has never left the memory.
        if self._held is not None and self._held.size_bytes <= MEMORY_BYTES // 2:
            self.catch_up()

    def catch_up(self) -> None:
        """Send some of what was held back. Raises OSError."""
        held = self._held
        assert held is not None
        left_bytes = max(0, held.size_bytes - MEMORY_BYTES // 2)
        while held.size_bytes > left_bytes:
            self.session.push(held.take())
        self.session.held_bytes = held.size_bytes or None
        self._held = held if held.size_bytes else None

    def needs_gate(self, session: Session) -> bool:
        """The gate refuses data to replicas, and drops replies to them."""
        return True

    def on_stop(self, session: Session) -> None:
        """The connection has ended."""
        self._held = None
        self._on_gone(self)


class Stream(Protocol):
    """The interface of the replication to the other modules of this package."""

    #: The last offset that was written (primary) or applied (replica).
    offset: int
    #: The primary of a replica.
    primary: PrimaryAddress | None
    peers: list[Peer]
    is_failing_over: bool

    @property
    def is_replica(self) -> bool:
        """Whether this node is a replica."""

    @property
    def is_member(self) -> bool:
        """Whether this node belongs to a durable shard."""

    @property
    def is_deposed(self) -> bool:
        """Whether clients take this member for a primary, although it is none."""

    @property
    def is_link_up(self) -> bool:
        """Whether the primary's stream is being applied."""

    def good_replicas(self) -> int:
        """The number of replicas with a response within `min-replicas-max-lag`."""

    def acked_by(self, offset: int) -> int:
        """The number of replicas that have acknowledged `offset`."""

    def synced_by(self, offset: int) -> int:
        """The number of replicas that have this offset on disk."""

    def ask_for_acks(self) -> None:
        """Request acknowledgements from all replicas."""

    def feed(self, chunk: bytes) -> None:
        """Add bytes to the stream."""

    def name(self, peer: Peer) -> str:
        """The name of a replica in the log."""

    def follow(self, host: str, port: int) -> None:
        """Replicate this primary."""

    def become_primary(self) -> None:
        """Stop replicating."""


class SnapshotSender(Protocol):
    """The runtime's services for the replicas of this node."""

    def send_snapshots(self) -> None:
        """Send a snapshot to the replicas that are waiting for one."""

    def send_held(self, peer: Peer) -> None:
        """Call `catch_up` whenever a replica has room, until it is no longer behind."""

    def tune(self, peer: Peer) -> None:
        """Set the socket options for a new replica."""
