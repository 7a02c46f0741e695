"""Replication statistics for INFO: sync counts and bytes sent and received.

Stream traffic is computed from offsets, so it adds no overhead to commands.
"""

from .primary import ConnectedReplica, ReplicationInterface


class ReplicationStats:
    """The replication statistics of one node."""

    #: The number of syncs of each kind since the last CONFIG RESETSTAT.
    full_syncs = 0
    partial_syncs = 0
    refused_partial_syncs = 0
    #: The size of the snapshot that is being transferred, if known.
    sync_total_bytes = 0
    #: How much of that snapshot has been read.
    sync_read_bytes = 0
    #: The time of the transfer's last I/O.
    sync_last_io_ms = 0

    def __init__(self, replication: ReplicationInterface) -> None:
        self._replication = replication
        #: Bytes received from the primary, including full syncs.
        self.received_bytes = 0
        self._accumulated_sent_bytes = 0

    def reset_sync_progress(self, total_bytes: int) -> None:
        """Reset the transfer progress when the primary starts sending a snapshot."""
        self.sync_total_bytes = total_bytes
        self.sync_read_bytes = 0

    def record_full_sync_received(self, count_bytes: int, now_ms: int) -> None:
        """Count bytes of a full sync from the primary."""
        self.sync_read_bytes += count_bytes
        self.received_bytes += count_bytes
        self.sync_last_io_ms = now_ms

    def record_full_sync_sent(self, count_bytes: int) -> None:
        """Count bytes of a full sync sent to replicas."""
        self._accumulated_sent_bytes += count_bytes

    def accumulate_replica_traffic(self, replica: ConnectedReplica) -> None:
        """Add a replica's traffic to the total, before its offset is reset or it disconnects."""
        self._accumulated_sent_bytes += self._stream_bytes_sent_to(replica)
        replica.stream_start_offset = None

    def _stream_bytes_sent_to(self, replica: ConnectedReplica) -> int:
        if replica.stream_start_offset is None:
            return 0
        return max(
            0, self._replication.offset - replica.stream_start_offset - replica.session.unsent_bytes
        )

    @property
    def sent_bytes(self) -> int:
        """The bytes sent to all replicas: full syncs and the stream."""
        return self._accumulated_sent_bytes + sum(
            map(self._stream_bytes_sent_to, self._replication.replicas)
        )

    def reset(self) -> None:
        """Reset the counters (CONFIG RESETSTAT)."""
        self.full_syncs = 0
        self.partial_syncs = 0
        self.refused_partial_syncs = 0
        self.received_bytes = 0
        self._accumulated_sent_bytes -= self.sent_bytes
