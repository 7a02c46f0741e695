"""The replica's side of a full sync: receives a snapshot, and replaces the data with it.

The snapshot is saved to a file first (`repl-diskless-load disabled`), loaded directly into the
emptied data set (`on-empty-db`), or loaded into a second data set, which then replaces the first
(`swapdb`).
"""

import contextlib
import math
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing
from typing import Final

import trio

from ....slots.history import history_up_to
from ...data.keyspace import Keyspace
from ...dispatch.context import NodeContext
from ...extensions.declaring import declared_flags
from ...formats.rdb import (
    CorruptSnapshotError,
    IntegrityCheck,
    KeyspaceSink,
    ReadOptions,
    SnapshotReader,
)
from ...platforms import files, process, threads
from ...replication.replica import (
    EOF_MARK_BYTES,
    FullResync,
    LinkError,
    SnapshotFraming,
    SnapshotRefusedError,
)
from ...scripting.functions import Functions
from ...values.numbers import parse_integer
from ..clients.containment import are_bugs_fatal
from ..clients.dataplane import DataPlane
from ..persistence import refused_keys
from ..persistence.compression_pacing import compress_loaded_values
from ..persistence.persistence import ServerPersistence
from ..persistence.snapshots import temporary_full_sync_path
from ..system.log import RedisLog

_CHUNK_BYTES: Final = 64 * 1024
_POLL_INTERVAL_S: Final = 0.1
_FREE_OLD_DATA_SLICE_S: Final = 0.002
#: The longest pause for compression after each piece from the socket. The primary drops a replica
#: that stops reading.
_COMPRESSION_PAUSE_MAX_S: Final = 0.05
#: Snapshots up to this size are validated by parsing them before the old data is deleted.
_PREVALIDATE_SNAPSHOT_MAX_BYTES: Final = 64 * 1024
_LOAD_FAILED_MESSAGE: Final = "Failed trying to load the MASTER synchronization DB"


class FullSyncReceiver:
    """Loads one snapshot at a time."""

    def __init__(self, plane: DataPlane, persistence: ServerPersistence, log: RedisLog) -> None:
        self._machine = plane.machine
        self._persistence = persistence
        self._disk = persistence.disk
        self._log = log
        #: Whether a complete snapshot is on disk, so that loading no longer depends on the primary.
        self.is_snapshot_on_disk = False

    async def load(
        self, transfer: SnapshotFraming, receive: Callable[[], Awaitable[bytes]], resync: FullResync
    ) -> bytes:
        """Receive and load the snapshot, and return the input that follows it.

        Raise LinkError or OSError on failure.
        """
        machine = self._machine
        replication = machine.replication
        replication.stats.reset_sync_progress(transfer.total_bytes or 0)
        size = "streamed" if transfer.total_bytes is None else f"{transfer.total_bytes} bytes"
        load_mode = machine.config.repl_diskless_load
        is_empty = not any(each.key_count() for each in machine.keyspace.existing_databases())
        is_direct = load_mode == "swapdb" or (load_mode == "on-empty-db" and is_empty)
        self._log.notice(
            f"MASTER <-> REPLICA sync: receiving {size} from master to "
            f"{'parser' if is_direct else 'disk'}"
        )
        chunks = _SnapshotChunks(transfer, self._wrap_with_byte_counter(receive))
        rdb_path = machine.config.dbfilename
        path = temporary_full_sync_path(rdb_path, process.current_pid())
        try:
            if is_direct:
                # The append-only file starts with the snapshot, so it is also needed on disk.
                file = path if machine.config.appendonly else None
                source = self._tee_to_file(file, chunks)
                size_bytes = transfer.total_bytes or 0
            else:
                size_bytes = await self._receive_to_file(path, chunks)
                self._validate_small_snapshot(path)
                self.is_snapshot_on_disk = True
                # Clients are still served from the old data during the fsync.
                file = path if await self._truncate_and_fsync(path, size_bytes) else None
                source = _read_file_chunks(path)
            # A member of a durable shard needs its old data for elections until the snapshot is
            # complete.
            keeps_old_data = load_mode == "swapdb" or (
                machine.replication.is_durable_member and self._has_memory_for_two_datasets()
            )
            load = self._load_and_swap if keeps_old_data else self._load_in_place
            async with aclosing(source) as parts:
                file = await load(parts, size_bytes, resync, file)
            is_kept = not machine.persistence.deletes_sync_files or files.exists(rdb_path)
            if file is not None and is_kept:
                await self._install_as_rdb_file(file, path, rdb_path)
        finally:
            self.is_snapshot_on_disk = False
            replication.set_incoming_snapshot_metadata({})
            self._disk.unlink_ignoring_errors(path)
        return chunks.trailing_input

    def _has_memory_for_two_datasets(self) -> bool:
        limit_bytes = self._machine.config.maxmemory
        return not limit_bytes or 2 * self._machine.keyspace.budget.used_bytes <= limit_bytes

    async def _tee_to_file(
        self, path: str | None, chunks: _SnapshotChunks
    ) -> AsyncGenerator[bytes]:
        """Yield the pieces, after writing each to the file."""
        disk = self._disk
        if path is None:
            descriptor = None
        else:
            with self._translate_disk_errors():
                descriptor = disk.create(path)
        try:
            async with aclosing(chunks.iter_chunks()) as parts:
                async for chunk in parts:
                    if descriptor is not None:
                        # Write synchronously. Writing to the page cache is about as fast as handing
                        # the data to a thread.
                        with self._translate_disk_errors():
                            disk.write_all(descriptor, chunk)
                    yield chunk
        finally:
            if descriptor is not None:
                disk.close(descriptor)

    @contextlib.contextmanager
    def _translate_disk_errors(self) -> Iterator[None]:
        """Report disk errors separately from connection errors, which are also OSErrors."""
        try:
            yield
        except OSError as failure:
            cluster = self._machine.cluster
            if cluster is not None:
                cluster.data_guard.on_disk_error(failure)
            raise LinkError(
                f"Cannot write the snapshot received from master: {failure.strerror}"
            ) from None

    @contextlib.contextmanager
    def _translate_parser_errors(self) -> Iterator[None]:
        """Refuse a snapshot that is corrupt, or that runs into a bug in the parser.

        Either way, the keys that have been loaded are discarded, so the node can keep running.
        """
        try:
            yield
        except CorruptSnapshotError as failure:
            hint = refused_keys.hint_for(self._machine, failure)
            raise SnapshotRefusedError(f"{_LOAD_FAILED_MESSAGE}: {failure}.{hint}") from None
        except Exception as failure:
            if isinstance(failure, MemoryError) or are_bugs_fatal():
                raise
            self._log.exception("Unexpected error while loading a snapshot", failure)
            raise SnapshotRefusedError(f"{_LOAD_FAILED_MESSAGE}: {failure!r}.") from None

    async def _receive_to_file(self, path: str, chunks: _SnapshotChunks) -> int:
        """Write the snapshot to a file, check that it is complete, and return its size."""
        check = IntegrityCheck(check_checksum=self._machine.config.rdbchecksum)
        size_bytes = 0
        async with aclosing(self._tee_to_file(path, chunks)) as parts:
            async for chunk in parts:
                check.feed(chunk)
                size_bytes += len(chunk)
        with self._translate_parser_errors():
            check.finish()
        return size_bytes

    async def _truncate_and_fsync(self, path: str, size_bytes: int) -> bool:
        """Truncate the file to the snapshot, and sync it to disk."""
        disk = self._disk

        def sync() -> None:
            descriptor = disk.open(path, os.O_RDWR)
            try:
                if files.size_of_open_file(descriptor) > size_bytes:
                    disk.truncate(descriptor, size_bytes)
                disk.sync(descriptor)
            finally:
                disk.close(descriptor)

        try:
            await threads.run_in_thread(sync)
            # Stop here if the node's primary was changed in the meantime, because clients may
            # already be writing to the old data.
            await trio.lowlevel.checkpoint_if_cancelled()
        except OSError as failure:
            self._log.warning(f"Cannot sync the snapshot received from master: {failure.strerror}")
            return False
        return True

    async def _install_as_rdb_file(self, file: str, path: str, rdb_path: str) -> None:
        """Install the received file as the RDB file. A failure doesn't affect the loaded data."""
        disk = self._disk

        def replace() -> None:
            if file != path:
                # The file is also the base of the append-only file, which never changes.
                disk.link(file, path)
            disk.rename(path, rdb_path)
            disk.sync_directory(os.path.dirname(rdb_path))

        try:
            await threads.run_in_thread(replace)
        except OSError as failure:
            self._log.warning(
                f"Cannot rename the snapshot received from master to {rdb_path}: {failure.strerror}"
            )

    def _wrap_with_byte_counter(
        self, receive: Callable[[], Awaitable[bytes]]
    ) -> Callable[[], Awaitable[bytes]]:
        stats = self._machine.replication.stats
        clock = self._machine.clock

        async def receive_counted() -> bytes:
            chunk = await receive()
            stats.record_full_sync_received(len(chunk), clock.unfrozen_now_ms)
            return chunk

        return receive_counted

    def _validate_small_snapshot(self, path: str) -> None:
        """Reject a small snapshot that is corrupt.

        The old data still exists at this point, and must not be deleted for such a snapshot.
        """
        machine = self._machine
        if files.size_of(path) > _PREVALIDATE_SNAPSHOT_MAX_BYTES:
            return
        probe = Keyspace(
            machine.keyspace.database_count, clustered=False, clock=machine.clock, rng=machine.rng
        )
        sink, reader = self._make_reader(probe, lambda _: None)
        with files.open_for_reading(path) as file:
            snapshot = file.read()
        with self._translate_parser_errors():
            reader.feed(snapshot)
            self._finish_reading(sink, reader)

    def _finish_reading(self, sink: KeyspaceSink, reader: SnapshotReader) -> None:
        """Raise CorruptSnapshotError unless this node can continue from the snapshot."""
        reader.finish()
        database = _stream_database(sink)
        if database >= self._machine.keyspace.database_count:
            reason = f"the stream continues in database {database}, so raise 'databases'"
            raise CorruptSnapshotError(reader.consumed_bytes, reason)

    async def _set_aside_diverged_writes(self, resync: FullResync) -> None:
        """Set aside the writes that the primary doesn't have. Raises LinkError if that fails."""
        cluster = self._machine.cluster
        replication = self._machine.replication
        if cluster is None:
            return
        if replication.history_in_own_shard() is None and cluster.total_key_count():
            # This node has changed shards, and its old primary may report that it has the keys.
            with trio.move_on_after(self._machine.config.cluster_node_timeout / 1000):
                while cluster.planning and cluster.planning.awaits_statuses():  # noqa: ASYNC110
                    await trio.sleep(_POLL_INTERVAL_S)
        guard = cluster.data_guard
        reason = "a full sync is about to replace them"
        source = history_up_to(replication.full_sync_source_lineage(resync), resync.offset)
        while True:
            # This node may have been promoted in the meantime.
            await trio.lowlevel.checkpoint_if_cancelled()
            if guard.prepare_to_discard_keys(reason, source=source):
                return
            if not guard.is_saving:
                raise LinkError("The full sync is postponed until the old data can be set aside.")
            saved = trio.Event()
            guard.call_after_saving(saved.set)
            try:
                await saved.wait()
            finally:
                guard.cancel_call(saved.set)

    def _make_reader(
        self, keyspace: Keyspace, load_function: Callable[[bytes], object]
    ) -> tuple[KeyspaceSink, SnapshotReader]:
        machine = self._machine
        sink = KeyspaceSink(
            keyspace,
            now_ms=machine.clock.now_ms,
            drop_expired=False,
            load_function=load_function,
            flags_of=declared_flags,
        )
        options = ReadOptions(
            collection_limits=machine.keyspace.encoding_limits,
            # A complete snapshot on disk has already been checked.
            check_checksum=machine.config.rdbchecksum and not self.is_snapshot_on_disk,
            database_count=keyspace.database_count,
            skips_refused_items=refused_keys.skips_refused_keys(machine),
        )
        return sink, SnapshotReader(options, sink)

    async def _load_in_place(
        self, chunks: AsyncIterator[bytes], total_bytes: int, resync: FullResync, file: str | None
    ) -> str | None:
        """Replace the data with the snapshot, which is also in `file`. See `_start_replicating`."""
        machine = self._machine
        await self._set_aside_diverged_writes(resync)
        self._log.notice("MASTER <-> REPLICA sync: Flushing old data")
        self._stop_persistence()
        if machine.replication.durable_hooks is not None:
            machine.replication.durable_hooks.on_data_dropped_for_full_sync()
        self._clear_data()
        machine.loading.begin(total_bytes, "primary")
        try:
            sink, file = await self._load(chunks, machine.keyspace, machine.functions, file)
        except BaseException:
            # Don't keep a partially loaded snapshot.
            self._clear_data()
            raise
        return self._start_replicating(resync, sink, file)

    async def _free_old_data(self) -> None:
        """Free the old data first, so that the node doesn't need memory for both datasets."""
        machine = self._machine
        garbage = machine.parts[NodeContext].lazy_free
        started_s = trio.current_time()
        while garbage.has_pending_objects or machine.snapshots.current_snapshot is not None:
            # Don't yield right away, so that loading a small snapshot is invisible to clients.
            machine.chores.run_next()
            if trio.current_time() - started_s >= _FREE_OLD_DATA_SLICE_S:
                await trio.lowlevel.checkpoint()
                started_s = trio.current_time()

    async def _load_and_swap(
        self, chunks: AsyncIterator[bytes], total_bytes: int, resync: FullResync, file: str | None
    ) -> str | None:
        """Like `_load_in_place`, but keep the old data until the snapshot is fully loaded."""
        machine = self._machine
        live_keyspace = machine.keyspace
        is_durable = machine.replication.is_durable_member
        if resync.replid == machine.replication.ids.replid or is_durable:
            machine.loading.begin_async_loading(total_bytes)
        else:
            # The old data has a different replication history, so it must not be served as the
            # primary's.
            machine.loading.begin(total_bytes, "primary")
        if old_mib := live_keyspace.budget.used_bytes >> 20:
            reason = (
                "this node votes in elections" if is_durable else "repl-diskless-load is swapdb"
            )
            self._log.warning(
                f"MASTER <-> REPLICA sync: The old data ({old_mib} MB) is kept until the new data "
                f"is loaded, because {reason}. This node needs memory for both, even above "
                "maxmemory."
            )
        new_keyspace = Keyspace(
            live_keyspace.database_count, live_keyspace.is_cluster_mode, machine.clock, machine.rng
        )
        new_keyspace.copy_access_metric_from(live_keyspace)
        functions = machine.functions.new_staging_set()
        try:
            with machine.parts[NodeContext].load_compressor.using_keyspace(new_keyspace):
                sink, file = await self._load(chunks, new_keyspace, functions, file)
                await self._set_aside_diverged_writes(resync)
        except BaseException:
            # A keyspace contains reference cycles, so dropping it doesn't free its keys.
            for database in new_keyspace.existing_databases():
                machine.parts[NodeContext].lazy_free.enqueue_removed_keys(database.clear())
            raise
        self._stop_persistence()
        self._clear_databases()
        live_keyspace.replace_keys_from(new_keyspace)
        machine.functions.replace_with(functions)
        return self._start_replicating(resync, sink, file)

    async def _load(
        self,
        chunks: AsyncIterator[bytes],
        keyspace: Keyspace,
        functions: Functions,
        file: str | None,
    ) -> tuple[KeyspaceSink, str | None]:
        """Load the snapshot. Return the sink, and `file` if it is synced and matches the data."""
        loading = self._machine.loading
        context = self._machine.parts[NodeContext]
        self._log.notice("MASTER <-> REPLICA sync: Loading DB in memory")
        sink, reader = self._make_reader(keyspace, functions.load_from_snapshot)
        self._machine.replication.set_incoming_snapshot_metadata(sink.aux_fields)
        try:
            if keyspace is self._machine.keyspace:
                await self._free_old_data()
            async for chunk in chunks:
                for start in range(0, len(chunk), _CHUNK_BYTES):
                    if reader.is_done:
                        break
                    part = chunk[start : start + _CHUNK_BYTES]
                    loaded_before = sink.loaded_count
                    with self._translate_parser_errors():
                        reader.feed(part)
                    loading.add_loaded_bytes(len(part))
                    await compress_loaded_values(
                        context, math.inf if self.is_snapshot_on_disk else _COMPRESSION_PAUSE_MAX_S
                    )
                    await self._yield_with_key_load_delay(
                        sink.loaded_count - loaded_before, is_last=reader.is_done
                    )
            with self._translate_parser_errors():
                self._finish_reading(sink, reader)
            if file is not None and not self.is_snapshot_on_disk:
                is_durable = await self._truncate_and_fsync(file, reader.consumed_bytes)
                file = file if is_durable else None
        except SnapshotRefusedError:
            raise
        except BaseException:
            self._log.warning(
                "Internal error in RDB reading: the snapshot is truncated at offset "
                f"{loading.loaded_bytes}"
            )
            raise
        finally:
            reader.close()
            loading.end()
        with self._translate_disk_errors():
            refused_keys.preserve_refused_keys(self._machine, self._disk, sink, reader.version)
        # A restart must not depend on skipping the same keys again.
        return sink, None if sink.refused_items else file

    def _start_replicating(
        self, resync: FullResync, sink: KeyspaceSink, file: str | None
    ) -> str | None:
        """Start replicating from the snapshot's offset. Return the final path of `file`, if any."""
        machine = self._machine
        for warning in sink.warnings():
            self._log.warning(warning)
        machine.persistence.on_snapshot_loaded(
            sink.loaded_count, sink.expired_keys, sink.aux_fields
        )
        machine.replication.on_full_sync_loaded(resync, _stream_database(sink))
        if sink.refused_items:
            machine.keyspace.record_local_change()
        # Do this before clients can write, because the old AOF is older than the snapshot.
        return self._persistence.restart_aof(file)

    async def _yield_with_key_load_delay(self, keys: int, *, is_last: bool) -> None:
        """Let other tasks run, and apply `key-load-delay` (for tests), which may change anytime."""
        if not is_last:
            # The last chunk doesn't yield, so a small snapshot loads without clients seeing an
            # error.
            await trio.lowlevel.checkpoint()
        delay_s = keys * self._machine.config.key_load_delay / 1e6
        while delay_s > 0 and self._machine.config.key_load_delay > 0:
            await trio.sleep(min(delay_s, _POLL_INTERVAL_S))
            delay_s -= _POLL_INTERVAL_S

    def _stop_persistence(self) -> None:
        """Stop writing the old data to files, which could otherwise replace the new data."""
        state = self._machine.persistence
        if state.is_saving:
            self._log.notice("Stopping the snapshot: the replica is about to load a new data set.")
            state.files.stop_saving()
        self._persistence.suspend_aof_for_full_sync()

    def _clear_data(self) -> None:
        self._machine.functions.clear()
        self._clear_databases()
        self._machine.parts[NodeContext].compression.discard_dictionary()

    def _clear_databases(self) -> None:
        machine = self._machine
        machine.replication.on_data_dropped()
        garbage = machine.parts[NodeContext].lazy_free
        for database in machine.keyspace.existing_databases():
            garbage.enqueue_removed_keys(database.clear())
        machine.keyspace.effects.record_flush(-1)
        machine.keyspace.effects.deliver()


def _stream_database(sink: KeyspaceSink) -> int:
    """Return the database that was selected in the stream when the snapshot was taken."""
    return max(parse_integer(sink.aux_fields.get(b"repl-stream-db", b"0")) or 0, 0)


async def _read_file_chunks(path: str) -> AsyncGenerator[bytes]:
    with files.open_for_reading(path) as file:
        while chunk := file.read(_CHUNK_BYTES):
            yield chunk


class _SnapshotChunks:
    """Extracts a snapshot from the input: a number of bytes, or everything up to an end marker."""

    def __init__(self, transfer: SnapshotFraming, receive: Callable[[], Awaitable[bytes]]) -> None:
        self._remaining_bytes = transfer.total_bytes
        self._eof_mark = transfer.eof_mark
        self._receive = receive
        self._possible_eof_mark_prefix = b""
        self._is_complete = False
        #: The input after the snapshot.
        self.trailing_input = b""

    async def iter_chunks(self) -> AsyncGenerator[bytes]:
        """Yield the remaining chunks."""
        while not self._is_complete:
            chunk = await self._receive()
            chunk = (
                self._cut_at_eof_mark(chunk)
                if self._remaining_bytes is None
                else self._cut_at_length(chunk)
            )
            if chunk:
                yield chunk

    def _cut_at_length(self, chunk: bytes) -> bytes:
        assert self._remaining_bytes is not None
        taken = chunk[: self._remaining_bytes]
        self._remaining_bytes -= len(taken)
        if not self._remaining_bytes:
            self._is_complete = True
            self.trailing_input = chunk[len(taken) :]
        return taken

    def _cut_at_eof_mark(self, chunk: bytes) -> bytes:
        data = self._possible_eof_mark_prefix + chunk
        index = data.find(self._eof_mark)
        if index >= 0:
            self._is_complete = True
            self.trailing_input = data[index + EOF_MARK_BYTES :]
            return data[:index]
        keep = min(len(data), EOF_MARK_BYTES - 1)
        self._possible_eof_mark_prefix = data[len(data) - keep :]
        return data[: len(data) - keep]
