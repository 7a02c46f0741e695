"""Migrate slots and their keys between nodes. A migration can be interrupted at any point.

There are two methods. The atomic method asks the source to transfer whole ranges with CLUSTER
MIGRATESLOTS, and polls its progress. The key-by-key method opens a slot on both nodes, moves its
keys with MIGRATE, and closes the slot again.

Invariants:

* No state is kept outside the cluster. The nodes' migrating and importing flags identify partially
  migrated slots, and moving such a slot again resumes the migration.
* The new owner is set on the target before the source, so that every slot always has an owner.
* A key on the target is only overwritten if both values are equal, or if our own MIGRATE put it
  there. Any other conflict stops the migration, unless `should_replace` is set.
"""

import math
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final

from attrs import define, field, frozen

from ...node.cluster_client.nodes import myself_line
from ...node.cluster_client.slot_migrations import SlotMigrationJob, parse_migration_jobs
from ...slots.plan_moves import SlotMove
from ...slots.slotset import SlotSet
from ..common.wire import Argument, Reply
from .connection import Connection
from .failures import AdminError, ReplyError, UnreachableError
from .screen import CommandOutput, ProgressCallback
from .topology import Cluster, Member, read_cluster_nodes, require_reachable
from .waiting import wait_while_pending

#: Maximum number of slots per atomic migration: large enough to be fast, but small enough to keep
#: the progress bar moving.
ATOMIC_MIGRATION_SLOTS_MAX: Final = 512
_MAX_RETRIES: Final = 3
_POLL_INTERVAL_S: Final = 0.02
_ALREADY_OWNER_ERROR: Final = "already the owner"
_NOT_A_PRIMARY_ERROR: Final = "SETSLOT only with masters"
_TRANSIENT_ERRORS: Final = ("CLUSTERDOWN", "LOADING", "TRYAGAIN")
_RETRY_HINT: Final = "try again once the node or its replica is available; no keys were lost"


@frozen
class MoveOptions:
    method: str = "auto"
    batch_size: int = 100
    migrate_timeout_ms: int = 60_000
    should_replace: bool = False
    timeout_s: float = 60.0
    #: How long to wait for an atomic migration, which continues on the nodes in any case.
    job_timeout_s: float = math.inf


@define
class MoveStatistics:
    """Statistics of completed moves."""

    moved_slot_count: int = 0
    moved_key_count: int = 0
    atomic_slot_count: int = 0
    seconds: float = 0.0


def read_migration_jobs(connection: Connection) -> list[SlotMigrationJob]:
    """Return a node's atomic migrations, or an empty list if it doesn't support them."""
    try:
        entries = connection.call_list("CLUSTER", "GETSLOTMIGRATIONS")
    except ReplyError as failure:
        if failure.error_code in ("NOAUTH", "NOPERM", "WRONGPASS"):
            raise
        return []
    return parse_migration_jobs(entries)


def read_handover_slots(connection: Connection) -> SlotSet:
    """Return the slots that a node's shard is receiving or has released, even after a failover."""
    return SlotSet.of_text(connection.info("cluster").get("cluster_migration_slots", ""))


@define
class SlotMover:
    """Moves slots within a cluster."""

    cluster: Cluster
    options: MoveOptions
    screen: CommandOutput
    stats: MoveStatistics = field(factory=MoveStatistics)
    #: Connections with a long timeout, keyed by node ID and database.
    _migrate_connections: dict[tuple[str, int], Connection] = field(factory=dict)
    _atomic_support_by_node: dict[str, bool] = field(factory=dict)

    # --- entry point ------------------------------------------------------------------------------

    def execute(self, moves: Sequence[SlotMove], label: str) -> MoveStatistics:
        """Move all slots. Raise AdminError on the first failure."""
        node_ids = {node_id for move in moves for node_id in (move.source_id, move.target_id)}
        require_reachable(map(self.cluster.member_by_id, sorted(node_ids)), "for this move")
        started_s = time.monotonic()
        try:
            with self.screen.progress_bar(label, len(moves)) as advance:
                for pair, group in groupby(
                    moves, key=lambda move: (move.source_id, move.target_id)
                ):
                    source, target = map(self.cluster.member_by_id, pair)
                    slots = [move.slot for move in group]
                    self._move_slots_between(source, target, slots, advance)
        finally:
            self.stats.seconds += time.monotonic() - started_s
            self.close()
        return self.stats

    def close(self) -> None:
        """Close the connections that were opened for MIGRATE."""
        for connection in self._migrate_connections.values():
            connection.close()

    def _move_slots_between(
        self, source: Member, target: Member, slots: Sequence[int], advance: ProgressCallback
    ) -> None:
        self._wait_for_release(source, SlotSet.of(slots))
        if self._can_migrate_atomically(source, target):
            for chunk in _slot_batches(slots):
                self._migrate_atomically(source, target, SlotSet.of(chunk), advance)
        else:
            self._move_key_by_key(source, target, slots, advance)

    def _wait_for_release(self, source: Member, slots: SlotSet) -> None:
        """Wait for an earlier handover of the slots, which SETSLOT NODE would override."""

        def not_ready_reason() -> str:
            busy = slots & read_handover_slots(source.connection)
            return f"{source.name} is handing over slots {busy.text()}" if busy else ""

        hint = f"see what it is waiting for: {self.cluster.hint_command_line('check')}"
        wait_while_pending(
            not_ready_reason, "the handover has ended", self.options.timeout_s, self.screen, hint
        )

    # --- atomic -------------------------------------------------------------------------------

    def _can_migrate_atomically(self, source: Member, target: Member) -> bool:
        if self.options.method == "keys":
            return False
        for node in (source, target):
            if node.node_id not in self._atomic_support_by_node:
                is_supported = node.connection.supports_command("CLUSTER", "GETSLOTMIGRATIONS")
                self._atomic_support_by_node[node.node_id] = is_supported
        are_both_supported = (
            self._atomic_support_by_node[source.node_id]
            and self._atomic_support_by_node[target.node_id]
        )
        if self.options.method == "atomic" and not are_both_supported:
            raise AdminError(
                f"{source.name} or {target.name} does not support CLUSTER MIGRATESLOTS",
                "omit --method, or use --method keys",
            )
        lines = (read_cluster_nodes(node.connection) for node in (source, target))
        marks = [myself_line(line) for line in lines]
        # Slots that are already open must be finished key by key.
        return are_both_supported and not any(line.migrating or line.importing for line in marks)

    def _migrate_atomically(
        self, source: Member, target: Member, slots: SlotSet, advance: ProgressCallback
    ) -> None:
        for job in read_migration_jobs(source.connection):
            if job.is_active and not job.slots.is_disjoint(slots):
                self.screen.print_progress(
                    f"  waiting for the migration {job.name}, which is in progress"
                )
                self._wait_for_job(source, target, job.name)
        remaining = slots & myself_line(read_cluster_nodes(source.connection)).slots
        if remaining and not self._try_run_job(source, target, remaining):
            self._move_key_by_key(source, target, remaining, advance)
            self._record_atomic_migration(slots - remaining, target, advance)
            return
        self._wait_for_ownership(target, slots)
        self._record_atomic_migration(slots, target, advance)

    def _try_run_job(self, source: Member, target: Member, slots: SlotSet) -> bool:
        """Start an atomic migration and wait for it. Return False to fall back to MIGRATE."""
        known = {job.name for job in read_migration_jobs(source.connection)}
        ranges = [str(end) for pair in slots.ranges() for end in pair]
        args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *ranges, "NODE", target.node_id]
        try:
            source.connection.call(*args)
        except ReplyError as failure:
            if self.options.method == "atomic":
                raise
            # The nodes may run different server implementations, but all of them support MIGRATE.
            self.screen.print_progress(f"  {failure.text}; moving key by key instead")
            return False
        # The reply doesn't name the job, so look for a new one.
        started = [job for job in read_migration_jobs(source.connection) if job.name not in known]
        exports = [job for job in started if job.operation != "IMPORT"] or started
        if exports:
            self._wait_for_job(source, target, exports[0].name)
        return True

    def _record_atomic_migration(
        self, slots: SlotSet, target: Member, advance: ProgressCallback
    ) -> None:
        self.stats.moved_slot_count += len(slots)
        self.stats.atomic_slot_count += len(slots)
        advance(len(slots), f"to {target.name}")

    def _wait_for_job(self, source: Member, target: Member, name: str) -> None:
        shown_wait = ""
        deadline_s = time.monotonic() + self.options.job_timeout_s
        while time.monotonic() < deadline_s:
            job = next(
                (job for job in read_migration_jobs(source.connection) if job.name == name), None
            )
            if job is None or job.state == "success":
                return
            if not job.is_active:
                raise AdminError(
                    f"the migration of {job.slots.text()} from {source.name} to {target.name} "
                    f"{job.state}: {job.message or 'no reason given'}",
                    "the source still serves these slots: try again, or use --method keys",
                )
            wait = source.connection.info("cluster").get("cluster_migration_wait", shown_wait)
            if wait != shown_wait:
                self.screen.print_progress(f"  {wait}")
                shown_wait = wait
            time.sleep(_POLL_INTERVAL_S)
        raise AdminError(f"the migration from {source.name} hasn't finished in time", _RETRY_HINT)

    def _wait_for_ownership(self, target: Member, slots: SlotSet) -> None:
        deadline_s = time.monotonic() + self.options.timeout_s
        while missing := slots - myself_line(read_cluster_nodes(target.connection)).slots:
            if time.monotonic() > deadline_s:
                raise AdminError(
                    f"{target.name} still does not own {missing.text()}",
                    f"before you try again, run: {self.cluster.hint_command_line('check')}",
                )
            time.sleep(_POLL_INTERVAL_S)

    # --- key by key ---------------------------------------------------------------------------

    def _move_key_by_key(
        self, source: Member, target: Member, slots: Iterable[int], advance: ProgressCallback
    ) -> None:
        for slot in slots:
            self.move_slot(slot, source, target)
            advance(1, f"slot {slot} to {target.name}")

    def move_slot(self, slot: int, source: Member, target: Member) -> None:
        """Move one slot, resuming from whatever state an earlier attempt left it in."""
        try:
            if self.open_slot(slot, source, target):
                self.stats.moved_key_count += self.move_keys(slot, source, target)
                target.connection.call("CLUSTER", "SETSLOT", slot, "NODE", target.node_id)
            self._send_new_owner_to_source(slot, source, target)
        except UnreachableError as failure:
            raise AdminError(
                f"the move of slot {slot} from {source.name} to {target.name} stopped: "
                f"{failure.text}",
                _RETRY_HINT,
            ) from None
        self.stats.moved_slot_count += 1

    def open_slot(self, slot: int, source: Member, target: Member) -> bool:
        """Mark the slot as open on both nodes. Return False if the target already owns it."""
        try:
            target.connection.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.node_id)
        except ReplyError as failure:
            if _ALREADY_OWNER_ERROR in failure.reply:
                return False
            raise
        try:
            source.connection.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target.node_id)
        except ReplyError:
            # If an earlier attempt left the slot open, the target must keep serving the moved keys.
            is_open = slot in myself_line(read_cluster_nodes(source.connection)).migrating
            if not (is_open or target.connection.call("CLUSTER", "COUNTKEYSINSLOT", slot)):
                target.connection.call("CLUSTER", "SETSLOT", slot, "STABLE")
            raise
        return True

    def _send_new_owner_to_source(self, slot: int, source: Member, target: Member) -> None:
        """Notify the source of the slot's new owner.

        Only the source has to be updated immediately. Other nodes are updated via gossip (see
        `slot_announcements`).
        """
        args = ("CLUSTER", "SETSLOT", slot, "NODE", target.node_id)
        try:
            source.connection.call(*args)
        except ReplyError as failure:
            if _NOT_A_PRIMARY_ERROR not in failure.reply:
                raise
            # The source already received the update via gossip, and became a replica because this
            # was its last slot.

    def move_keys(self, slot: int, source: Member, target: Member) -> int:
        """Move all of a slot's keys to the target, and return the number of keys moved."""
        databases = non_empty_databases(source.connection)
        return sum(self._move_keys_in_database(slot, source, target, each) for each in databases)

    def _move_keys_in_database(
        self, slot: int, source: Member, target: Member, database: int
    ) -> int:
        connection = self._connection_for_migrate(source, database)
        deadline_s = time.monotonic() + self.options.timeout_s
        moved = 0
        # These two count consecutive batches. The keys of a batch may expire before MIGRATE runs.
        io_error_count = 0
        vanished_batch_count = 0
        while keys := self._next_keys_of_slot(connection, slot):
            # After an I/O error, the target may already have our copy of the keys.
            may_have_arrived = io_error_count > 0
            try:
                were_keys_found = self._send_migrate_command(
                    connection, target, keys, should_replace=may_have_arrived
                )
            except ReplyError as failure:
                if "BUSYKEY" in failure.reply:
                    moved += self._move_one_by_one(source, target, keys, database)
                    continue
                if _is_transient(failure):
                    if time.monotonic() > deadline_s:
                        raise
                elif failure.error_code != "IOERR":
                    raise
                elif io_error_count < _MAX_RETRIES:
                    io_error_count += 1
                else:
                    raise self._cannot_send_error(slot, source, target, failure) from None
                time.sleep(_POLL_INTERVAL_S)
                continue
            io_error_count = 0
            if were_keys_found:
                moved += len(keys)
                vanished_batch_count = 0
            elif vanished_batch_count < _MAX_RETRIES:
                vanished_batch_count += 1
            else:
                raise AdminError(
                    f"{source.name} lists keys of slot {slot} that it does not have",
                    "check the node's log, then try again",
                )
        return moved

    def _next_keys_of_slot(self, connection: Connection, slot: int) -> list[bytes]:
        reply = connection.call_list("CLUSTER", "GETKEYSINSLOT", slot, self.options.batch_size)
        return [key for key in reply if isinstance(key, bytes)]

    def _cannot_send_error(
        self, slot: int, source: Member, target: Member, failure: ReplyError
    ) -> AdminError:
        return AdminError(
            f"{source.name} can't send the keys of slot {slot} to {target.name}: {failure.reply}",
            f"once {target.name} is back or has been replaced, finish the slot: "
            f"{self.cluster.hint_command_line('fix')}",
        )

    def _send_migrate_command(
        self, connection: Connection, target: Member, keys: Sequence[bytes], *, should_replace: bool
    ) -> bool:
        """Run MIGRATE. Return False if none of the keys existed."""
        access = self.cluster.connection_options
        address = self.cluster.announced_address(target)
        args: list[Argument] = ["MIGRATE", address.host, address.port, "", connection.database]
        args.append(self.options.migrate_timeout_ms)
        if should_replace or self.options.should_replace:
            args.append("REPLACE")
        reply = connection.call(*args, *access.migrate_auth_args(), "KEYS", *keys)
        return reply != b"NOKEY"

    def _move_one_by_one(
        self, source: Member, target: Member, keys: Sequence[bytes], database: int
    ) -> int:
        """Move keys individually after a BUSYKEY error, replacing those with identical values."""
        connection = self._connection_for_migrate(source, database)
        moved = 0
        for key in keys:
            try:
                if self._send_migrate_command(connection, target, [key], should_replace=False):
                    moved += 1
            except ReplyError as failure:
                if "BUSYKEY" not in failure.reply:
                    raise
                if _dump_key(connection, key) != _dump_key(
                    self._connection_for_migrate(target, database), key
                ):
                    raise AdminError(
                        f"the key {key.decode(errors='backslashreplace')!r} is on {source.name} "
                        f"and on {target.name} with different values",
                        f"use --replace to keep the value from {source.name}, or delete the wrong "
                        "one",
                    ) from None
                if self._send_migrate_command(connection, target, [key], should_replace=True):
                    moved += 1
        return moved

    def _connection_for_migrate(self, node: Member, database: int) -> Connection:
        """Return a connection whose timeout is longer than the MIGRATE timeout."""
        found = self._migrate_connections.get((node.node_id, database))
        if found is None:
            seconds = (
                self.options.migrate_timeout_ms / 1000 + self.cluster.connection_options.timeout_s
            )
            found = Connection(
                node.nodes_line.address,
                self.cluster.connection_options.with_timeout(seconds),
                database,
            )
            self._migrate_connections[node.node_id, database] = found
        return found


def _is_transient(failure: ReplyError) -> bool:
    """Return whether MIGRATE failed because either node has just joined or started."""
    return any(error_code in failure.reply for error_code in _TRANSIENT_ERRORS)


def non_empty_databases(connection: Connection) -> list[int]:
    """Return the numbers of the node's non-empty databases."""
    fields = connection.info("keyspace")
    return [int(name[2:]) for name in fields if name.startswith("db")]


def _dump_key(connection: Connection, key: bytes) -> Reply:
    """Return the serialized value of a key, even if its slot is still being imported."""
    return connection.call_pipeline([("ASKING",), ("DUMP", key)])[1]


def _slot_batches(slots: Sequence[int]) -> Iterator[Sequence[int]]:
    for start in range(0, len(slots), ATOMIC_MIGRATION_SLOTS_MAX):
        yield slots[start : start + ATOMIC_MIGRATION_SLOTS_MAX]
