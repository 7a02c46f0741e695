"""Atomic slot migration: copies all keys of some slots, then transfers ownership in one step.

The source serves the slots until the handover. Its runtime sends the data
(`runtime/cluster/slot_transfer`), and the target receives it via CLUSTER SYNCSLOTS, which is
implemented here.

If either node fails before the handover is granted, the job simply fails: the source still has all
data, and the target discards what it received. A granted handover can't be rolled back, so the
source must then find out whether the target took the slots. Durable shards use a different handover
protocol; see `handover`.
"""

from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from ...gossip import commands
from ...gossip.epoch_reservations import EPOCH_IN_USE_ERROR
from ..callbacks import do_nothing
from ..cluster.cluster import Cluster
from ..dispatch.chore_waits import ChoreWait
from ..dispatch.clients import Clients
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.holds import RequestHolds
from ..dispatch.session import Session
from ..errors import CommandError
from ..features.eviction import Eviction
from ..features.maintenance import MaintenanceNotifier
from ..formats.rdb import RdbDialect
from ..persistence.status import Persistence
from ..protocol_events import MigrationStepped
from ..resp.encoder import OK
from .checks import check_can_start_migration, check_importable, try_again_error
from .exports import SlotExport
from .import_sessions import ImportSessionFeature, ImportThrottleWait, close_after_next_request
from .imports import SlotImport
from .jobs import (
    CANCELLED_MESSAGE,
    DEMOTED_MESSAGE,
    FLUSHED_MESSAGE,
    SLOTS_NO_LONGER_OWNED_MESSAGE,
    WRITES_PAUSED_MESSAGE,
    JobEndedError,
    JobLog,
    JobState,
    MigrationDirection,
    SlotMigrationJob,
)
from .valkey import ValkeyImportHandler

_MAX_FINISHED_JOBS: Final = 1000
#: A source that has been silent for this long is considered lost.
_SOURCE_TIMEOUT_MS: Final = 60_000
_HANDOVER_UNCONFIRMED_MESSAGE: Final = (
    "The target did not confirm that it took over the slots, so they stay on this node"
)
_AOF_FAILURE_MESSAGE: Final = "The target cannot write its AOF; see its log"
_NO_SUCH_JOB: Final = CommandError(b"ERR No such slot migration job")


class SlotTransport(Protocol):
    """The runtime interface for running migration jobs."""

    def start_job(self, job: SlotMigrationJob) -> None:
        """Start an export, or ask the source of an import to start one."""


class SlotMigrationCoordinator:
    """Coordinates the slot migrations of one node."""

    def __init__(
        self,
        context: NodeContext,
        clients: Clients,
        gate: Gate,
        holds: RequestHolds,
        eviction: Eviction,
        maintenance: MaintenanceNotifier,
        persistence: Persistence,
        cluster: Cluster,
    ) -> None:
        self._context = context
        self._clients = clients
        self._gate = gate
        self._request_holds = holds
        self._eviction = eviction
        self._maintenance_notifier = maintenance
        self._persistence = persistence
        self._cluster = cluster
        self.job_log = JobLog(_MAX_FINISHED_JOBS)
        #: None until a runtime is attached.
        self._transport: SlotTransport | None = None
        self._exports: dict[SlotMigrationJob, SlotExport] = {}
        self._imports: dict[SlotMigrationJob, SlotImport] = {}
        #: The connection from the source of each import.
        self._source_sessions: dict[SlotMigrationJob, Session] = {}
        #: Sources that send commands instead of chunks.
        self._valkey_import_handlers: dict[SlotMigrationJob, ValkeyImportHandler] = {}
        #: The job whose slots are being reassigned by the current call.
        self._job_changing_slot_owner: SlotMigrationJob | None = None

    def set_transport(self, transport: SlotTransport) -> None:
        """Attach the runtime."""
        self._transport = transport

    def _run_cluster_command(self, request: commands.Request) -> commands.CommandResult:
        return self._cluster.run_command(request)

    # --- requests from operators ------------------------------------------------------------------

    def check_exportable(self) -> None:
        """Raise CommandError if this node cannot export slots."""
        check_can_start_migration(self._cluster, self._context.config)
        if (
            self._cluster.durable_shard.is_durable_mode_on
            and not self._cluster.durable_shard.may_serve()
        ):
            raise CommandError(b"ERR The durable shard of this node has no majority")

    @property
    def is_migrating(self) -> bool:
        """Whether any slots are being migrated to or from this node."""
        return any(not job.has_ended for job in self.job_log.jobs)

    def new_job_name(self) -> str:
        """Return a random name for a job or a task."""
        return f"{self._context.rng.getrandbits(160):040x}"

    def start_exports(self, moves: Sequence[tuple[Sequence[tuple[int, int]], str]]) -> None:
        """Start an export for each (ranges, target ID) pair. The caller must validate them."""
        for ranges, target_id in moves:
            self.start_export(ranges, target_id, self.new_job_name())

    def start_export(
        self, ranges: Sequence[tuple[int, int]], target_id: str, name: str, task_id: str = ""
    ) -> SlotMigrationJob:
        """Start sending slots to the target. The caller must validate them."""
        assert self._transport is not None
        my_id, now_ms = self._cluster.routing_state.my_id, self._context.clock.unfrozen_now_ms
        job = SlotMigrationJob(
            name, MigrationDirection.EXPORT, ranges, my_id, target_id, now_ms, JobState.CONNECTING
        )
        job.task_id = task_id
        self.job_log.add(job)
        self._context.log.notice(
            f"Slot migration {job.name} of {job.ranges_text} to {target_id} started"
        )
        self._maintenance_notifier.announce_migrating(job.slots)
        self._transport.start_job(job)
        return job

    def request_import(
        self, ranges: Sequence[tuple[int, int]], source_id: str, task_id: str
    ) -> SlotMigrationJob:
        """Ask the source to send slots to this node. The caller must validate them."""
        assert self._transport is not None
        job = self._new_import_job(self.new_job_name(), source_id, ranges)
        job.task_id = task_id
        self.job_log.add(job)
        self._transport.start_job(job)
        return job

    def _new_import_job(
        self, name: str, source_id: str, ranges: Sequence[tuple[int, int]]
    ) -> SlotMigrationJob:
        my_id, now_ms = self._cluster.routing_state.my_id, self._context.clock.unfrozen_now_ms
        return SlotMigrationJob(
            name, MigrationDirection.IMPORT, ranges, source_id, my_id, now_ms, JobState.REQUESTED
        )

    def slots_being_exported(self) -> set[int]:
        """Return the slots that are being exported."""
        return {
            slot
            for job in self.job_log.active_jobs(MigrationDirection.EXPORT)
            for slot in job.slots
        }

    def cancel_all_exports(self) -> bool:
        """Cancel all exports that can still be canceled. Return False if there are no exports."""
        jobs = self.job_log.active_jobs(MigrationDirection.EXPORT)
        for job in jobs:
            self.cancel(job, CANCELLED_MESSAGE)
        return bool(jobs)

    def cancel(self, job: SlotMigrationJob, message: str) -> bool:
        """Cancel an active or failed job; return False if the target may have taken the slots."""
        if job.state is JobState.GRANTED:
            return False
        if job.state is JobState.FAILED:
            self._set_state(job, JobState.CANCELLED)
            job.error_message = message
        else:
            self._end_job(job, JobState.CANCELLED, message)
        return True

    # --- cluster events ---------------------------------------------------------------------------

    def on_slots_moved(self, slots: Sequence[int], owner_id: str | None) -> None:
        """Finish or fail the jobs whose slots have a new owner."""
        if not self.is_migrating:
            return
        moved = set(slots)
        for job in self.job_log.jobs:
            if job.state is JobState.GRANTED and owner_id == job.target_id:
                self._cluster.data_guard.record_exported_slots(moved.intersection(job.slots))
            if job.has_ended or job is self._job_changing_slot_owner or moved.isdisjoint(job.slots):
                continue
            if job.direction is MigrationDirection.IMPORT:
                if owner_id != job.source_id:
                    self.fail_job(job, SLOTS_NO_LONGER_OWNED_MESSAGE)
            elif job.state is JobState.GRANTED and job.target_shard_id:
                # The job only ends with a shard record, but clients can be resumed now.
                self.release_export_resources(job)
                self._cluster.durable_shard.request_tick()
            elif job.state is JobState.GRANTED and owner_id == job.target_id:
                self._end_job(job, JobState.SUCCESS, "")
            elif owner_id != job.source_id:
                self._end_job(job, JobState.FAILED, SLOTS_NO_LONGER_OWNED_MESSAGE)

    def on_demoted(self) -> None:
        """Fail all active jobs, because this node has become a replica."""
        for job in self.job_log.jobs:
            if not job.has_ended and job is not self._job_changing_slot_owner:
                self._end_job(job, JobState.FAILED, DEMOTED_MESSAGE)

    def on_tick(self) -> None:
        """Fail imports whose source has timed out, or whose keys can't be written to the AOF."""
        now_ms = self._context.clock.unfrozen_now_ms
        for job in [*self._imports]:
            # Count any input as activity, because a large value can take longer than the timeout to
            # arrive.
            if now_ms - self._source_sessions[job].last_request_ms > _SOURCE_TIMEOUT_MS:
                self.fail_job(job, "The source stopped responding")
            elif self._persistence.is_aof_buffer_full:
                self.fail_job(job, _AOF_FAILURE_MESSAGE)
        for source in [*self._valkey_import_handlers.values()]:
            source.on_tick(now_ms)

    # --- ending jobs ------------------------------------------------------------------------------

    def fail_job(self, job: SlotMigrationJob, message: str) -> None:
        """Mark an active job as failed."""
        self._end_job(job, JobState.FAILED, message)

    def _end_job(self, job: SlotMigrationJob, state: JobState, message: str) -> None:
        if job.has_ended:
            return
        self.set_active_job_state(job, state)
        job.error_message = message
        job.unacknowledged_bytes = 0
        if job.direction is MigrationDirection.EXPORT:
            self.release_export_resources(job)
        else:
            self._valkey_import_handlers.pop(job, None)
            staged = self._imports.pop(job, None)
            self._source_sessions.pop(job, None)
            if staged is not None:
                staged.close()
                self._cluster.slot_trimmer.delete_slot_keys(job.slots)
        text = f"Slot migration {job.name} of {job.ranges_text}: {state.value}. {message}"
        (self._context.log.notice if state is JobState.SUCCESS else self._context.log.warning)(
            text.strip()
        )
        job.stop_callback()

    def set_active_job_state(self, job: SlotMigrationJob, state: JobState) -> None:
        """Set the state of a job. Raise JobEndedError if it has already ended."""
        if job.has_ended:
            raise JobEndedError
        self._set_state(job, state)

    def _set_state(self, job: SlotMigrationJob, state: JobState) -> None:
        job.previous_state, job.state = job.state, state
        job.updated_ms = self._context.clock.unfrozen_now_ms
        self._context.observers.notify(MigrationStepped(state.value, job.source_id, job.target_id))

    def reserve_epoch(self, job: SlotMigrationJob) -> str | None:
        """Ask a majority for `job.handover_epoch`, choosing it if necessary.

        Return None once it's granted. Until then, return the reason for the delay.
        """
        answer: commands.CommandResult = commands.Done(job.handover_epoch)
        if not job.handover_epoch:
            answer = self._run_cluster_command(commands.ProposeHandoverEpoch())
        if not isinstance(answer, commands.Refused):
            job.handover_epoch = self._int_result_or_raise(answer)
            answer = self._run_cluster_command(
                commands.ReserveEpoch(job.handover_epoch, job.source_id)
            )
        if answer is EPOCH_IN_USE_ERROR:
            job.handover_epoch = 0
        return answer.error_message if isinstance(answer, commands.Refused) else None

    # --- the source side, called by the runtime ---------------------------------------------------

    def start_reading_slots(
        self, job: SlotMigrationJob, dialect: RdbDialect = RdbDialect.REDIS
    ) -> SlotExport:
        """Start reading the slots, serializing values in the target's `dialect`."""
        self.set_active_job_state(job, JobState.SNAPSHOTTING)
        self._cluster.slot_trimmer.propagate_pending(job.slots)
        export = SlotExport(
            self._context, job.slots, lambda: self.fail_job(job, FLUSHED_MESSAGE), dialect
        )
        self._exports[job] = export
        return export

    @property
    def handover_pause_max_s(self) -> float:
        """How long requests may be paused while the final changes are sent."""
        return self._context.config.cluster_slot_migration_write_pause_timeout / 1000

    def pause_slot_requests(self, job: SlotMigrationJob) -> bool:
        """Pause all requests for the slots. Return False if MIGRATE currently has keys locked."""
        if self._request_holds.are_keys_locked:
            return False
        self.set_active_job_state(job, JobState.PAUSED)
        # A durable shard rejects requests as soon as it gives up the slots, before the target owns
        # them, so hold those too.
        self._request_holds.hold_slots(
            job.slots, before_checks=self._cluster.durable_shard.controls_slot_ownership
        )
        return True

    @property
    def _are_writes_paused(self) -> bool:
        """Whether slots must stay where they are, for example during a manual failover.

        The successor takes over at the offset of the pause, so it would miss a later handover.
        """
        return self._request_holds.strictest_pause_mode() is not None

    def grant_handover(self, job: SlotMigrationJob, limit_ms: int) -> str | None:
        """Allow the target to take the slots, after which the job can only wait for the result.

        If that isn't possible at the moment, return the reason.
        """
        reason = WRITES_PAUSED_MESSAGE if self._are_writes_paused else self.reserve_epoch(job)
        if reason is not None:
            return reason
        self.set_active_job_state(job, JobState.GRANTED)
        self._run_cluster_command(
            commands.FreezeOwnConfigEpoch(self._context.clock.monotonic_ms + limit_ms)
        )
        return None

    def withdraw_handover_grant(self, job: SlotMigrationJob) -> None:
        """Undo `grant_handover`, because the target has refused."""
        self.set_active_job_state(job, JobState.STREAMING)
        self._run_cluster_command(commands.FreezeOwnConfigEpoch(None))
        self._request_holds.release_slots(job.slots)

    def complete_export(self, job: SlotMigrationJob, epoch: int = 0) -> None:
        """Complete the job after the target has taken the slots, with this config epoch."""
        if job.has_ended:
            return
        # Stop tracking changes, so that the deletions that follow aren't sent to the target.
        if job in self._exports:
            self._exports[job].close()
        self._job_changing_slot_owner = job
        try:
            self._run_cluster_command(commands.GiveSlots(tuple(job.slots), job.target_id, epoch))
        finally:
            self._job_changing_slot_owner = None
        self._end_job(job, JobState.SUCCESS, "")

    def choose_reclaim_epoch(self, job: SlotMigrationJob, epoch: int) -> None:
        """Choose an epoch greater than the one with which the target may have taken the slots."""
        # A Valkey target chooses its own epoch: the one after the greatest that it has seen.
        job.handover_epoch = max(epoch, self._cluster.core.state.current_epoch) + 2

    def reclaim_unconfirmed_slots(self, job: SlotMigrationJob) -> str | None:
        """Keep the slots of a handover that the target hasn't confirmed, and fail the job.

        Until a majority grants the new epoch, return the reason, and leave the slots closed.
        """
        if (reason := self.reserve_epoch(job)) is not None:
            return reason
        answer = self._run_cluster_command(
            commands.ReclaimSlots(tuple(job.slots), job.handover_epoch)
        )
        self.fail_job(
            job,
            SLOTS_NO_LONGER_OWNED_MESSAGE
            if isinstance(answer, commands.Refused)
            else _HANDOVER_UNCONFIRMED_MESSAGE,
        )
        return None

    def release_export_resources(self, job: SlotMigrationJob) -> None:
        """Release all resources of an export, and resume the waiting clients."""
        export = self._exports.pop(job, None)
        if export is None:
            return
        export.close()
        job.key_count = export.sent_key_count
        if self._request_holds.is_slot_held(job.slots[0]):
            self._request_holds.release_slots(job.slots)
        if not any(other.state is JobState.GRANTED for other in self._exports):
            self._run_cluster_command(commands.FreezeOwnConfigEpoch(None))

    # --- the target ------------------------------------------------------------------------------

    def establish_import(
        self,
        session: Session,
        name: str,
        source_id: str,
        ranges: Sequence[tuple[int, int]],
        *,
        is_requested: bool = False,
    ) -> bool:
        """Start an import from a source. Raise CommandError if that isn't possible.

        `is_requested` means that the source is responding to an import request from this node.
        Return False if old keys in the slots are being set aside; see `retry_after_set_aside`.
        """
        check_can_start_migration(self._cluster, self._context.config)
        job = (self._find_requested_import if is_requested else self._new_import_job)(
            name, source_id, ranges
        )
        slots = job.slots
        taken = {slot for other in self._imports for slot in other.slots}
        if not taken.isdisjoint(slots):
            raise CommandError(
                b"ERR Slot is already being imported on the target by a different migration"
            )
        check_importable(self._cluster, job)
        guard = self._cluster.data_guard
        if not guard.prepare_to_discard_keys("it is about to import their slots", slots):
            if guard.is_saving and ChoreWait.can_wait(session):
                return False
            raise CommandError(
                b"ERR The target cannot save its old keys in these slots; see its log"
            )
        self._cluster.slot_trimmer.propagate_pending(slots)
        self._cluster.slot_trimmer.delete_slot_keys(slots)
        self._cluster.slot_trimmer.propagate_pending(slots)
        if is_requested:
            job.stop_callback()  # Stop resending the request.
        else:
            self.job_log.add(job)
        self.set_active_job_state(job, JobState.RECEIVING)
        job.last_ack_ms = job.updated_ms
        self._imports[job] = SlotImport(self._context, self._eviction, self._gate, session, slots)
        self._source_sessions[job] = session
        session.start_feature(ImportSessionFeature(self, job))
        job.stop_callback = lambda: close_after_next_request(session)
        self._context.log.notice(
            f"Slot migration {name} of {job.ranges_text} from {source_id} started"
        )
        return True

    def retry_after_set_aside(self, session: Session, args: list[bytes]) -> None:
        """Run a source's request again once this node has finished setting keys aside."""
        wait = ChoreWait(self._clients, session)
        self._cluster.data_guard.call_after_saving(wait.resume_client)
        wait.park_client(args)

    def _find_requested_import(
        self, name: str, source_id: str, ranges: Sequence[tuple[int, int]]
    ) -> SlotMigrationJob:
        """Return the job that is waiting for this source. Raise CommandError if there is none."""
        job = self.job_log.maybe_find(name, MigrationDirection.IMPORT)
        if job is None or job.has_ended or (job.source_id, job.ranges) != (source_id, ranges):
            raise _NO_SUCH_JOB
        return job

    def is_import_intact(self, job: SlotMigrationJob) -> bool:
        """Return whether an import is active and still has all the keys it received."""
        return job in self._imports and not self._imports[job].is_flushed

    def import_job_of(self, session: Session) -> SlotMigrationJob:
        """Return a session's import job. Raise CommandError if it has ended or was flushed."""
        link = session.feature_state(ImportSessionFeature)
        if link is None or link.job not in self._imports:
            raise _NO_SUCH_JOB
        job = link.job
        if self._imports[job].is_flushed:
            self.fail_job(job, FLUSHED_MESSAGE)
            raise CommandError(f"ERR {FLUSHED_MESSAGE}".encode())
        job.last_ack_ms = self._context.clock.unfrozen_now_ms
        return job

    def import_chunk(self, session: Session, args: list[bytes]) -> bytes:
        """Import a chunk from `SlotExport.next_chunk()` and return the reply, or raise
        CommandError.
        """
        job = self.import_job_of(session)
        try:
            self._imports[job].store_chunk(args)
        except CommandError as failure:
            self.fail_job(job, failure.text.decode("latin-1"))
            raise
        return self._throttled_reply(session, job, args, OK) if session.may_block else OK

    def _throttled_reply(
        self, session: Session, job: SlotMigrationJob, args: list[bytes], reply: bytes
    ) -> bytes:
        """Return the reply to a source, or delay it while value compression is behind."""
        if job.has_ended or not (pause_ms := self._imports[job].throttle_delay_ms(args)):
            return reply
        wait = ImportThrottleWait(
            "paused", self._context.clock.now_ms + pause_ms, lambda: reply, do_nothing
        )
        return self._clients.park(session, wait)

    # --- importing from a Valkey node -------------------------------------------------------------

    def start_valkey_import(self, session: Session) -> None:
        """Handle a Valkey source's first ACK, after which it sends commands and expects
        no replies.
        """
        job = self.import_job_of(session)
        source = self._valkey_import_handlers[job] = ValkeyImportHandler(
            self, self._imports[job], session
        )

        def interpret(args: list[bytes]) -> bytes:
            job.last_ack_ms = self._context.clock.unfrozen_now_ms
            return self._throttled_reply(session, job, args, source.handle_request(args))

        session.request_interceptor = interpret
        session.reevaluate_gating()
        job.stop_callback = lambda: session.close(after_reply=False)

    def take_slots_with_reserved_epoch(self, session: Session) -> None:
        """Take the slots with the reserved config epoch. May raise CommandError."""
        self.take_slots(session, self.import_job_of(session).handover_epoch)
        session.close(after_reply=False)

    def reserve_import_epoch(self, session: Session) -> str | None:
        """Call `reserve_epoch` for a session's import. May raise CommandError."""
        return self.reserve_epoch(self.import_job_of(session))

    def fail_import(self, session: Session, message: str) -> None:
        """Mark a session's import as failed."""
        if (link := session.feature_state(ImportSessionFeature)) is not None:
            self.fail_job(link.job, message)

    # --- taking ownership on the target -----------------------------------------------------------

    def choose_and_reserve_epoch(self, session: Session) -> int:
        """Start reserving an epoch for a source that doesn't choose one, and return it.

        Such a source runs an older version, and retries until `take_slots` succeeds. May raise
        CommandError.
        """
        job = self.import_job_of(session)
        self.reserve_epoch(job)
        return job.handover_epoch

    def reserve_epoch_chosen_by_source(self, session: Session, epoch: int) -> None:
        """Reserve the epoch that the source has chosen. Raise CommandError until it's granted."""
        answer = self._run_cluster_command(
            commands.ReserveEpoch(epoch, self.import_job_of(session).source_id)
        )
        if isinstance(answer, commands.Refused):
            raise try_again_error(answer.error_message)

    def take_slots(self, session: Session, epoch: int) -> None:
        """Take the slots with the given config epoch. Raise CommandError if that fails."""
        job = self.import_job_of(session)
        if self._are_writes_paused:
            raise CommandError(f"ERR {WRITES_PAUSED_MESSAGE}".encode())
        # The source deletes the keys as soon as this node owns the slots, so they must be on disk
        # by then. Otherwise, a power failure would lose keys of any age.
        if not self._persistence.files.sync_aof():
            raise CommandError(f"ERR {_AOF_FAILURE_MESSAGE}".encode())
        self._job_changing_slot_owner = job
        try:
            request = commands.TakeSlots(tuple(job.slots), job.source_id, epoch)
            self._int_result_or_raise(self._run_cluster_command(request))
        finally:
            self._job_changing_slot_owner = None
        self.finish_import(job, JobState.SUCCESS, "")

    def finish_import(self, job: SlotMigrationJob, state: JobState, message: str) -> None:
        """End an import and merge its keys into the keyspace."""
        del self._source_sessions[job]
        job.key_count = self._imports.pop(job).close()
        job.stop_callback = do_nothing
        self._end_job(job, state, message)

    @staticmethod
    def _int_result_or_raise(answer: commands.CommandResult) -> int:
        if isinstance(answer, commands.Refused):
            raise CommandError(b"ERR " + answer.error_message.encode())
        assert isinstance(answer, commands.Done)
        assert isinstance(answer.value, int)
        return answer.value

    def final_import_outcome(self, name: str, slots: Iterable[int]) -> str:
        """Return the final result, `success` or `failed`, to a source that lost its connection."""
        view = self._cluster.routing_state
        if all(view.table.owner(slot) == view.my_id for slot in slots):
            return JobState.SUCCESS.value
        job = self.job_log.maybe_find(name, MigrationDirection.IMPORT)
        if job is not None:
            self.fail_job(job, "The source restarted the migration")
        return JobState.FAILED.value
