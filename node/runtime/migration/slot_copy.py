"""Copies the keys of an atomic slot migration to a Clustrio target."""

from functools import partial
from typing import Final

from ...machine import Machine
from ...migration.atomic.coordinator import SlotMigrationCoordinator
from ...migration.atomic.exports import PAUSED_CHUNK_SIZE_FACTOR, SlotExport
from ...migration.atomic.jobs import JobEvent, JobState, SlotMigrationJob
from .slot_link import SYNCSLOTS, SlotLink

#: The copy ends when at most this many keys must be sent again...
_DIRTY_KEYS_BEFORE_PAUSE_MAX: Final = 64
#: ... or after this many rounds, because some keys always change...
_CATCH_UP_ROUNDS_MAX: Final = 8
#: ... or if a round makes no progress, because clients change keys as fast as they are sent.
_DIRTY_KEY_SHRINK_RATIO: Final = 0.8
#: After this many bytes, the source waits for the target's connected replicas. Otherwise, they
#: could fall so far behind that they need a full sync.
_BYTES_PER_REPLICA_WAIT: Final = 8 * 1024 * 1024


async def copy_keys(
    machine: Machine, job: SlotMigrationJob, export: SlotExport, link: SlotLink
) -> None:
    """Send all keys once, then the changes, until few are left. Call it again to catch up."""
    if job.state is JobState.SNAPSHOTTING:
        await _send_round(job, export, link)
        machine.parts[SlotMigrationCoordinator].advance_job(job, JobEvent.SNAPSHOT_SENT)
    # There is always one round, because even a single dirty key may be large.
    for _ in range(_CATCH_UP_ROUNDS_MAX):
        limit = export.dirty_count * _DIRTY_KEY_SHRINK_RATIO
        await _send_round(job, export, link)
        if not _DIRTY_KEYS_BEFORE_PAUSE_MAX < export.dirty_count <= limit:
            return


async def _send_round(job: SlotMigrationJob, export: SlotExport, link: SlotLink) -> None:
    def next_chunk(start_bytes: int) -> list[bytes]:
        sent_bytes = job.byte_count - start_bytes
        is_done = sent_bytes >= _BYTES_PER_REPLICA_WAIT or (sent_bytes and export.is_between_rounds)
        return [] if is_done else export.next_chunk()

    while True:
        await link.send_chunks(partial(next_chunk, job.byte_count))
        if export.is_between_rounds:
            return
        await link.call(*SYNCSLOTS, b"PACE")


async def send_remaining_changes(export: SlotExport, link: SlotLink) -> None:
    """Send changes while requests are paused, until the target has confirmed all of them."""
    while export.has_unsent_changes:
        await link.send_chunks(partial(export.next_chunk, PAUSED_CHUNK_SIZE_FACTOR))
