"""The lane: for some milliseconds, the compiled loop commits the writes of a busy shard by itself.

    primary   run -> send to the partners -> write the file      ACK -> send the replies
    partner                   run -> write the file -> send ACK --^

The pure core decides, in a `Permit`: the term, the end of the lease, and the *partners*, who are a
majority together with the primary. All that is left for the loop is to take the least of their
offsets. Before any Python looks at the stream, the file or the shard, the lane closes, and they
hear of everything at once. So they never change while it is open, and the permit stays true.

The other replicas get the stream when it closes, after 10 ms at the latest. That is also how much
longer a write waits if a partner stalls; then the quicker replica takes its place.
"""

from typing import Final

from ...gossip.durable.state import Permit
from ..cluster.shard import Shard
from ..core.plain_held import Lane
from ..persistence.positions import Position, around_offset
from ..replication.primary import Peer
from .clock import ELAPSED
from .dataplane import DataPlane
from .persistence import ServerPersistence

_PARTED: Final = "Python has changed the log while the lane was open"


class LaneKeeper:
    """Opens and closes the lane of one node."""

    def __init__(self, plane: DataPlane, persistence: ServerPersistence, shard: Shard) -> None:
        self._plane, self._persistence, self._shard = plane, persistence, shard
        self._replication = plane.machine.replication
        self._keyspace = plane.machine.keyspace
        #: Where the open lane began, and the links of its partners.
        self._start = Position(b"", 0, 0)
        self._partners: list[Peer] = []

    def open(self, lane: Lane, is_source: bool) -> bool:
        """Fill in the lane of a primary, or for what comes from one; False if it may not open."""
        shard, files = self._shard, self._persistence.files
        member = shard.member
        if member is None or shard.copied is not None or shard.is_primary == is_source:
            return False
        start = files.settled_position()
        if start is None or files.descriptor is None or start.offset != member.state.written:
            return False
        permit = member.permit()
        if permit is None or not self._keyspace.effects.has_takers(1 if is_source else 2):
            return False
        lane.source = self._plane.reader.idle_session() if is_source else None
        self._partners = [] if is_source else self._links_to(permit)
        if is_source:
            is_ready = lane.source is not None and lane.source.db.index == start.database
        else:
            is_ready = bool(self._partners) and self._replication.stream.database == start.database
        if not is_ready or not self._plane.machine.config.cluster_read_leases:
            return False
        self._start = start
        lane.unapplied = self._plane.reader.hand_over() if is_source else b""
        lane.descriptor, lane.clock, lane.term = files.descriptor, ELAPSED, permit.term
        lane.line_start, lane.line_end = around_offset(start)
        lane.store = self._keyspace.database(start.database)
        lane.end = lane.written = start.offset
        lane.committed, lane.lease_ends_ms = member.committed, permit.lease_ends
        lane.partners = [each.session for each in self._partners]
        lane.acks = {each.session: permit.partners[each.member_id] for each in self._partners}
        return True

    def _links_to(self, permit: Permit) -> list[Peer]:
        """The link to each partner; none if any of them cannot take more at once."""
        peers = self._replication.peers
        found = [each for each in peers if each.member_id in permit.partners and each.is_steady]
        return found if sorted(each.member_id for each in found) == sorted(permit.partners) else []

    def close(self, lane: Lane, stream: bytes) -> None:
        """Catch up with what the loop has done."""
        replication, member, start = self._replication, self._shard.member, self._start
        assert member is not None, _PARTED
        assert replication.offset == start.offset, _PARTED
        if lane.source is not None:
            self._plane.reader.catch_up(len(stream), lane.unapplied, lane.unsent)
        if stream:
            replication.figures.lane_bytes += len(stream)
            replication.feed(stream, but=self._partners)
            self._persistence.files.add_written(lane, start)
            self._persistence.flush_log()
        for session, offset in lane.acks.items():
            session.on_ack(lane.term, offset)
        assert member.committed >= lane.committed, "the lane has released too much"
