"""Retries the steps of an atomic slot migration that have to wait for the cluster."""

import math
from typing import Final

import trio

from ...machine import Machine
from ...migration.coordinator import SlotMigrationCoordinator
from ...migration.jobs import STEP_RETRY_TIMEOUT_MS, SlotMigrationJob
from ..system.clock import update_clock
from .slot_link import SlotLinkError

_RETRY_DELAY_MIN_S: Final = 0.001
_RETRY_DELAY_MAX_S: Final = 0.1


class RetryBackoff:
    """The pauses between the attempts of one step."""

    def __init__(self, machine: Machine, timeout_s: float = STEP_RETRY_TIMEOUT_MS / 1000) -> None:
        self._machine = machine
        self._deadline_s = trio.current_time() + timeout_s
        self._next_delay_s = _RETRY_DELAY_MIN_S
        update_clock(machine.clock)

    async def wait_before_retry(self, reason: str) -> None:
        """Wait for the next attempt. After too many, raise SlotLinkError with the last refusal."""
        if trio.current_time() >= self._deadline_s:
            raise SlotLinkError(reason)
        await trio.sleep(self._next_delay_s)
        self._next_delay_s = min(2 * self._next_delay_s, _RETRY_DELAY_MAX_S)
        update_clock(self._machine.clock)


async def reserve_epoch(machine: Machine, job: SlotMigrationJob) -> None:
    """Wait until a majority has granted the source an epoch; raises SlotLinkError."""
    backoff = RetryBackoff(machine)
    while (reason := machine.parts[SlotMigrationCoordinator].reserve_epoch(job)) is not None:
        await backoff.wait_before_retry(reason)


async def reclaim_slots(machine: Machine, job: SlotMigrationJob, epoch: int) -> None:
    """Reclaim the slots that the target may have taken with `epoch`, however long that takes."""
    migration, backoff = machine.parts[SlotMigrationCoordinator], RetryBackoff(machine, math.inf)
    migration.choose_reclaim_epoch(job, epoch)
    while (reason := migration.reclaim_unconfirmed_slots(job)) is not None:
        await backoff.wait_before_retry(reason)
