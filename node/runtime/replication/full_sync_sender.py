"""The primary's side of a full sync: a snapshot (diskless or from disk), then the stream.

All replicas that are waiting when a snapshot starts share that snapshot. It is sent in chunks, over
connections that the data plane owns. The other replicas in the group can get at most
`_UNSENT_BYTES_MAX` ahead of a slow replica, which is dropped if it reads nothing for
`repl-timeout`.
"""

from typing import Final

import trio

from ...data.keyspace import Keyspace
from ...formats.rdb import RdbDialect, RdbLayout
from ...formats.rdb.layout import encode_dataset
from ...persistence.snapshot import Snapshot
from ...persistence.status import BackgroundSaveKind
from ...platforms import files, sockets, threads
from ...replication.primary import ConnectedReplica, ReplicaState
from ..clients.connection import Connection
from ..clients.dataplane import DataPlane
from ..persistence.background import describe_failure
from ..persistence.persistence import ServerPersistence
from ..persistence.snapshots import rdb_layout
from ..system.log import RedisLog

#: The size of the pieces that are sent.
_CHUNK_BYTES: Final = 256 * 1024
#: The limit for unsent output, above which no further piece is read.
_UNSENT_BYTES_MAX: Final = 1024 * 1024
_DRAIN_POLL_INTERVAL_S: Final = 0.005
_STALLED_REPLICA_POLL_MIN_S: Final = 0.001
_SNAPSHOT_DUE_POLL_INTERVAL_S: Final = 0.05


class FullSyncSender:
    """Sends snapshots to replicas, one snapshot at a time."""

    def __init__(self, plane: DataPlane, log: RedisLog, persistence: ServerPersistence) -> None:
        self._plane = plane
        self._machine = plane.machine
        self._replication = plane.machine.replication
        self._log = log
        self._persistence = persistence
        self._saver = persistence.background_saver
        self._nursery: trio.Nursery | None = None
        #: Set when the running snapshot has more data or has ended.
        self._snapshot_progress_event = trio.Event()
        self._snapshot_requested = trio.Event()

    def request_snapshot(self) -> None:
        """Notify the sender that a replica is waiting for a snapshot."""
        self._snapshot_requested.set()

    def set_socket_options(self, peer: ConnectedReplica) -> None:
        """Apply `repl-disable-tcp-nodelay`: fewer packets, but higher latency."""
        connection: Connection | None = peer.session.transport
        if self._machine.config.repl_disable_tcp_nodelay and connection is not None:
            sockets.set_no_delay(connection.socket, is_on=False)

    async def run(self) -> None:
        """Send snapshots until cancelled."""
        async with trio.open_nursery() as self._nursery:
            try:
                await self._serve_snapshot_requests()
            finally:
                self._nursery = None

    async def _serve_snapshot_requests(self) -> None:
        while True:
            await self._snapshot_requested.wait()
            self._snapshot_requested = trio.Event()
            while self._waiting_replicas():
                if self._is_snapshot_due():
                    await self._run_full_sync()
                else:
                    await trio.sleep(_SNAPSHOT_DUE_POLL_INTERVAL_S)

    def send_spooled_stream(self, peer: ConnectedReplica) -> None:
        """Send a replica the buffered stream, as fast as the replica can read it."""
        # A write can make a replica lag while the server is already stopping.
        if self._nursery is not None:
            self._nursery.start_soon(self._send_buffered_stream, peer)

    async def _send_buffered_stream(self, peer: ConnectedReplica) -> None:
        # No timeout is needed here, because the output limit and `repl-timeout` apply to online
        # replicas.
        is_behind = True
        pause_s = 0.0
        while is_behind and self._connected_replicas([peer]):
            has_capacity = _unsent_bytes(peer) <= _UNSENT_BYTES_MAX
            try:
                if has_capacity:
                    peer.send_spooled_chunks()
            except OSError as failure:
                self._log.warning(f"SYNC failed. Can't read the stream: {failure.strerror}")
                self._disconnect_replicas([peer])
            # If the replica falls behind again from here on, a new task takes over.
            is_behind = peer.has_spooled_stream
            self._plane.flush_woken_clients()
            # Poll a stalled replica less and less often.
            pause_s = (
                0
                if has_capacity
                else min(
                    max(_STALLED_REPLICA_POLL_MIN_S, 1.1 * pause_s), _SNAPSHOT_DUE_POLL_INTERVAL_S
                )
            )
            await trio.sleep(pause_s)

    def _waiting_replicas(self) -> list[ConnectedReplica]:
        return [
            peer
            for peer in self._replication.replicas
            if peer.state is ReplicaState.WAITS_FOR_SNAPSHOT
        ]

    def _next_replica_group(self) -> list[ConnectedReplica]:
        """Return the waiting replicas that have the same requirements as the first one."""
        waiting = self._waiting_replicas()
        return [
            peer
            for peer in waiting
            if peer.snapshot_requirements == waiting[0].snapshot_requirements
        ]

    def _is_diskless(self, peers: list[ConnectedReplica]) -> bool:
        # A filtered snapshot, or one in a different dialect, must not replace the RDB file on disk.
        is_special = (
            peers[0].wants_snapshot_without_keys
            or self._rdb_dialect_for(peers[0]) is not self._own_rdb_dialect
        )
        prefers_diskless = self._machine.config.repl_diskless_sync or is_special
        return prefers_diskless and all(peer.supports_eof for peer in peers)

    @property
    def _own_rdb_dialect(self) -> RdbDialect:
        return RdbDialect(self._machine.config.rdb_dialect)

    def _rdb_dialect_for(self, peer: ConnectedReplica) -> RdbDialect:
        """Return the RDB dialect that a replica can read."""
        if peer.needs_valkey_format:
            return RdbDialect.VALKEY
        return self._own_rdb_dialect if peer.supports_slot_migration_state else RdbDialect.REDIS

    def _is_snapshot_due(self) -> bool:
        if not self._machine.persistence.can_start_background_save:
            return False
        config = self._machine.config
        waiting = self._next_replica_group()
        # Skip the delay for members of a durable shard, which is under-replicated until they are in
        # sync.
        if not self._is_diskless(waiting) or any(peer.durable_member_id for peer in waiting):
            return True
        max_replicas = config.repl_diskless_sync_max_replicas
        if max_replicas and len(waiting) >= max_replicas:
            return True
        clock = self._machine.clock
        since_ms = min(peer.waiting_for_snapshot_since_ms for peer in waiting)
        waited_ms = clock.unix_time_us() // 1000 - clock.test_time_shift_ms - since_ms
        return waited_ms >= config.repl_diskless_sync_delay * 1000

    async def _run_full_sync(self) -> None:
        peers = self._next_replica_group()
        is_diskless = self._is_diskless(peers)
        where = "replicas sockets" if is_diskless else "disk"
        self._log.notice(f"Starting BGSAVE for SYNC with target: {where}")
        # No command may run between this point and the start of the snapshot.
        self._replication.on_full_sync_snapshot_started(
            peers, self._machine.snapshots.spill_to_disk
        )
        if is_diskless:
            is_complete = await self._send_diskless(peers)
        else:
            is_complete = await self._send_through_file(peers)
        if not is_complete:
            self._log.warning("Background transfer terminated with an error")
            self._disconnect_replicas(peers)

    async def _send_diskless(self, peers: list[ConnectedReplica]) -> bool:
        machine = self._machine
        reader = peers[0]
        mark = b"%040x" % machine.rng.getrandbits(160)
        try:
            layout = rdb_layout(
                machine, dialect=self._rdb_dialect_for(reader), has_functions=reader.wants_functions
            )
        except Exception as failure:
            self._log.exception("Can't create the snapshot", failure)
            return False
        for peer in peers:
            peer.state = ReplicaState.STREAMING_SNAPSHOT
        self._log.notice("Background RDB transfer started")
        if reader.wants_snapshot_without_keys:
            empty = Keyspace(1, clustered=False, clock=machine.clock, rng=machine.rng)
            await self._send_chunk(
                peers, b"$EOF:%b\r\n%b" % (mark, b"".join(encode_dataset(empty, layout)))
            )
        elif not await self._send_snapshot(peers, layout, mark):
            return False
        await self._send_chunk(peers, mark)
        self._finish_full_sync(peers)
        return True

    async def _send_snapshot(
        self, peers: list[ConnectedReplica], layout: RdbLayout, mark: bytes
    ) -> bool:
        state = self._machine.persistence

        def on_step() -> None:
            if snapshot is not None and snapshot.has_batch(_CHUNK_BYTES):
                self._snapshot_progress_event.set()

        def on_end(failure: BaseException | None) -> None:
            state.record_background_save_end()
            self._snapshot_progress_event.set()

        with self._saver.starting_run(BackgroundSaveKind.SNAPSHOT, on_end, feeds_replicas=True):
            self._saver.stream_snapshot(layout, on_step)
        run = state.background_save
        snapshot: Snapshot | None = None if run is None else run.snapshot
        if snapshot is None:
            return False  # The run has failed to start.
        try:
            await self._send_chunk(peers, b"$EOF:%b\r\n" % mark)
            while self._connected_replicas(peers) and not (
                snapshot.is_output_fully_taken or snapshot.is_aborted
            ):
                if chunk := snapshot.take_batch(_CHUNK_BYTES):
                    self._machine.snapshots.wake()
                    await self._send_chunk(peers, chunk, snapshot)
                else:
                    await self._await_progress()
        finally:
            if state.background_save is run:
                self._saver.cancel_run()
        if snapshot.failure is not None:
            self._log.warning(f"Can't create the snapshot: {describe_failure(snapshot.failure)}")
        elif not (count := len(self._connected_replicas(peers))):
            self._log.warning("Diskless rdb transfer, last replica dropped, stopping the snapshot.")
        elif snapshot.is_output_fully_taken:
            self._log.notice(f"Diskless rdb transfer, done, {count} replicas still up.")
        return snapshot.is_output_fully_taken

    async def _await_progress(self) -> None:
        """Wait for snapshot progress, with a timeout so that lost replicas are detected."""
        self._snapshot_progress_event = trio.Event()
        with trio.move_on_after(_SNAPSHOT_DUE_POLL_INTERVAL_S):
            await self._snapshot_progress_event.wait()

    async def _send_through_file(self, peers: list[ConnectedReplica]) -> bool:
        path = self._machine.config.dbfilename
        state = self._machine.persistence
        is_new = not files.exists(path)
        save_count = state.rdb_save_stats.count
        if not await self._save_snapshot_file(peers):
            return False
        await self._send_snapshot_file(peers)
        # An operator may have saved a snapshot in the meantime.
        if is_new and state.deletes_sync_files and state.rdb_save_stats.count == save_count:
            await threads.run_in_thread(self._persistence.disk.unlink_ignoring_errors, path)
        return True

    async def _save_snapshot_file(self, peers: list[ConnectedReplica]) -> bool:
        """Save a snapshot and return whether it succeeded. Stop early if it's no longer needed."""
        results: list[bool] = []

        def on_end(is_saved: bool) -> None:
            results.append(is_saved)
            self._snapshot_progress_event.set()

        self._persistence.save_in_background(on_end)
        self._plane.flush_woken_clients()
        while not results:
            if (
                self._connected_replicas(peers)
                or self._waiting_replicas()
                or self._machine.config.save
            ):
                await self._await_progress()
            else:
                self._log.notice("Stopping the snapshot: no replica is waiting for it")
                self._saver.cancel_run()
        return results[0]

    # --- sending --------------------------------------------------------------------------------

    async def _send_snapshot_file(self, peers: list[ConnectedReplica]) -> None:
        path = self._machine.config.dbfilename
        try:
            # Blocking reads are fine, since the file was just written and is in the page cache.
            with files.open_for_reading(path) as file:
                size = files.size_of_open_file(file.fileno())
                for peer in peers:
                    peer.state = ReplicaState.SENDING_SNAPSHOT_FILE
                await self._send_chunk(peers, b"$%d\r\n" % size)
                while chunk := file.read(_CHUNK_BYTES):
                    await self._send_chunk(peers, chunk)
        except OSError as failure:
            self._log.warning(f"SYNC failed. Can't open the snapshot: {failure.strerror}")
            self._disconnect_replicas(peers)
            return
        self._finish_full_sync(peers)

    def _finish_full_sync(self, peers: list[ConnectedReplica]) -> None:
        assert self._nursery is not None
        for peer in self._connected_replicas(peers):
            if peer.is_rdb_only:
                self._nursery.start_soon(self._close_when_sent, peer)
                continue
            # Hold back the stream until the replica confirms that it has loaded the snapshot.
            # Before that, it may not be ready to read, or may be unable to find the snapshot's end
            # marker.
            peer.state = ReplicaState.WAITS_FOR_ACK
            peer.last_ack_ms = self._machine.clock.unfrozen_now_ms
            if peer.uses_legacy_sync:
                self._replication.put_replica_online(peer)
        self._plane.flush_woken_clients()

    async def _close_when_sent(self, peer: ConnectedReplica) -> None:
        """Disconnect a client that only requested the snapshot, once all of it has been sent."""
        await self._wait_for_drain([peer], 0)
        peer.session.close(after_reply=True)
        peer.session.notify_runtime()
        self._plane.flush_woken_clients()

    def _connected_replicas(self, peers: list[ConnectedReplica]) -> list[ConnectedReplica]:
        return [peer for peer in peers if peer.session.transport is not None]

    async def _send_chunk(
        self, peers: list[ConnectedReplica], chunk: bytes, snapshot: Snapshot | None = None
    ) -> None:
        """Send a piece, and wait until there is room for the next or `snapshot` is aborted."""
        for peer in self._connected_replicas(peers):
            peer.session.push(chunk)
            self._replication.stats.record_full_sync_sent(len(chunk))
        self._plane.flush_woken_clients()
        await trio.lowlevel.checkpoint()
        await self._wait_for_drain(peers, _UNSENT_BYTES_MAX, snapshot)

    async def _wait_for_drain(
        self, peers: list[ConnectedReplica], max_bytes: int, snapshot: Snapshot | None = None
    ) -> None:
        """Wait until no replica has more than `max_bytes` queued, or `snapshot` is aborted.

        Replicas that read nothing for `repl-timeout` are dropped.
        """
        sent_bytes: dict[ConnectedReplica, int] = {}
        progress_at_s: dict[ConnectedReplica, float] = {}
        # Poll, because the data plane doesn't report when its output has drained.
        while slow := [
            peer for peer in self._connected_replicas(peers) if _unsent_bytes(peer) > max_bytes
        ]:
            if snapshot is not None and snapshot.is_aborted:
                return
            now_s = trio.current_time()
            for peer in slow:
                if sent_bytes.get(peer) != peer.session.sent_bytes:
                    sent_bytes[peer] = peer.session.sent_bytes
                    progress_at_s[peer] = now_s
                elif now_s - progress_at_s[peer] >= self._machine.config.repl_timeout:
                    self._log.warning("Disconnecting timedout replica (full sync)")
                    self._disconnect_replicas([peer])
            await trio.sleep(_DRAIN_POLL_INTERVAL_S)

    def _disconnect_replicas(self, peers: list[ConnectedReplica]) -> None:
        for peer in self._connected_replicas(peers):
            peer.session.close(after_reply=False)
        self._plane.flush_woken_clients()


def _unsent_bytes(peer: ConnectedReplica) -> int:
    connection: Connection | None = peer.session.transport
    return 0 if connection is None else connection.unsent_bytes
