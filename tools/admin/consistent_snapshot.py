"""Take a consistent point-in-time snapshot across all shards.

Writes are paused on all primaries, each shard starts a snapshot as it would for a new replica, and
then writes resume. The pause has a timeout, so the nodes resume even if this process is killed.

Pausing doesn't guarantee consistency by itself: the pause can expire, another client can end it,
and Redis may reuse a snapshot that started earlier. Each snapshot's replication offset must
therefore match its primary's offset during the pause, and no slot may migrate between the checks
before and after the pause. If either condition fails, the attempt is retried. Once all snapshots
have started, migrations no longer affect them.
"""

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from typing import Final

from attrs import frozen

from ...slots.hashing import SLOT_COUNT
from ...slots.slotset import SlotSet
from ..common.interrupts import INTERRUPT_CHECK_S
from .connection import Connection
from .failures import AdminError, UnreachableError
from .moving import read_handover_slots, read_migration_jobs
from .screen import CommandOutput
from .topology import Cluster, Member, require_reachable
from .waiting import wait_while_pending

_ATTEMPTS_MAX: Final = 5
#: Delay between attempts, which lets clients catch up before the next pause.
_RETRY_DELAY_S: Final = 1.0
#: Primaries keep sending PING to their replicas while paused, which advances the offset by this
#: much. Every write is longer, so it can't be mistaken for a PING.
_REPLICATION_PING_BYTES: Final = len(b"*1\r\n$4\r\nPING\r\n")
_CATCH_UP_POLL_S: Final = 0.002


class ClusterUnstableError(AdminError):
    """The cluster is changing or busy. Retrying later may succeed."""


def require_stable_slot_owners(cluster: Cluster, purpose: str) -> list[Member]:
    """Return the primaries that own slots.

    Raise AdminError unless every slot has exactly one reachable owner and no slot is migrating.
    """
    owners = [node for node in cluster.primaries if node.nodes_line.slots]
    require_reachable(owners, purpose)
    fix = cluster.hint_command_line("fix")
    hint = f"wait for the migration to finish; if it was interrupted, complete it: {fix}"
    for node in cluster.primaries:
        jobs = read_migration_jobs(node.connection) if node.is_reachable else []
        moving = [*node.nodes_line.migrating, *node.nodes_line.importing]
        moving += [slot for job in jobs if job.is_active for slot in job.slots]
        moving += read_handover_slots(node.connection) if node.is_reachable else ()
        if moving:
            raise ClusterUnstableError(
                f"slot {min(moving)} is moving, according to {node.name}", hint
            )
    if missing := cluster.uncovered_slots():
        raise ClusterUnstableError(
            f"{len(missing)} slots have no owner", f"repair them first: {fix}"
        )
    if sum(len(node.nodes_line.slots) for node in owners) > SLOT_COUNT:
        raise ClusterUnstableError("several primaries claim the same slots", hint)
    return owners


class SnapshotTransfer:
    """The transfer of one shard's snapshot, from either its primary or a replica."""

    def __init__(self, owner: Member, source: Member, timeout_s: float) -> None:
        self.primary = owner
        self.source = source
        self.connection = Connection(
            source.nodes_line.address, source.connection.connection_options.with_timeout(timeout_s)
        )
        self.aborted = threading.Event()
        self._buffer = b""
        self._info_at_pause: Mapping[str, str] = {}

    def connect_to_source(self) -> None:
        """Connect to the source node.

        `capa eof` is deliberately not announced, so the node skips `repl-diskless-sync-delay`.
        """
        # Request only the RDB file, because durable shards reject replicas that aren't members.
        self.connection.supports_command("REPLCONF", "rdb-only", 1)

    def pause_writes(self, limit_s: float) -> None:
        self.primary.connection.call("CLIENT", "PAUSE", round(limit_s * 1000), "WRITE")
        self._info_at_pause = self.primary.connection.info("replication")

    def resume_writes(self) -> None:
        # If the node is unreachable, the pause expires on its own. The next step reports the error
        # if it still needs this node.
        with suppress(UnreachableError):
            self.primary.connection.call("CLIENT", "UNPAUSE")

    def start_snapshot(self, deadline_s: float) -> None:
        """Start the snapshot. Raise ClusterUnstableError if it doesn't match the paused state."""
        offset = int(self._info_at_pause["master_repl_offset"])
        name = self.source.name
        while self.source is not self.primary and not self._has_source_caught_up(offset):
            if time.monotonic() > deadline_s:
                raise ClusterUnstableError(f"{name} is behind its primary", "omit --from-replicas")
            time.sleep(_CATCH_UP_POLL_S)
        self.connection.send_only("PSYNC", "?", -1)
        snapshot_offset = self._read_line(b"+FULLRESYNC ").rpartition(b" ")[2]
        if snapshot_offset not in (b"%d" % offset, b"%d" % (offset + _REPLICATION_PING_BYTES)):
            raise ClusterUnstableError(
                f"the snapshot of {name} was not taken while writes were paused",
                "raise --max-pause, and run only one backup at a time",
            )

    def _has_source_caught_up(self, offset: int) -> bool:
        own = self.source.connection.info("replication")
        is_same_history = own["master_replid"] == self._info_at_pause["master_replid"]
        return is_same_history and int(own["master_repl_offset"]) >= offset

    def rdb_chunks(self, on_size: Callable[[int], None]) -> Iterator[bytes]:
        """Report the size of the RDB file, and then yield its contents in chunks."""
        length = self._read_line(b"$")
        if not length.isdigit():
            raise self._no_snapshot_error(length)
        remaining = int(length)
        on_size(remaining)
        while remaining:
            chunk = (self._buffer or self._receive())[:remaining]
            self._buffer = b""
            remaining -= len(chunk)
            yield chunk

    def _read_line(self, prefix: bytes) -> bytes:
        """Read the next line, which must start with `prefix`, and return it without that prefix."""
        # While a node prepares its snapshot, it sends newlines to keep the connection alive.
        while b"\n" not in (data := self._buffer.lstrip(b"\r\n")):
            self._buffer = data + self._receive()
        line, _, self._buffer = data.partition(b"\n")
        if not line.startswith(prefix):
            raise self._no_snapshot_error(line)
        return line.removeprefix(prefix).strip()

    def _no_snapshot_error(self, line: bytes) -> AdminError:
        kind = ClusterUnstableError if line.startswith(b"-NOMASTERLINK") else AdminError
        return kind(
            f"{self.source.name} did not send a snapshot: "
            f"{line.strip(b'-').decode('latin-1').strip()}",
            "see the node's log; the user must be allowed to run PSYNC",
        )

    def _receive(self) -> bytes:
        if self.aborted.is_set():
            raise AdminError(
                f"the snapshot of {self.source.name} was aborted", "run the backup again"
            )
        return self.connection.receive_raw_bytes()


def run_concurrently[T](
    transfers: Sequence[SnapshotTransfer], work: Callable[[SnapshotTransfer], T]
) -> list[T]:
    """Run `work` for all transfers concurrently. A failure or Ctrl-C cancels the rest."""
    with ThreadPoolExecutor(len(transfers)) as pool:
        futures = [pool.submit(work, transfer) for transfer in transfers]
        try:
            pending = set(futures)
            while pending:
                done, pending = wait(pending, INTERRUPT_CHECK_S, FIRST_EXCEPTION)
                for future in done:
                    future.result()
        except BaseException:
            for transfer in transfers:
                transfer.aborted.set()
            raise
    return [future.result() for future in futures]


@frozen
class _OwnerFingerprint:
    """Values that change if keys move into or out of a primary."""

    slots: SlotSet
    #: A primary that regains a slot or its role gets a new epoch.
    config_epoch: int
    run_id: str | None
    #: An aborted migration doesn't change any epoch, but its keys are moved back with
    #: RESTORE-ASKING, which shows up in the command statistics.
    restore_asking_stats: str | None


#: The fingerprint of each slot owner, by node ID.
_Fingerprints = Mapping[str, _OwnerFingerprint]


def _read_fingerprints(owners: Sequence[Member]) -> _Fingerprints:
    return {
        node.node_id: _OwnerFingerprint(
            slots=node.nodes_line.slots,
            config_epoch=node.nodes_line.config_epoch,
            run_id=node.connection.info("server").get("run_id"),
            restore_asking_stats=node.connection.info("commandstats").get("cmdstat_restore-asking"),
        )
        for node in owners
    }


@frozen
class _Attempt:
    """The snapshots to start, and the state of the cluster that must still hold afterward."""

    fingerprints: _Fingerprints
    transfers: Sequence[SnapshotTransfer]


class SnapshotCoordinator:
    """Starts a snapshot on every shard at a point in time when no slots are migrating."""

    def __init__(
        self, cluster: Cluster, screen: CommandOutput, *, from_replicas: bool, timeout_s: float
    ) -> None:
        self.cluster = cluster
        self._screen = screen
        self._from_replicas = from_replicas
        self._timeout_s = timeout_s
        #: How long writes were paused in each attempt.
        self.pause_durations_s: list[float] = []

    @contextmanager
    def start_snapshots(self, max_pause_s: float) -> Iterator[Sequence[SnapshotTransfer]]:
        """Start the snapshots and yield their transfers. Raise AdminError if all attempts fail."""
        last_fingerprints: _Fingerprints = {}
        for attempt_number in count(1):
            attempt = self._wait_until_ready(last_fingerprints)
            with ExitStack() as connections:
                for transfer in attempt.transfers:
                    connections.enter_context(transfer.connection)
                try:
                    self._try_start_snapshots(attempt, max_pause_s)
                except ClusterUnstableError as failure:
                    if attempt_number == _ATTEMPTS_MAX:
                        text = f"{_ATTEMPTS_MAX} attempts failed; last error: {failure.text}"
                        raise AdminError(text, failure.hint) from None
                    self._screen.print_progress(f"trying again: {failure.text}")
                else:
                    yield attempt.transfers
                    return
            last_fingerprints = attempt.fingerprints
            time.sleep(_RETRY_DELAY_S)

    def _wait_until_ready(self, fingerprints: _Fingerprints) -> _Attempt:
        """Wait until the cluster is ready for a pause, given the result of any earlier poll.

        Migrations tend to come in batches, so two consecutive polls must return the same state.
        """
        transfers: list[SnapshotTransfer] = []

        def poll() -> str:
            nonlocal fingerprints, transfers
            earlier = fingerprints
            fingerprints = {}  # A poll that fails matches no other.
            try:
                owners = self._refresh_owners()
            except ClusterUnstableError as failure:
                return failure.text
            fingerprints = _read_fingerprints(owners)
            transfers = [
                SnapshotTransfer(node, self._choose_source(node), self._timeout_s)
                for node in owners
            ]
            for transfer in transfers:
                saving = transfer.source.connection.info("persistence")
                if "1" in (saving["rdb_bgsave_in_progress"], saving["aof_rewrite_in_progress"]):
                    return f"{transfer.source.name} is busy with another snapshot"
            return "" if fingerprints == earlier else "slots or primaries have just changed"

        fix = self.cluster.hint_command_line("fix")
        hint = f"raise --timeout, or finish interrupted slot migrations: {fix}"
        condition = "the cluster is ready for a backup"
        wait_while_pending(poll, condition, self._timeout_s, self._screen, hint)
        return _Attempt(fingerprints, transfers)

    def _refresh_owners(self) -> list[Member]:
        self.cluster.refresh()
        return require_stable_slot_owners(self.cluster, "for the backup")

    def _choose_source(self, primary: Member) -> Member:
        for node in self.cluster.replicas_of(primary) if self._from_replicas else []:
            link = node.is_reachable and node.connection.info("replication")
            if link and link.get("master_link_status") == "up":
                return node
        return primary

    def _try_start_snapshots(self, attempt: _Attempt, limit_s: float) -> None:
        transfers = attempt.transfers
        run_concurrently(transfers, SnapshotTransfer.connect_to_source)
        started_s = time.monotonic()

        def check_deadline() -> None:
            if time.monotonic() - started_s >= limit_s:
                raise ClusterUnstableError(
                    f"the snapshots did not start within {limit_s:g} s", "raise --max-pause"
                )

        try:
            run_concurrently(transfers, lambda transfer: transfer.pause_writes(limit_s))
            check_deadline()
            run_concurrently(
                transfers, lambda transfer: transfer.start_snapshot(started_s + limit_s)
            )
            # Check the deadline again: a node that has never had a replica doesn't advance its
            # offset, so matching offsets wouldn't reveal an expired pause.
            check_deadline()
        finally:
            run_concurrently(transfers, SnapshotTransfer.resume_writes)
            self.pause_durations_s.append(min(time.monotonic() - started_s, limit_s))
        if _read_fingerprints(self._refresh_owners()) != attempt.fingerprints:
            raise ClusterUnstableError(
                "slots have moved, or there was a failover or a restart",
                "run the backup again when the cluster is stable",
            )
