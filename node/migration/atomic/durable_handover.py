"""Slot migration between durable shards: the source releases the slots, then the target takes them.

Keys are copied as in any other migration. The handover itself happens between shards rather than
nodes, through records in their logs (`node/durable/raft/handover.py`). The job only reports
progress to operators: if it ends early, either the nodes' successors complete the handover or the
slots stay where they were.

A target only takes slots while its job is active. After a failover it declines them, because it
can't verify that its log contains all of their keys.
"""

from typing import Final

from ...cluster.cluster import Cluster
from .coordinator import SlotMigrationCoordinator
from .jobs import (
    DEMOTED_MESSAGE,
    TARGET_LOST_DATA_MESSAGE,
    JobEvent,
    JobState,
    MigrationDirection,
    SlotMigrationJob,
)

DURABILITY_MISMATCH_MESSAGE: Final = (
    "Slots cannot be migrated between a durable and a non-durable shard"
)
_WAIT_MESSAGE: Final = "A slot handover is waiting for an answer from the target's shard"


class DurableHandovers:
    """Connects a node's slot migrations to its durable shard."""

    def __init__(self, cluster: Cluster, migration: SlotMigrationCoordinator) -> None:
        self._cluster = cluster
        self._shard = cluster.durable_shard
        self._migration = migration
        cluster.durable_shard.slots.set_migration_handler(self)
        cluster.migration_steps.add(lambda: _WAIT_MESSAGE if self._shard.offered_slots else None)

    @property
    def is_any_migration_active(self) -> bool:
        """Whether any migration is in progress."""
        return self._migration.is_migrating

    # --- the source ------------------------------------------------------------------------------

    def hand_over_slots(self, job: SlotMigrationJob) -> str | None:
        """Hand over slots whose keys the target has received. Return the reason if rejected."""
        rejection_reason = self._shard.driver.hand_over_slots(
            job.slot_mask, job.target_shard_id, job.name
        )
        if rejection_reason is None:
            self._migration.grant_handover(job)
        return rejection_reason

    def on_handover_finished(self, migration_id: str, *, is_accepted: bool) -> None:
        """Complete or fail the job after the target shard has accepted or declined the slots."""
        job = self._migration.job_log.maybe_find(migration_id, MigrationDirection.EXPORT)
        if job is None or job.has_ended:
            return  # The previous primary started this job.
        if is_accepted:
            self._cluster.moving_slots.give_up_exported_slots(job.slot_mask, job.target_id)
            self._migration.end_job(job, JobEvent.COMMITTED)
        else:
            self._migration.end_job(job, JobEvent.HANDOVER_FAILED, TARGET_LOST_DATA_MESSAGE)

    # --- the target ------------------------------------------------------------------------------

    def has_all_migrated_keys(self, migration_id: str) -> bool:
        """Return whether all keys of the migration `migration_id` are in the log."""
        job = self._migration.job_log.maybe_find(migration_id, MigrationDirection.IMPORT)
        return job is not None and self._migration.is_import_intact(job)

    def on_slots_acquired(self, migration_id: str) -> None:
        """Complete the import after this shard has taken ownership of its slots."""
        job = self._migration.job_log.maybe_find(migration_id, MigrationDirection.IMPORT)
        if job is not None:
            self._migration.finish_import(job, JobEvent.COMMITTED)

    def on_stepped_down(self) -> None:
        """End all jobs without appending to the log."""
        for job in self._migration.job_log.active_jobs(MigrationDirection.IMPORT):
            if job.state is JobState.RECEIVING:
                # The keys are in the log, so as a replica this node must keep them until a primary
                # deletes them.
                self._migration.finish_import(job, JobEvent.DEMOTED, DEMOTED_MESSAGE)
        self._migration.on_demoted()
