"""Simulated replication with lag, partial syncs and full syncs.

`tick_replication` runs on every tick of a replica. If the replica's log is a prefix of the
primary's, replication continues from there. Otherwise, the replica needs a full sync, which takes
time, and its offset is 0 until the sync completes.
"""

from ..common.network import Network
from .process import Process


def maybe_reachable_primary(process: Process, network: Network) -> Process | None:
    """Return the replica's primary if replication from it is currently possible."""
    source = network.peer_by_address.get(process.primary_ip)
    if not isinstance(source, Process) or source.node_id != process.primary_id:
        return None
    if not source.is_responsive:
        return None
    if network.is_cut(process, source) or network.is_cut(source, process):
        return None
    if network.is_rejected(process, source):
        return None
    if source.primary_id is not None and not source.is_synced:
        return None
    if not source.core.state.availability.has_verified_data:
        return None
    return source


def tick_replication(process: Process, network: Network, lag_ms: int, full_sync_ms: int) -> None:
    """Advance replication by one tick."""
    if process.primary_id is None:
        return
    now = network.queue.now
    source = maybe_reachable_primary(process, network)
    if source is None:
        process.sync_ends_at = None
        if process.is_synced and process.link_down_since is None:
            process.link_down_since = now
        return
    can_continue = process.data.can_partial_sync(source.data)
    if not can_continue:
        process.is_synced = False
        if process.sync_ends_at is None:
            process.sync_ends_at = now + full_sync_ms
        if now < process.sync_ends_at:
            return
        process.data = source.data.copy_for_full_sync()
    process.is_synced = True
    process.sync_ends_at = None
    process.link_down_since = None
    process.data.replicate_from(source.data, now - lag_ms)
