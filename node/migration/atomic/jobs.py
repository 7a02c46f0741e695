"""The migration state reported to operators. Each node has one job per atomic slot migration."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import Final

from attrs import define, field

from ....gossip.model.slot_record import SlotRecord
from ...callbacks import do_nothing

#: How long a job retries a step that is refused temporarily. A node that is rejoining the cluster,
#: or has just voted, refuses for up to 5 s.
STEP_RETRY_TIMEOUT_MS: Final = 7000
FLUSHED_MESSAGE: Final = "Data was flushed"
SLOTS_NO_LONGER_OWNED_MESSAGE: Final = "Slots are no longer owned by source node"
DEMOTED_MESSAGE: Final = "The node is no longer a primary"
WRITES_PAUSED_MESSAGE: Final = "Slots cannot change their owner while writes are paused"
TARGET_LOST_DATA_MESSAGE: Final = (
    "The target lost the data it had received, so the slots stay on this node"
)
CANCELLED_MESSAGE: Final = "Cancelled by an operator"


class JobEndedError(Exception):
    """The job has already ended for another reason."""


class MigrationDirection(Enum):
    """The role of this node in a migration."""

    EXPORT = "EXPORT"
    IMPORT = "IMPORT"


class JobState(Enum):
    """The state of a job."""

    #: An import that this node has requested, but that the source hasn't started yet.
    REQUESTED = "requested"
    CONNECTING = "connecting"
    ESTABLISHING = "establishing"
    SNAPSHOTTING = "snapshotting"
    STREAMING = "streaming"
    #: Requests for the slots are paused.
    PAUSED = "failover-paused"
    #: The target may have taken the slots, so the job can only wait for the result.
    GRANTED = "failover-granted"
    RECEIVING = "receiving-snapshot"
    #: All members of the target's shard have the copy, apart from the last changes.
    PREPARED = "prepared"
    #: The target has recorded that it gains the slots, but doesn't serve them yet.
    ACCEPTED = "accepted"
    #: The target serves the slots, and waits for a majority to save its claim.
    CLAIMED = "claimed"
    SUCCESS = "success"
    FAILED = "failed"
    CANCELLED = "cancelled"


class JobEvent(Enum):
    """An event that changes the state of a job."""

    STARTED = auto()
    CONNECTED = auto()
    #: The target has accepted `SYNCSLOTS ESTABLISH`.
    ESTABLISHED = auto()
    SNAPSHOT_SENT = auto()
    REQUESTS_HELD = auto()
    SLOTS_RELEASED = auto()
    COPY_SETTLED = auto()
    OFFER_ACCEPTED = auto()
    SLOTS_CLAIMED = auto()
    COMMITTED = auto()
    HANDOVER_FAILED = auto()
    DEMOTED = auto()
    ERROR = auto()
    CANCEL = auto()


_FINAL_STATES = frozenset({JobState.SUCCESS, JobState.FAILED, JobState.CANCELLED})
_DEMOTION: Final = {JobEvent.DEMOTED: JobState.FAILED}
_COMMIT: Final = {JobEvent.COMMITTED: JobState.SUCCESS}
#: The ways in which a job can end before the handover, and during the handover.
_ABORTS: Final = {JobEvent.ERROR: JobState.FAILED, JobEvent.CANCEL: JobState.CANCELLED, **_DEMOTION}
_OUTCOMES: Final = {**_COMMIT, JobEvent.HANDOVER_FAILED: JobState.FAILED, **_DEMOTION}

EXPORT_TRANSITIONS: Final[Mapping[JobState, Mapping[JobEvent, JobState]]] = {
    JobState.CONNECTING: {JobEvent.CONNECTED: JobState.ESTABLISHING, **_ABORTS},
    JobState.ESTABLISHING: {JobEvent.ESTABLISHED: JobState.SNAPSHOTTING, **_ABORTS},
    JobState.SNAPSHOTTING: {JobEvent.SNAPSHOT_SENT: JobState.STREAMING, **_ABORTS},
    JobState.STREAMING: {JobEvent.REQUESTS_HELD: JobState.PAUSED, **_ABORTS},
    JobState.PAUSED: {JobEvent.SLOTS_RELEASED: JobState.GRANTED, **_ABORTS},
    JobState.GRANTED: _OUTCOMES,
    JobState.FAILED: {JobEvent.CANCEL: JobState.CANCELLED},
}
IMPORT_TRANSITIONS: Final[Mapping[JobState, Mapping[JobEvent, JobState]]] = {
    JobState.REQUESTED: {
        JobEvent.STARTED: JobState.CONNECTING,
        JobEvent.ESTABLISHED: JobState.RECEIVING,
        **_ABORTS,
    },
    JobState.CONNECTING: {JobEvent.ESTABLISHED: JobState.RECEIVING, **_ABORTS},
    # A durable shard commits the slots in its log, and a Valkey source doesn't offer them.
    JobState.RECEIVING: {JobEvent.COPY_SETTLED: JobState.PREPARED, **_COMMIT, **_ABORTS},
    JobState.PREPARED: {JobEvent.OFFER_ACCEPTED: JobState.ACCEPTED, **_COMMIT, **_ABORTS},
    JobState.ACCEPTED: {JobEvent.SLOTS_CLAIMED: JobState.CLAIMED, **_OUTCOMES},
    JobState.CLAIMED: _OUTCOMES,
    JobState.FAILED: {JobEvent.CANCEL: JobState.CANCELLED},
}


def next_state[State: Enum, Event: Enum](
    table: Mapping[State, Mapping[Event, State]], state: State, event: Event
) -> State:
    """Return the state that an event leads to. A missing entry is a bug in the caller."""
    assert event in table.get(state, {}), f"{event} is not allowed in {state}"
    return table[state][event]


@define(eq=False)
class SlotMigrationJob:
    """One node's view of a slot migration."""

    name: str
    direction: MigrationDirection
    ranges: Sequence[tuple[int, int]]
    source_id: str
    target_id: str
    created_ms: int
    #: Only `apply_event` changes the state.
    state: JobState
    #: The ID of the target's shard. Empty if the target runs Valkey.
    target_shard_id: str = ""
    #: The CLUSTER MIGRATION task that this job belongs to, if any.
    task_id: str = ""
    #: The state before the latest change, which shows how far a failed job got.
    previous_state: JobState = JobState.REQUESTED
    updated_ms: int = 0
    last_ack_ms: int = 0
    error_message: str = ""
    #: Why the source last had to retry a step in the current state.
    wait_reason: str = ""
    #: Bytes that the target has not acknowledged yet.
    unacknowledged_bytes: int = 0
    #: How long requests had to wait during the handover.
    pause_duration_ms: float = 0.0
    paused_at_ns: int = 0
    byte_count: int = 0
    #: Stops the task or connection of the job.
    stop_callback: Callable[[], None] = field(default=do_nothing, repr=False)

    def __attrs_post_init__(self) -> None:
        self.updated_ms = self.created_ms
        self.last_ack_ms = self.created_ms

    def apply_event(self, event: JobEvent, record: SlotRecord) -> None:
        """Enter the next state, and assert that the shard's slot record allows it."""
        entries = filter(None, (record.release, *record.gains))
        is_listed = any(
            entry.migration_id == self.name and entry.slots & self.slot_mask for entry in entries
        )
        if event in (JobEvent.OFFER_ACCEPTED, JobEvent.SLOTS_CLAIMED):
            assert is_listed, "an accepted job has a gain in the slot record"
        elif is_listed and not self.has_ended and self.name not in record.receipts:
            assert event is JobEvent.DEMOTED, "only a demotion ends a job before its handover"
        is_export = self.direction is MigrationDirection.EXPORT
        table = EXPORT_TRANSITIONS if is_export else IMPORT_TRANSITIONS
        new_state = next_state(table, self.state, event)
        self.previous_state = self.state
        self.state = new_state
        self.wait_reason = ""

    @property
    def slots(self) -> list[int]:
        """All slots, in the order of the ranges."""
        return [slot for first, last in self.ranges for slot in range(first, last + 1)]

    @property
    def slot_mask(self) -> int:
        return slot_ranges_to_bitmask(self.ranges)

    @property
    def is_handing_over(self) -> bool:
        """Whether the handover decides the outcome, so that the job can't be aborted."""
        return self.state in (JobState.GRANTED, JobState.ACCEPTED, JobState.CLAIMED)

    @property
    def ranges_text(self) -> str:
        """The slot ranges as a string, such as `0-9 20-29`."""
        return " ".join(f"{first}-{last}" for first, last in self.ranges)

    @property
    def has_ended(self) -> bool:
        """Whether the job has ended."""
        return self.state in _FINAL_STATES

    def status_fields(self) -> dict[str, str | int]:
        """Return the fields for CLUSTER GETSLOTMIGRATIONS."""
        return {
            "name": self.name,
            "operation": self.direction.value,
            "slot_ranges": self.ranges_text,
            "target_node": self.target_id,
            "source_node": self.source_id,
            "create_time": self.created_ms // 1000,
            "last_update_time": self.updated_ms // 1000,
            "last_ack_time": self.last_ack_ms // 1000,
            "state": self.state.value,
            "message": self.error_message,
            "cow_size": 0,
            "remaining_repl_size": self.unacknowledged_bytes,
        }


class JobLog:
    """The jobs of one node, newest first, with a limit on the number of finished jobs."""

    def __init__(self, max_finished_jobs: int) -> None:
        self._max_finished_jobs = max_finished_jobs
        self.jobs: list[SlotMigrationJob] = []
        self._active: list[SlotMigrationJob] = []

    def add(self, job: SlotMigrationJob) -> None:
        """Add a new job."""
        self.jobs.insert(0, job)
        self._active.insert(0, job)
        excess = sum(job.has_ended for job in self.jobs) - self._max_finished_jobs
        if excess > 0:
            finished = [job for job in self.jobs if job.has_ended][-excess:]
            self.jobs = [job for job in self.jobs if job not in finished]

    def active_jobs(self, operation: MigrationDirection | None = None) -> list[SlotMigrationJob]:
        """Return the active imports or exports, or both."""
        if not self._active:
            return []
        self._active = [job for job in self._active if not job.has_ended]
        return [job for job in self._active if operation in (None, job.direction)]

    def maybe_find(self, name: str, operation: MigrationDirection) -> SlotMigrationJob | None:
        for job in self.jobs:
            if job.name == name and job.direction is operation:
                return job
        return None


def slot_ranges_to_bitmask(ranges: Iterable[tuple[int, int]]) -> int:
    """Convert non-overlapping slot ranges to a bitmask, as used in `gossip.model.state`."""
    return sum((2 << last) - (1 << first) for first, last in ranges)
