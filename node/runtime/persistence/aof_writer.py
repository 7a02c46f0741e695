"""Append to the current incremental file of the AOF, and decide when to sync it.

* A client's write is in the file before the reply is sent. With `appendfsync always`, it is also
  synced to disk.
* Every write is enclosed in checksum lines. See `formats/aof_checksums.py`.
* If a write fails, the data is kept and written later. Until then, the node rejects writes.
* Writes may wait for a running fsync, but only up to `AOF_BUFFER_MAX_BYTES`. Beyond that they go to
  the file, and the operating system blocks the node if the disk can't keep up.

Data passes through these stages. Each of them can hold different data at the same time.

| Stage | Field | Left by |
|---|---|---|
| Buffered | `buffer` | `flush`, which adds the checksum lines |
| Unwritten | `_unwritten_chunks` | A complete write, usually in the same `flush` |
| Written | `_needs_fsync` | `_apply_fsync_policy`, which calls `sync_now` or requests an fsync |
| Waiting for the thread | `is_fsync_requested` | `start_fsync`, which `AofSyncer` calls |
| Being synced | `is_syncing` | `finish_fsync` |

An *AOF position* counts all bytes that `buffer` has ever received, across all files.
"""

import zlib
from typing import Final

from attrs import frozen

from ...core import WriteThrough
from ...dispatch.debug_switches import DebugSwitches
from ...dispatch.request_stats import RequestStats
from ...formats.aof_checksums import OPENING_LINE_FORMAT, RunningChecksum
from ...machine import Machine
from ...persistence.aof_buffer import AofBuffer
from ...persistence.aof_positions import StreamPosition
from ...persistence.aof_postponement import AofWritePostponer
from ...persistence.status import AOF_BUFFER_MAX_BYTES, AofState
from ...platforms import clocks, files
from ...resp.encoder import join_small_chunks
from ..system.disk import Disk, FatalDiskError, fatal_fsync_error

_SYNC_EVERY_S: Final = 1.0
#: Faster writes are not recorded in the latency history, whatever its threshold.
_LATENCY_RECORD_MIN_NS: Final = 1_000_000
#: Up to this size, joining the chunks of a write is cheaper than more system calls.
_COPIED_CHUNK_MAX_BYTES: Final = 64 * 1024


@frozen
class FsyncCoverage:
    """How much had been written when a background fsync started."""

    aof_position: int
    repl_offset: int
    #: The `started_file_count` of the file. The remaining fields only apply to that file.
    file_number: int
    file_bytes: int
    stream_position: StreamPosition | None


class AofWriter:
    """The end of one node's AOF."""

    def __init__(self, machine: Machine, disk: Disk) -> None:
        self._machine = machine
        self._persistence_state = machine.persistence
        self.disk = disk
        self._debug_switches = machine.parts[DebugSwitches]
        self._write_postponer = AofWritePostponer(self._persistence_state, machine.log)

        # The current file
        #: None while the node doesn't write an AOF.
        self.descriptor: int | None = None
        self.file_bytes = 0
        #: Covers the file, including the unwritten data.
        self._checksum = RunningChecksum()
        #: The last stream positions in the file, and in its synced part. See `aof_positions.py`.
        self.written_stream_position: StreamPosition | None = None
        self.synced_stream_position: StreamPosition | None = None

        # The stages
        self.buffer = AofBuffer(machine.clock)
        self._unwritten_chunks: list[bytes] = []
        self._unwritten_bytes = 0
        #: The AOF position and the replication offset after the last complete write.
        self.written_aof_position = 0
        self._written_repl_offset = 0
        self._needs_fsync = False
        self.is_fsync_requested = False
        self.is_syncing = False

        # The next fsync
        #: Earlier files, which must be synced before they are closed.
        self.old_descriptors_to_sync: list[int] = []
        #: The directory to sync, until the manifest that lists the current file is on disk.
        self.unsynced_directory: str | None = None
        self._last_sync_s = clocks.monotonic()
        #: Whether `appendfsync always` also uses background fsyncs, with replies held until they
        #: finish. Writes are buffered during such an fsync, and the next one covers them all.
        self.holds_replies_until_fsync = False

    def switch_to_file(self, descriptor: int, checksum: RunningChecksum | None = None) -> None:
        """Append to another file. `checksum` covers its contents, if it has any."""
        if self.descriptor is not None:
            self.old_descriptors_to_sync.append(self.descriptor)
            self.is_fsync_requested = True
        self._needs_fsync = False
        self._checksum = checksum or RunningChecksum()
        self.descriptor = descriptor
        self.file_bytes = files.size_of_open_file(descriptor)
        self._last_sync_s = clocks.monotonic()
        self.written_stream_position = None
        self.synced_stream_position = None
        self.buffer.start_file()
        self.buffer.writes_timestamps = self._machine.config.aof_timestamp_enabled

    # --- writing --------------------------------------------------------------------------------

    @property
    def pending_bytes(self) -> int:
        """The size of the data that is not in the file yet."""
        return self._unwritten_bytes + self.buffer.size_bytes

    def flush(self, *, force: bool = False) -> None:
        """Write the buffer before replies are sent and from a timer. May raise FatalDiskError."""
        descriptor = self.descriptor
        if descriptor is None:
            return
        policy = self._persistence_state.fsync_policy
        in_thread = self._should_fsync_in_thread(policy, force)
        if self.buffer.is_empty and not self._unwritten_chunks:
            # Data that is waiting for the fsync thread isn't on disk yet either.
            must_overtake_thread = (
                self._persistence_state.must_fsync_always
                and force
                and (self.is_fsync_requested or self.is_syncing)
            )
            if (must_overtake_thread or self._needs_fsync) and policy != "no":
                self._apply_fsync_policy(descriptor, policy, in_thread)
            return
        if self.is_syncing and not force and self.pending_bytes <= AOF_BUFFER_MAX_BYTES:
            if in_thread:
                return
            if policy == "everysec" and self._write_postponer.should_postpone(clocks.monotonic()):
                return
        self._write_postponer.on_postponed_data_written()
        if drained := self.buffer.drain():
            self._add_write(drained)
        if self._write(descriptor, policy):
            self._needs_fsync = True
            if policy != "no":
                self._apply_fsync_policy(descriptor, policy, in_thread)

    def append_empty_write(self, descriptor: int) -> None:
        """Add a closing line that covers the file, which the caller has just synced."""
        self.record_synced_size(self.file_bytes)
        self._add_write([])
        self._write(descriptor, "no")

    def _add_write(self, chunks: list[bytes]) -> None:
        parts = self._checksum.add_write(chunks)
        size_bytes = sum(map(len, parts))
        if size_bytes <= _COPIED_CHUNK_MAX_BYTES:
            self._unwritten_chunks.append(b"".join(parts))
        else:
            self._unwritten_chunks += join_small_chunks(parts)
        self._unwritten_bytes += size_bytes

    def _write(self, descriptor: int, policy: str) -> bool:
        """Write the unwritten data. Return False if some of it couldn't be written."""
        timer = self._machine.timer
        chunks = self._unwritten_chunks
        if delay_us := self._debug_switches.aof_write_delay_us:
            self._machine.process.sleep(delay_us / 1e6)
        started_ns = timer()
        written = 0
        expected = 0
        error = ""
        try:
            for chunk in chunks:
                expected += len(chunk)
                written += self.disk.write(descriptor, chunk)
                if written != expected:
                    break
        except OSError as failure:
            error = failure.strerror or str(failure)
        return self._finish_write(descriptor, policy, written, error, timer() - started_ns)

    def _finish_write(
        self, descriptor: int, policy: str, written: int, error: str, elapsed_ns: int
    ) -> bool:
        """Record an attempt to write the unwritten data, and return whether it was complete."""
        buffer = self.buffer
        if error:
            self._machine.log.recurring_warning(f"Error writing to the AOF file: {error}")
        if elapsed_ns >= _LATENCY_RECORD_MIN_NS:
            self._machine.parts[RequestStats].latency.record_duration(
                "aof-write", elapsed_ns // 1_000_000
            )
            if self.is_syncing and policy == "everysec":
                self._write_postponer.record_write_during_fsync(
                    elapsed_ns // 1_000_000, clocks.monotonic()
                )
        if written != self._unwritten_bytes:
            self._on_short_write(descriptor, written, error, policy)
            return False
        self._unwritten_chunks.clear()
        self._unwritten_bytes = 0
        self.file_bytes += written
        state = self._persistence_state
        state.aof_bytes += written
        self.written_aof_position = buffer.total_drained_bytes
        self._written_repl_offset = self._machine.replication.offset
        self.written_stream_position = buffer.last_recorded_position
        if state.aof_write_error is not None:
            self._machine.log.warning("AOF write error looks solved. The server can write again.")
            state.aof_write_error = None
            state.update_write_rejection()
        return True

    def _on_short_write(self, descriptor: int, written: int, error: str, policy: str) -> None:
        if written:
            self._machine.log.recurring_warning("Short write while writing to the AOF file")
            error = error or "No space left on device"
            try:
                self.disk.truncate(descriptor, self.file_bytes)
                written = 0
            except OSError as failure:
                self._machine.log.recurring_warning(
                    "Could not remove short write from the append-only file. Redis may refuse to "
                    f"load the AOF the next time it starts. ftruncate: {failure.strerror}"
                )
        # No client waits for an empty write, so a node can start on a full disk and serve reads.
        has_commands = self.written_aof_position != self.buffer.total_drained_bytes
        if policy == "always" and has_commands:
            raise FatalDiskError(
                "Can't recover from AOF write error when the AOF fsync policy is 'always'. "
                "Exiting..."
            )
        if written:
            self._unwritten_chunks = [b"".join(self._unwritten_chunks)[written:]]
            self._unwritten_bytes -= written
        self.file_bytes += written
        self._persistence_state.aof_bytes += written
        self._persistence_state.aof_write_error = error
        self._persistence_state.update_write_rejection()

    # --- writes by the core -----------------------------------------------------------------------

    def prepare_write_through(self, through: WriteThrough, database: int) -> bool:
        """Let the core append to the current file, unless a write needs more than that."""
        policy = self._persistence_state.fsync_policy
        if policy != "no":
            through.deadline_ns = int((self._last_sync_s + _SYNC_EVERY_S) * 1e9)
        if (
            self.descriptor is None
            or policy == "always"
            or self.is_syncing
            or self.is_fsync_requested
            or self._unwritten_chunks
            or self._debug_switches.aof_write_delay_us
            or not self.buffer.prepare_write_through(through, database)
        ):
            return False
        through.descriptor = self.descriptor
        # PERFORMANCE: unless a test has replaced the disk, a write needs no Python.
        through.write_file = files.write if type(self.disk) is Disk else self.disk.write
        through.file_bytes = self._checksum.size_bytes
        through.checksum = self._checksum.value
        through.update_checksum = zlib.crc32
        through.opening_line_format = OPENING_LINE_FORMAT
        through.closing_line_format = self._checksum.closing_line_format
        return True

    def on_written_through(self, through: WriteThrough) -> None:
        """Account for the core's writes. Only the last one can have been slow or incomplete."""
        state = self._persistence_state
        is_timer_needed = not self._needs_fsync
        size_bytes = through.file_bytes - self._checksum.size_bytes
        self.buffer.on_written_through(size_bytes, through.offset)
        self._checksum.size_bytes = through.file_bytes
        self._checksum.value = through.checksum
        self._needs_fsync = True
        # Count the earlier writes here, and finish the last one like a write of `flush`.
        self._unwritten_chunks = [through.last_record]
        self._unwritten_bytes = len(through.last_record)
        self.file_bytes += size_bytes - self._unwritten_bytes
        state.aof_bytes += size_bytes - self._unwritten_bytes
        failure = through.last_failure
        is_written = self._finish_write(
            through.descriptor,
            state.fsync_policy,
            through.last_written_bytes,
            "" if failure is None else failure.strerror or str(failure),
            through.last_duration_ns,
        )
        if is_timer_needed or not is_written:
            self.buffer.on_pending_data()

    # --- syncing ----------------------------------------------------------------------------------

    def next_fsync_s(self) -> float | None:
        """Return the monotonic time at which `flush` has to start an fsync, if it has to."""
        is_needed = self._needs_fsync and self._persistence_state.fsync_policy != "no"
        if not is_needed or self.descriptor is None:
            return None
        return self._last_sync_s + _SYNC_EVERY_S

    def _should_fsync_in_thread(self, policy: str, force: bool) -> bool:
        """Return whether each write is synced by the fsync thread."""
        if self.buffer.shard_stream is not None:
            return policy == "always" and not force
        # Outside of durable shards, a replica acknowledges data immediately, so it can't defer the
        # fsync.
        return self.holds_replies_until_fsync and not self._machine.replication.is_replica

    def _apply_fsync_policy(self, descriptor: int, policy: str, in_thread: bool) -> None:
        """Apply `appendfsync`: sync now, request a background fsync, or do nothing."""
        is_too_soon = self.is_syncing or clocks.monotonic() - self._last_sync_s < _SYNC_EVERY_S
        if policy == "everysec" and is_too_soon:
            return
        is_exempt = (
            self._machine.config.no_appendfsync_on_rewrite and self.buffer.shard_stream is None
        )
        if is_exempt and self._persistence_state.background_save is not None:
            return
        if policy == "always" and not in_thread:
            started_ns = self._machine.timer()
            self.sync_now(descriptor)
            self._machine.parts[RequestStats].latency.record_duration(
                "aof-fsync-always", (self._machine.timer() - started_ns) // 1_000_000
            )
        else:
            self._needs_fsync = False
            self._last_sync_s = clocks.monotonic()
            self.is_fsync_requested = True

    def sync_now(self, descriptor: int) -> None:
        """Call fsync in the main thread. Raises FatalDiskError."""
        try:
            self.sync_file_and_directory(descriptor)
        except OSError as failure:
            raise fatal_fsync_error(failure.strerror) from None
        self._needs_fsync = False
        self._last_sync_s = clocks.monotonic()
        self.synced_stream_position = self.written_stream_position
        self.record_synced_size(self.file_bytes)
        self._record_fsync_result(None, self.written_aof_position, self._written_repl_offset)

    def record_synced_size(self, size_bytes: int) -> None:
        """Record how much of the current increment is on disk, for the next closing lines."""
        self._checksum.synced_bytes = max(self._checksum.synced_bytes, size_bytes)

    def sync_file_and_directory(self, descriptor: int) -> None:
        """Sync a file, and the manifest that names it. Raises OSError."""
        self.disk.sync(descriptor)
        if self.unsynced_directory is not None:
            self.disk.sync_directory(self.unsynced_directory)
            self.unsynced_directory = None

    def require_another_fsync(self) -> None:
        """Sync the file again, even if nothing more is written to it."""
        self._needs_fsync = True
        self.buffer.on_pending_data()

    def start_fsync(self) -> FsyncCoverage:
        """Record that the requested fsync starts. Pass the result to `finish_fsync`."""
        self.is_fsync_requested = False
        self.is_syncing = True
        self._persistence_state.pending_fsyncs += 1
        return FsyncCoverage(
            aof_position=self.written_aof_position,
            repl_offset=self._written_repl_offset,
            file_number=self.buffer.started_file_count,
            file_bytes=self.file_bytes,
            stream_position=self.written_stream_position,
        )

    def finish_fsync(self, coverage: FsyncCoverage, error: str | None) -> None:
        """Record the result of a background fsync. May raise FatalDiskError."""
        self.is_syncing = False
        self._persistence_state.pending_fsyncs -= 1
        self._record_fsync_result(error, coverage.aof_position, coverage.repl_offset)
        if error is None and coverage.file_number == self.buffer.started_file_count:
            self.synced_stream_position = coverage.stream_position
            self.record_synced_size(coverage.file_bytes)
            self.unsynced_directory = None

    def _record_fsync_result(self, error: str | None, aof_position: int, repl_offset: int) -> None:
        state = self._persistence_state
        if error is not None and state.fsync_policy == "always":
            raise fatal_fsync_error(error)
        if self.descriptor is None:
            return  # The file was closed in the meantime, so no later fsync could clear an error.
        if error is not None:
            self.require_another_fsync()
            self._machine.log.recurring_warning(f"Fail to fsync the AOF file: {error}.")
        elif aof_position > state.fsynced_aof_position:
            # An equal position may predate a full sync, and have an offset of the former history.
            self.record_durable(aof_position, repl_offset)
        if error != state.aof_sync_error:
            state.aof_sync_error = error
            state.update_write_rejection()

    def record_durable(self, aof_position: int, repl_offset: int) -> None:
        """Record how much data is durable. Nothing is durable until the first rewrite finishes."""
        state = self._persistence_state
        if state.aof_state is AofState.ON and aof_position >= state.fsynced_aof_position:
            state.fsynced_aof_position = aof_position
            state.fsynced_repl_offset = repl_offset
            state.on_aof_synced()

    def close(self) -> None:
        """Close all files, and discard the pending data and the errors of those files."""
        for descriptor in self.old_descriptors_to_sync:
            files.close(descriptor)
        self.old_descriptors_to_sync.clear()
        if self.descriptor is not None:
            files.close(self.descriptor)
            self.descriptor = None
        self._unwritten_chunks = []
        self._unwritten_bytes = 0
        self.buffer.drain()
        self._persistence_state.aof_write_error = None
        self._persistence_state.aof_sync_error = None
        self._persistence_state.update_write_rejection()
