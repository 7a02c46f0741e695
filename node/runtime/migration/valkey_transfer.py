"""The source's side of an atomic slot migration to a Valkey node; see `atomic/valkey.py`."""

import contextlib
import math
from typing import Final

import trio

from ...data.propagation import encode_command
from ...migration.atomic.coordinator import SlotMigrationCoordinator
from ...migration.atomic.exports import PAUSED_CHUNK_SIZE_FACTOR, SlotExport
from ...migration.atomic.handover import Handovers
from ...migration.atomic.jobs import JobEvent, SlotMigrationJob
from ...migration.atomic.valkey import (
    ACK_CONTROL_MESSAGE,
    ACK_INTERVAL_MS,
    FAILOVER_GRANTED,
    PAUSED_CONTROL_MESSAGE,
    REQUEST_FAILOVER,
    REQUEST_PAUSE,
    SNAPSHOT_END,
    chunk_to_commands,
    encode_control_message,
)
from ..clients.dataplane import DataPlane
from ..system.clock import update_clock
from .slot_link import REPLY_TIMEOUT_S, LinkLostError, SlotLink, SlotLinkError
from .slot_release import (
    RetryBackoff,
    pause_and_release,
    wait_for_result,
    wait_until_ready_to_release,
)

#: The slots are closed when at most this many keys must be sent again, or after this many rounds.
_DIRTY_KEYS_BEFORE_PAUSE_MAX: Final = 64
_CATCH_UP_ROUNDS_MAX: Final = 8


class ValkeyTransfer:
    """Sends the slots of one job as commands, and hands them over."""

    def __init__(
        self, plane: DataPlane, job: SlotMigrationJob, export: SlotExport, link: SlotLink
    ) -> None:
        self._plane = plane
        self._machine = plane.machine
        self._coordinator = plane.machine.parts[SlotMigrationCoordinator]
        self._job = job
        self._slot_export = export
        self._link = link
        self._send_lock = trio.Lock()
        self._control_message_events = {REQUEST_PAUSE: trio.Event(), REQUEST_FAILOVER: trio.Event()}

    async def run(self, handover_lock: trio.Lock) -> None:
        """Run the job; raises SlotLinkError."""
        async with contextlib.AsyncExitStack() as stack:
            try:
                # The target expects an ACK before anything else.
                await self._write(encode_control_message(ACK_CONTROL_MESSAGE))
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._receive_control_messages)
                    nursery.start_soon(self._send_heartbeats)
                    await self._copy_keys()
                    await stack.enter_async_context(handover_lock)
                    await wait_until_ready_to_release(
                        self._plane, self._job, trio.lowlevel.checkpoint
                    )
                    await pause_and_release(self._plane, self._job, self._send_last_keys)
                    nursery.cancel_scope.cancel()
            except BaseExceptionGroup as group:
                failure: BaseException = group
                while isinstance(failure, BaseExceptionGroup):
                    failure = failure.exceptions[0]
                raise failure from None
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._grant_slots)
                await wait_for_result(self._plane, self._job)

    # --- messages ---------------------------------------------------------------------------------

    async def _receive_control_messages(self) -> None:
        while True:
            name = await self._link.receive_control_message()
            if name != ACK_CONTROL_MESSAGE:
                event = self._control_message_events.get(name)
                if event is None or event.is_set():
                    raise SlotLinkError(f"Unexpected message from the target: {name.decode()}")
                event.set()

    async def _send_heartbeats(self) -> None:
        while True:
            await trio.sleep(ACK_INTERVAL_MS / 1000)
            # Shield the write, because a partial message would corrupt the next one.
            with trio.CancelScope(shield=True):
                await self._write(encode_control_message(ACK_CONTROL_MESSAGE))

    async def _write(self, data: bytes) -> None:
        async with self._send_lock:
            await self._link.send(data)

    async def _wait_for_control_message(self, name: bytes) -> None:
        with trio.move_on_after(REPLY_TIMEOUT_S):
            await self._control_message_events[name].wait()
            return
        raise SlotLinkError(f"The target did not send {name.decode()}")

    async def _send_chunk(self, args: list[bytes]) -> None:
        data = b"".join(map(encode_command, chunk_to_commands(args)))
        self._job.byte_count += len(data)
        await self._write(data)
        # No sleep is needed, because the data plane limits how long other tasks run.
        await trio.lowlevel.checkpoint()

    # --- the steps -------------------------------------------------------------------------------

    async def _copy_keys(self) -> None:
        """Send all keys once, then those that have changed, until few are left."""
        export = self._slot_export
        while not export.is_between_rounds:
            update_clock(self._machine.clock)
            await self._send_chunk(export.next_chunk())
        await self._write(encode_control_message(SNAPSHOT_END))
        export.force_select_db()
        await self._wait_for_control_message(REQUEST_PAUSE)
        self._coordinator.advance_job(self._job, JobEvent.SNAPSHOT_SENT)
        previous_dirty_count = math.inf
        for _ in range(_CATCH_UP_ROUNDS_MAX):
            if not _DIRTY_KEYS_BEFORE_PAUSE_MAX < export.dirty_count < previous_dirty_count:
                return
            previous_dirty_count = export.dirty_count
            key_count_limit = export.sent_key_count + export.dirty_count
            while export.dirty_count and export.sent_key_count < key_count_limit:
                await self._send_chunk(export.next_chunk())

    async def _send_last_keys(self) -> None:
        if not self._control_message_events[REQUEST_FAILOVER].is_set():
            await self._send_dirty_keys()
            await self._write(encode_control_message(PAUSED_CONTROL_MESSAGE))
            await self._wait_for_control_message(REQUEST_FAILOVER)
        # Keys may have expired in the meantime.
        await self._send_dirty_keys()

    async def _send_dirty_keys(self) -> None:
        while self._slot_export.dirty_count:
            await self._send_chunk(self._slot_export.next_chunk(PAUSED_CHUNK_SIZE_FACTOR))

    async def _grant_slots(self) -> None:
        """Let the target take the slots. The job ends when the bus reports the new owner."""
        backoff = RetryBackoff(self._machine, self._job, math.inf)
        while not self._machine.parts[Handovers].is_offering:
            await backoff.wait_before_retry("The release of the slots is not settled")
        with contextlib.suppress(LinkLostError):  # The target may have received it anyway.
            await self._write(encode_control_message(FAILOVER_GRANTED))
