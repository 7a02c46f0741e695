"""The source's side of an atomic slot migration.

There is one task per job. It connects, authenticates like a replica, sends `CLUSTER SYNCSLOTS
ESTABLISH`, then the keys in chunks with a limited number in flight, and finally performs the
handover. Clients are served between chunks. Requests for the slots are held (`pause_slot_requests`)
only when little data is left, and for a limited time.

After CLUSTER MIGRATION IMPORT, the target has a task too, which only asks the source to start.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from ....slots.address import Address
from ...cluster.cluster import Cluster
from ...cluster_client.node_login import LOGIN_AS_NODE, NodeAuthError
from ...cluster_mode import node_auth_if_required
from ...durable.raft.encoding import parse_id
from ...formats.rdb import RdbDialect
from ...machine import Machine
from ...migration.atomic.checks import migration_unavailable_reason
from ...migration.atomic.coordinator import SlotMigrationCoordinator
from ...migration.atomic.durable_handover import DURABILITY_MISMATCH_MESSAGE
from ...migration.atomic.exports import SlotExport
from ...migration.atomic.jobs import (
    JobEndedError,
    JobEvent,
    JobState,
    MigrationDirection,
    SlotMigrationJob,
)
from ...replication.replica import MYID_UNAVAILABLE_ERRORS
from ...scripting.functions import Functions
from ..clients.dataplane import DataPlane
from ..clients.link import authenticate_with_cluster_secret
from ..system.clock import update_clock
from ..system.tls import TlsContexts, dial
from .libraries import LibraryFetcher
from .slot_copy import copy_keys, send_remaining_changes
from .slot_link import (
    REPLY_TIMEOUT_S,
    SYNCSLOTS,
    LinkLostError,
    SlotLink,
    SlotLinkError,
    TargetReplyError,
)
from .slot_release import (
    RetryBackoff,
    pause_and_release,
    wait_for_result,
    wait_until_ready_to_release,
)
from .valkey_transfer import ValkeyTransfer

_RETRY_DELAY_S: Final = 0.1
#: Errors from the other node that are temporary.
_TEMPORARY_ERROR_PREFIXES: Final = ("LOADING", "BUSY")


def _slotsrange_args(job: SlotMigrationJob) -> list[bytes]:
    return [b"SLOTSRANGE", *(b"%d" % slot for pair in job.ranges for slot in pair)]


def _parse_shard_id(reply: bytes | int) -> str:
    try:
        return parse_id(reply.decode() if isinstance(reply, bytes) else "")
    except ValueError:
        raise SlotLinkError(DURABILITY_MISMATCH_MESSAGE) from None


async def _try_syncslots_step(link: SlotLink, *args: bytes) -> str | None:
    """Send a step. If the target asks to try again, return its reason."""
    try:
        await link.call(*SYNCSLOTS, *args)
    except TargetReplyError as failure:
        if not failure.reply.startswith("TRYAGAIN"):
            raise
        return str(failure)
    return None


class SlotSender:
    """Sends the slots that this node exports."""

    def __init__(
        self, machine: Machine, plane: DataPlane, contexts: Callable[[], TlsContexts | None]
    ) -> None:
        self._machine = machine
        self._plane = plane
        self._tls_contexts = contexts
        #: A shard releases the slots of only one migration at a time.
        self._handover_lock = trio.Lock()
        self._send_channel, self._receive_channel = trio.open_memory_channel[SlotMigrationJob](
            math.inf
        )
        machine.parts[SlotMigrationCoordinator].set_transport(self)
        self._library_fetcher = LibraryFetcher(machine, plane, self._connect)

    def start_job(self, job: SlotMigrationJob) -> None:
        """Start an export, or ask the source of an import to start one."""
        self._send_channel.send_nowait(job)

    async def run(self) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._library_fetcher.run)
            async for job in self._receive_channel:
                nursery.start_soon(self._run_job, job)

    async def _run_job(self, job: SlotMigrationJob) -> None:
        migration = self._machine.parts[SlotMigrationCoordinator]
        with trio.CancelScope() as scope:
            job.stop_callback = scope.cancel
            if job.has_ended:
                return
            try:
                if job.direction is MigrationDirection.EXPORT:
                    await self._run_export_job(job)
                else:
                    await self._run_import_job(job)
            except JobEndedError:
                pass
            except SlotLinkError as failure:
                update_clock(self._machine.clock)
                migration.fail_job(job, str(failure))
            except Exception as failure:
                self._machine.log.exception("A slot migration failed", failure)
                update_clock(self._machine.clock)
                migration.fail_job(job, "Internal error")
            self._plane.flush_woken_clients()

    # --- the connection --------------------------------------------------------------------------

    async def _connect(self, job: SlotMigrationJob) -> SlotLink:
        """Open an authenticated connection to the other node of a job."""
        cluster = self._machine.cluster
        assert cluster is not None
        is_export = job.direction is MigrationDirection.EXPORT
        role, node_id = ("target", job.target_id) if is_export else ("source", job.source_id)
        node = cluster.core.view.find_member(node_id)
        if node is None or not node.ip:
            raise SlotLinkError(f"The {role} node is unknown")
        address = Address(node.ip, node.port)
        try:
            with trio.fail_after(REPLY_TIMEOUT_S):
                stream = await dial(*address, self._tls_contexts())
                if nodes := node_auth_if_required(self._machine.parts):
                    await authenticate_with_cluster_secret(
                        stream, nodes.start_handshake(node_id, address, LOGIN_AS_NODE)
                    )
                    return SlotLink(self._plane, stream, job)
        except NodeAuthError as failure:
            raise SlotLinkError(str(failure)) from None
        except OSError, trio.BrokenResourceError, trio.TooSlowError:
            raise LinkLostError(f"Cannot connect to {node.ip}:{node.port}") from None
        link = SlotLink(self._plane, stream, job)
        config = self._machine.config
        try:
            if config.masterauth:
                user = (config.masteruser.encode(),) if config.masteruser else ()
                await link.call(b"AUTH", *user, config.masterauth.encode())
            await self._check_peer_node_id(link, node_id, role)
        except BaseException:
            await link.close()
            raise
        return link

    @staticmethod
    async def _check_peer_node_id(link: SlotLink, node_id: str, role: str) -> None:
        """Raise SlotLinkError if a different node has taken over the expected address."""
        try:
            found = await link.call(b"CLUSTER", b"MYID")
        except SlotLinkError as failure:
            if not any(text.decode() in str(failure) for text in MYID_UNAVAILABLE_ERRORS):
                raise
            # A node of another cluster will still reject the import, because the source is unknown
            # to it.
            return
        if found != node_id.encode():
            raise SlotLinkError(f"Another node has taken the address of the {role}")

    # --- requesting slots as the target -----------------------------------------------------------

    async def _run_import_job(self, job: SlotMigrationJob) -> None:
        """Ask the source for an export. The ESTABLISH of that export cancels this task."""
        self._machine.parts[SlotMigrationCoordinator].advance_job(job, JobEvent.STARTED)
        try:
            link = await self._connect(job)
            try:
                await self._request_export(job, link)
            finally:
                await link.close()
        except TargetReplyError as failure:
            reason = f"Source answered: {failure.reply}"
        except LinkLostError:
            reason = "The source is unreachable"
        else:
            return
        # A failure may coincide with the ESTABLISH, which makes this connection unnecessary.
        await trio.lowlevel.checkpoint()
        raise SlotLinkError(reason)

    async def _request_export(self, job: SlotMigrationJob, link: SlotLink) -> None:
        args = (b"NAME", job.name.encode(), *_slotsrange_args(job))
        try:
            await link.call(*SYNCSLOTS, b"PROBE", *args)
        except TargetReplyError as failure:
            if failure.reply.startswith(_TEMPORARY_ERROR_PREFIXES):
                raise
            # Retrying would keep redis-cli waiting for an hour.
            update_clock(self._machine.clock)
            self._machine.parts[SlotMigrationCoordinator].cancel(
                job,
                f"Cancelled because the source answered: {failure.reply}. It must be a Clustrio "
                "node that accepts masterauth; for other servers, see reported-redis-version",
            )
            self._plane.flush_woken_clients()
            return
        task = (b"TARGET", job.target_id.encode(), b"TASK", job.task_id.encode())
        while True:
            await link.call(*SYNCSLOTS, b"EXPORT", *task, *args)
            await trio.sleep(_RETRY_DELAY_S)

    # --- one job ---------------------------------------------------------------------------------

    async def _run_export_job(self, job: SlotMigrationJob) -> None:
        migration = self._machine.parts[SlotMigrationCoordinator]
        backoff = RetryBackoff(self._machine, job)
        while (reason := migration_unavailable_reason(self._machine.parts[Cluster])) is not None:
            await backoff.wait_before_retry(reason)
        link = await self._connect(job)
        try:
            migration.advance_job(job, JobEvent.CONNECTED)
            job_args = [b"NAME", job.name.encode(), *_slotsrange_args(job)]
            args = [b"ESTABLISH", b"SOURCE", job.source_id.encode(), *job_args]
            if job.task_id:
                args += (b"TASK", job.task_id.encode())
            # Only Clustrio targets request exports.
            is_clustrio_target = bool(job.task_id) or await self._is_target_clustrio(link, job_args)
            is_durable = self._machine.parts[Cluster].durable_shard.is_durable_mode_on
            if not is_durable:
                backoff = RetryBackoff(self._machine, job)
                while (reason := await _try_syncslots_step(link, *args)) is not None:
                    await backoff.wait_before_retry(reason)
            elif is_clustrio_target:
                job.target_shard_id = await self._establish_durable_import(link, args)
            else:
                raise SlotLinkError(DURABILITY_MISMATCH_MESSAGE)
            if not is_clustrio_target:
                export = migration.start_reading_slots(job, RdbDialect.VALKEY)
                await ValkeyTransfer(self._plane, job, export, link).run(self._handover_lock)
                return
            libraries = await self._send_libraries(job, link, [])
            export = migration.start_reading_slots(job)
            await copy_keys(self._machine, job, export, link)
            async with self._handover_lock:
                # In a durable shard, the record that assigns the slots follows the keys in the log.
                if not is_durable:
                    await self._prepare_handover(job, export, link)
                # Clients only load libraries on nodes that have slots, so the target may have
                # missed some during the copy.
                await self._send_libraries(job, link, libraries)
                await self._hand_over(job, export, link, is_durable=is_durable)
        finally:
            await link.close()

    async def _establish_durable_import(self, link: SlotLink, args: Sequence[bytes]) -> str:
        """Start an import in another durable shard, and return that shard's name."""
        own_shard_id = self._machine.parts[Cluster].durable_shard.shard_id
        reply = await link.call(*SYNCSLOTS, *args, b"SHARD", own_shard_id.encode())
        return _parse_shard_id(reply)

    @staticmethod
    async def _is_target_clustrio(link: SlotLink, args: Sequence[bytes]) -> bool:
        """Return whether the target supports our protocol. If not, it may be a Valkey node."""
        try:
            await link.call(*SYNCSLOTS, b"PROBE", *args)
        except TargetReplyError as failure:
            if failure.reply.startswith(_TEMPORARY_ERROR_PREFIXES):
                raise
            return False
        return True

    async def _send_libraries(
        self, job: SlotMigrationJob, link: SlotLink, sent: list[bytes]
    ) -> list[bytes]:
        """Copy the function libraries to a new shard unless they equal `sent`, and return them.

        Without `cluster-join`, the tool that adds the node is responsible for this, as in Redis.
        """
        cluster = self._machine.parts[Cluster]
        functions = self._machine.parts[Functions]
        is_new = cluster.planning is not None and job.target_id not in cluster.core.view.slot_owners
        libraries = functions.library_sources()
        if is_new and libraries != sent:
            # A former shard still has its old libraries, whose function names may conflict.
            await link.call(b"FUNCTION", b"RESTORE", functions.dump(), b"FLUSH")
        return libraries

    async def _prepare_handover(
        self, job: SlotMigrationJob, export: SlotExport, link: SlotLink
    ) -> None:
        """Wait until both shards are in sync, so that the slots are only closed for a moment."""

        async def keep_copying() -> None:
            await copy_keys(self._machine, job, export, link)
            await link.call(*SYNCSLOTS, b"PROBE")

        await wait_until_ready_to_release(self._plane, job, keep_copying)
        await self._prepare_target(job, link, keep_copying)
        await copy_keys(self._machine, job, export, link)

    async def _prepare_target(
        self, job: SlotMigrationJob, link: SlotLink, while_waiting: Callable[[], Awaitable[None]]
    ) -> None:
        """Wait until the target has settled the keys. It decides when to give up."""
        backoff = RetryBackoff(self._machine, job, math.inf)
        while True:
            try:
                job.target_shard_id = _parse_shard_id(await link.call(*SYNCSLOTS, b"PREPARE"))
            except TargetReplyError as failure:
                if not failure.reply.startswith("TRYAGAIN"):
                    raise
                await backoff.wait_before_retry(str(failure))
                await while_waiting()
            else:
                return

    async def _hand_over(
        self, job: SlotMigrationJob, export: SlotExport, link: SlotLink, *, is_durable: bool
    ) -> None:
        """Close the slots, send the remaining keys, and hand the slots to the target's shard.

        This task is canceled once that shard has decided. The connection must stay open until then,
        or the target drops the keys and declines.
        """

        async def send_last_keys() -> None:
            if self._machine.config.cluster_give_up == "never" and not is_durable:
                # After the release, the target would skip a member that has just failed.
                await send_remaining_changes(export, link)
                await self._prepare_target(job, link, trio.lowlevel.checkpoint)
            await send_remaining_changes(export, link)

        try:
            await pause_and_release(self._plane, job, send_last_keys, is_durable=is_durable)
            await wait_for_result(self._plane, job)
        finally:
            if job.state is JobState.SUCCESS:
                self._machine.log.notice(
                    f"Slot migration {job.name}: {export.sent_key_count} keys, {job.byte_count} "
                    f"bytes, requests for the slots were paused for {job.pause_duration_ms:.1f} ms"
                )
