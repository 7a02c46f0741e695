"""Sets aside the writes that no other node has, before this node discards them.

The evidence that another node has a write is its data history (see `slots.history`). Only primaries
and the source of a full sync count. Otherwise, two replicas that both have to discard their keys
could each rely on the other.

A disk that is too full for a full sync or for a set-aside file usually stays full until an operator
intervenes. The node therefore backs off, and reports the error to the planner.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from ...gossip.messages import NodeId
from ...slots.hashing import key_slot
from ...slots.history import History, common_prefix_offset, includes_all_writes
from ...slots.planner.shape import Member, NodeAvailability
from ..cluster.cluster import Cluster
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..errors import CommandError
from ..formats.aof_reader import parse_command_at
from ..migration.coordinator import SlotMigrationCoordinator
from ..replication.replica import PrimaryAddress
from ..replication.state import Replication

_INITIAL_BACKOFF_MS: Final = 1_000
_BACKOFF_MAX_MS: Final = 60_000
#: A primary that hasn't tried again this long after the delay no longer has keys to discard.
_BACKOFF_EXPIRY_MS: Final = 10_000


class SetAsideStorage(Protocol):
    """The files containing keys that this node has set aside."""

    def save_keys(
        self, slots: Collection[int] | None, keys: Collection[bytes] | None = None
    ) -> str:
        """Write the keys that match both filters, and return the path. Raises OSError."""

    def paths(self) -> Sequence[str]:
        """Return the paths of the files that still exist, oldest first."""

    def file_sizes(self) -> Sequence[int]:
        """Return the size in bytes of each file that still exists."""

    def aof_commands_after(self, offset: int) -> Iterator[list[bytes]]:
        """Yield the AOF's commands after an offset. Raise LookupError if it lacks some of them."""


class _DiskErrorBackoff(NamedTuple):
    """The wait after a disk error."""

    error: str
    #: The primary at the time of the error, or None if this node was a primary.
    primary_at_error: PrimaryAddress | None
    delay_ms: int
    until_ms: int


class NodeDataGuard:
    """The `DataGuard` of a node with `cluster-join`."""

    def __init__(
        self,
        context: NodeContext,
        gate: Gate,
        cluster: Cluster,
        migration: SlotMigrationCoordinator,
        replication: Replication,
        files: SetAsideStorage,
    ) -> None:
        self._context = context
        self._gate = gate
        self._cluster = cluster
        self._migration = migration
        self._replication = replication
        self.set_aside_files = files
        #: The planner's latest view of the cluster.
        self.cluster_members: Collection[Member] = ()
        self._just_exported_slots: set[int] = set()
        self._disk_error_backoff: _DiskErrorBackoff | None = None
        context.config.on_change("cluster-set-aside", self._end_backoff)
        # The migration ends its job when it is notified, so this listener must come first.
        cluster.listeners.insert(0, self)

    def on_slots_moved(self, slots: Sequence[int], owner_id: NodeId | None) -> None:
        self._just_exported_slots = self._migration.slots_being_exported().intersection(slots)

    def on_demoted(self) -> None:
        self._just_exported_slots = set()

    def awaits_old_primary_status(self) -> bool:
        if (
            self._replication.history_in_own_shard() is not None
            or not self._cluster.total_key_count()
        ):
            return False
        is_unknown = (
            NodeAvailability.UP < node.availability < NodeAvailability.UNRESPONSIVE
            for node in self.cluster_members
        )
        return len(self.cluster_members) < 2 or any(is_unknown)

    def on_disk_error(self, failure: OSError) -> None:
        last, now_ms = self._current_backoff(), self._context.clock.monotonic_ms
        delay_ms = _INITIAL_BACKOFF_MS if last is None else min(2 * last.delay_ms, _BACKOFF_MAX_MS)
        error = failure.strerror or type(failure).__name__
        self._disk_error_backoff = _DiskErrorBackoff(
            error, self._replication.primary, delay_ms, now_ms + delay_ms
        )

    @property
    def is_backing_off_after_disk_error(self) -> bool:
        backoff = self._current_backoff()
        return backoff is not None and self._context.clock.monotonic_ms < backoff.until_ms

    @property
    def disk_error(self) -> str:
        """The error that keeps this node from replacing or discarding keys, or an empty string."""
        backoff = self._current_backoff()
        return "" if backoff is None else backoff.error

    def _current_backoff(self) -> _DiskErrorBackoff | None:
        """Return the current backoff, after ending it if its cause no longer applies."""
        backoff, replication = self._disk_error_backoff, self._replication
        if backoff is not None:
            late_ms = self._context.clock.monotonic_ms - backoff.until_ms
            is_abandoned = backoff.primary_at_error is None and late_ms > _BACKOFF_EXPIRY_MS
            if (
                is_abandoned
                or replication.is_link_up
                or replication.primary != backoff.primary_at_error
            ):
                self._end_backoff()
        return self._disk_error_backoff

    def _end_backoff(self) -> None:
        self._disk_error_backoff = None

    def prepare_to_discard_keys(
        self, reason: str, slots: Collection[int] | None = None, source: History | None = None
    ) -> bool:
        keyspace = self._context.keyspace
        filled_slots = set(keyspace.non_empty_slots())
        if slots is not None:
            filled_slots = filled_slots.intersection(slots) - self._just_exported_slots
        self._replication.add_unstreamed_writes_to_offset()
        history, others = self._replication.lineage.history, [source or ()]
        # A status may predate a restart of its sender, so within a shard only the source counts.
        if source is None or self._replication.history_in_own_shard() is None:
            others += self._other_primaries_histories()
        common_offset = max(common_prefix_offset(history, other) for other in others)
        # A durable shard's elections preserve every acknowledged write in its log, so it is enough
        # that the other copy has the same origin. Data without a shard record predates the log.
        is_covered = history and any(includes_all_writes(other, history) for other in others)
        if (
            not filled_slots
            or is_covered
            or (common_offset and self._cluster.durable_shard.latest_shard_record is not None)
        ):
            return True
        keys = self._find_keys_written_after(common_offset) if common_offset else None
        if keys is not None:
            databases = list(keyspace.existing_databases())
            stored = (
                key
                for key in keys
                if any(db.get_even_if_expired(key) is not None for db in databases)
            )
            filled_slots.intersection_update(map(key_slot, stored))
        if not filled_slots:
            self._context.log.warning(
                f"This node discards writes because {reason}. They left no keys to set aside, but "
                "keys that they deleted may reappear."
            )
            return True
        is_entire_dataset = slots is None and keys is None
        return self._write_set_aside_file(reason, None if is_entire_dataset else filled_slots, keys)

    def _other_primaries_histories(self) -> Iterator[History]:
        for node in self.cluster_members:
            if node.is_primary and node.is_up and node.node_id != self._cluster.core.node_id:
                yield node.self_report.data_history or ()

    def _find_keys_written_after(self, offset: int) -> set[bytes] | None:
        """Return the keys written after an offset, or None if they can't be determined."""
        backlog = self._replication.backlog
        try:
            if backlog is not None and backlog.can_resume_from(offset + 1):
                return self._keys_written_by(
                    _parse_commands(b"".join(backlog.chunks_since(offset + 1)))
                )
            return self._keys_written_by(self.set_aside_files.aof_commands_after(offset))
        except (LookupError, ValueError, CommandError) as failure:
            self._context.log.verbose(f"Cannot find the writes after offset {offset}: {failure!r}")
            return None

    def _keys_written_by(self, requests: Iterable[list[bytes]]) -> set[bytes]:
        """Return the keys of some commands. Raise LookupError if one may write any key."""
        keys: set[bytes] = set()
        for args in requests:
            command = self._gate.commands_by_original_name[args[0].upper()]
            if command.subcommands:
                command = self._gate.resolve_subcommand(command, args)
            if command.key_finder is not None:
                keys.update(command.key_finder(args))
            elif command.is_write:
                raise LookupError(command.full_name)
        return keys

    def _write_set_aside_file(
        self, reason: str, slots: set[int] | None, keys: set[bytes] | None
    ) -> bool:
        log = self._context.log
        text = f"This node must discard keys because {reason}, but no other node is known to have"
        if not self._context.config.cluster_set_aside:
            log.warning(f"{text} them. They were discarded, because cluster-set-aside is no.")
            return True
        if self.is_backing_off_after_disk_error:
            return False
        try:
            path = self.set_aside_files.save_keys(slots, keys)
        except OSError as failure:
            self.on_disk_error(failure)
            log.warning(f"{text} them. It keeps them until it can save them: {failure.strerror}.")
            return False
        self._end_backoff()
        log.warning(
            f"{text} them. They were set aside in {path} in its data directory. List them with "
            "'clustrio dump FILE'. To add the keys that the cluster doesn't have, run 'clustrio "
            "cluster restore HOST:PORT FILE --skip-existing'. Delete the file when you are done."
        )
        return True


def _parse_commands(stream: bytes) -> Iterator[list[bytes]]:
    """Yield the commands in a part of the replication stream. Raises ValueError."""
    position = 0
    while position < len(stream):
        found = parse_command_at(stream, position)
        if found is None:
            raise ValueError(position)
        args, position = found
        yield args
