"""Copies the keys of an atomic slot migration to a Clustrio target."""

import math
from functools import partial
from typing import Final

from ...machine import Machine
from ...migration.coordinator import SlotMigrationCoordinator
from ...migration.exports import PAUSED_CHUNK_SIZE_FACTOR, SlotExport
from ...migration.jobs import JobState, SlotMigrationJob
from .slot_link import SlotLink

#: The copy ends when at most this many keys must be sent again...
_DIRTY_KEYS_BEFORE_PAUSE_MAX: Final = 64
#: ... or after this many rounds, because some keys always change...
_CATCH_UP_ROUNDS_MAX: Final = 8
#: ... or if a round makes no progress, because clients change keys as fast as they are sent.
_DIRTY_KEY_SHRINK_RATIO: Final = 0.8


async def copy_keys(
    machine: Machine, job: SlotMigrationJob, export: SlotExport, link: SlotLink
) -> None:
    """Send all keys once, then the changes, until few are left. Call it again to catch up."""
    await link.send_chunks(lambda: [] if export.has_read_all_slots else export.next_chunk())
    if job.state is JobState.SNAPSHOTTING:
        machine.parts[SlotMigrationCoordinator].set_active_job_state(job, JobState.STREAMING)
    limit = math.inf
    for _ in range(_CATCH_UP_ROUNDS_MAX):
        if not _DIRTY_KEYS_BEFORE_PAUSE_MAX < export.dirty_count <= limit:
            return
        limit = export.dirty_count * _DIRTY_KEY_SHRINK_RATIO
        await _send_round(export, link)


async def _send_round(export: SlotExport, link: SlotLink) -> None:
    """Send the keys that are dirty now, but not the keys that change during the round."""
    limit = export.sent_key_count + export.dirty_count
    await link.send_chunks(lambda: [] if export.sent_key_count >= limit else export.next_chunk())


async def send_remaining_changes(export: SlotExport, link: SlotLink) -> None:
    """Send changes while requests are paused, until the target has confirmed all of them."""
    while export.has_unsent_changes:
        await link.send_chunks(partial(export.next_chunk, PAUSED_CHUNK_SIZE_FACTOR))
