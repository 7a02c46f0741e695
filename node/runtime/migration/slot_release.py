"""The steps of the source around the release of its slots, for every kind of target."""

import math
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from ....gossip.ownership.epoch_reservations import NO_MAJORITY_ERROR
from ...cluster.cluster import Cluster
from ...cluster.settling import SettleError, Subject
from ...machine import Machine
from ...migration.atomic.coordinator import SlotMigrationCoordinator
from ...migration.atomic.durable_handover import DurableHandovers
from ...migration.atomic.handover import Handovers
from ...migration.atomic.jobs import STEP_RETRY_TIMEOUT_MS, JobEndedError, SlotMigrationJob
from ..clients.dataplane import DataPlane
from ..system.clock import update_clock
from .slot_link import SlotLinkError

_RETRY_DELAY_MIN_S: Final = 0.001
_RETRY_DELAY_MAX_S: Final = 0.1


class RetryBackoff:
    """The pauses between the attempts of one step."""

    def __init__(
        self,
        machine: Machine,
        job: SlotMigrationJob,
        timeout_s: float = STEP_RETRY_TIMEOUT_MS / 1000,
    ) -> None:
        self._machine = machine
        self._job = job
        self._deadline_s = trio.current_time() + timeout_s
        self._next_delay_s = _RETRY_DELAY_MIN_S
        update_clock(machine.clock)

    async def wait_before_retry(self, reason: str) -> None:
        """Wait for the next attempt. After too many, raise SlotLinkError with the last refusal."""
        if trio.current_time() >= self._deadline_s:
            raise SlotLinkError(reason)
        self._job.wait_reason = reason
        await trio.sleep(self._next_delay_s)
        self._next_delay_s = min(2 * self._next_delay_s, _RETRY_DELAY_MAX_S)
        update_clock(self._machine.clock)


async def wait_until_ready_to_release(
    plane: DataPlane, job: SlotMigrationJob, while_waiting: Callable[[], Awaitable[None]]
) -> None:
    """Wait until a release would be settled at once, in an ordinary shard; raises SlotLinkError."""
    machine = plane.machine
    settler = machine.parts[Cluster].settler
    backoff = RetryBackoff(machine, job)
    poll_number = settler.start_poll()
    settlement = settler.start(Subject.RECORD)
    while not settler.is_endorsed(poll_number):
        await backoff.wait_before_retry(NO_MAJORITY_ERROR.error_message)
    backoff = RetryBackoff(machine, job, machine.config.repl_timeout + STEP_RETRY_TIMEOUT_MS / 1000)
    try:
        while awaited := settler.check(settlement):
            plane.flush_woken_clients()
            await backoff.wait_before_retry(f"The source is waiting for {awaited}")
            await while_waiting()
    except SettleError as failure:
        raise SlotLinkError(str(failure)) from None


async def pause_and_release(
    plane: DataPlane,
    job: SlotMigrationJob,
    send_last_keys: Callable[[], Awaitable[None]],
    *,
    is_durable: bool = False,
) -> None:
    """Hold the requests for the slots, send their last keys, and release them."""
    parts = plane.machine.parts
    migration = parts[SlotMigrationCoordinator]
    backoff = RetryBackoff(plane.machine, job)
    while not is_durable and (obstacle := parts[Handovers].release_obstacle(job)):
        await backoff.wait_before_retry(obstacle)
    backoff = RetryBackoff(plane.machine, job, math.inf)
    while not migration.pause_slot_requests(job):
        await backoff.wait_before_retry("A MIGRATE command is running")
    handovers = parts[DurableHandovers] if is_durable else parts[Handovers]
    reason = "The handover took too long"
    with (
        trio.move_on_after(migration.handover_pause_max_s),
        plane.scheduler.prioritize_trio_tasks(),
    ):
        while True:
            # Nothing may happen between the last check for changes and the release.
            await send_last_keys()
            if job.has_ended:
                raise JobEndedError
            update_clock(plane.machine.clock)
            refusal = handovers.hand_over_slots(job)
            plane.flush_woken_clients()
            if refusal is None:
                return
            reason = refusal
            await backoff.wait_before_retry(reason)
    raise SlotLinkError(reason)


async def wait_for_result(plane: DataPlane, job: SlotMigrationJob) -> None:
    """Wait until the end of the job cancels this task."""
    migration = plane.machine.parts[SlotMigrationCoordinator]
    with plane.scheduler.prioritize_trio_tasks():
        await trio.sleep(migration.handover_pause_max_s)
    # Return errors to clients from now on, rather than blocking them indefinitely.
    migration.release_export_resources(job)
    plane.flush_woken_clients()
    await trio.sleep_forever()
