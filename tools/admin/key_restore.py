"""Restore the keys of a backup: check all of them, send them with RESTORE, and verify the result.

Each step reads the files again, so that the memory usage doesn't depend on their size.
"""

import argparse
import secrets
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import batched
from typing import Final

import hiredis
from attrs import define, frozen

from ...node.formats.rdb import opcodes
from ...slots.hashing import hash_tag_for_slot
from ..common.replicas import ReplicationCheckpoint
from ..common.wire import Argument
from .byte_progress import show_byte_progress
from .connection import PIPELINE_COMMANDS_MAX, Connection, close_all
from .duplicate_keys import open_duplicate_key_finder
from .failures import AdminError, ReplyError, UnreachableError
from .non_key_restore import quote_bytes
from .rdb_reader import RdbFile, RdbKey
from .screen import CommandOutput, format_count
from .topology import Cluster, Member
from .waiting import wait_while_pending

#: Position of the RDB version in a DUMP payload, just before the checksum.
_DUMP_VERSION_SLICE: Final = slice(-10, -8)
_REPLICATION_TIMEOUT_S: Final = 600
_WAIT_COMMAND_TIMEOUT_MS: Final = 1_000
#: Half of the shortest idle `timeout` that a node can have.
_KEEP_ALIVE_INTERVAL_MS: Final = 500
#: The limits on the size of a request can't be configured to less than 1 MiB.
_ALWAYS_ACCEPTED_BYTES: Final = 1_000_000


@define
class KeyCounts:
    """What happens to the keys of a backup in one pass over its files."""

    restored: int = 0
    already_existing: int = 0
    expired: int = 0


def already_exists_error(description: str) -> AdminError:
    return AdminError(
        f"the cluster already has {description}",
        "use --replace to overwrite existing data, or --skip-existing to keep it",
    )


class OwnerConnections:
    """A connection to each database of each slot owner, which is opened on first use."""

    def __init__(self, owners: Sequence[Member], *, is_awaited: bool) -> None:
        """`is_awaited` means that the cluster rejects other clients until the restore has ended."""
        self.owner_by_slot = {slot: node for node in owners for slot in node.nodes_line.slots}
        self._owners = owners
        self._is_awaited = is_awaited
        self._connections: dict[tuple[Member, int], Connection] = {}
        self._kept_alive_ms = _monotonic_ms()

    def close(self) -> None:
        close_all(self._connections.values())

    def keep_alive(self) -> None:
        """Prevent the owners from closing connections, which may be unused for many minutes."""
        if _monotonic_ms() - self._kept_alive_ms < _KEEP_ALIVE_INTERVAL_MS:
            return
        self._kept_alive_ms = _monotonic_ms()
        for connection in self._connections.values():
            connection.keep_alive()
        for node in self._owners:
            node.connection.keep_alive()

    def to_all_owners(self, database: int) -> list[Connection]:
        return [self.to_owner(node, database) for node in self._owners]

    def to_owner(self, node: Member, database: int) -> Connection:
        if (node, database) in self._connections:
            return self._connections[node, database]
        access = node.connection.connection_options
        connection = Connection(node.nodes_line.address, access, database)
        self._connections[node, database] = connection
        try:
            connection.call("PING")
        except ReplyError as failure:
            raise AdminError(
                f"the backup needs database {database}, but {failure.text}",
                f"start the nodes with 'cluster-databases {database + 1}' or more",
            ) from None
        # A key may be larger than `maxmemory-clients`, which would get this client evicted. Ignore
        # the reply: if the user isn't allowed to run this command, smaller keys can still be
        # restored.
        connection.call_pipeline([("CLIENT", "NO-EVICT", "ON")])
        if self._is_awaited:
            connection.call("CLUSTER", "RESTORE", "BEGIN")
        return connection

    def wait_for_replication(self, cluster: Cluster, screen: CommandOutput) -> None:
        """Wait until the keys would survive a failover or a restart."""
        for (node, _), connection in self._connections.items():
            replica_count = sum(each.is_reachable for each in cluster.replicas_of(node))
            has_aof = connection.info("persistence").get("aof_enabled") == "1"
            # WAIT wouldn't cover the keys of an earlier attempt, which --skip-existing keeps.
            checkpoint = ReplicationCheckpoint(connection.call)
            wait_while_pending(
                partial(
                    _not_persisted_reason, connection, checkpoint, replica_count, has_aof=has_aof
                ),
                "the restored keys are replicated and saved",
                _REPLICATION_TIMEOUT_S,
                screen,
                "restore again with --replace, once this passes: "
                f"{cluster.hint_command_line('check')}",
            )


@frozen
class _Census:
    """The number of keys in a database, and the number of keys that its node has evicted."""

    key_count: int
    evicted_count: int


class _Target:
    """One database of one node."""

    def __init__(self, connection: Connection, owned_slot: int) -> None:
        self.connection = connection
        self.restored_count = 0
        token = secrets.token_hex(16).encode()
        #: No key starts with this prefix, which selects one of the node's slots.
        self._unused_prefix = b"{%b}%b" % (hash_tag_for_slot(owned_slot), token)
        #: The size up to which the node accepts a key, for each RDB type and version.
        self._accepted_bytes: dict[tuple[int, bytes], int] = {}
        self._first_census = self._maybe_take_census()

    def _maybe_take_census(self) -> _Census | None:
        """Return None if the keys must be checked one by one, which also reports the reason."""
        # EXISTS fails if the node is no longer a primary, or if the user can't access all keys.
        replies = self.connection.call_pipeline([("EXISTS", self._unused_prefix), ("DBSIZE",)])
        match replies, self.connection.info("stats").get("evicted_keys"):
            case [0, int(key_count)], str(evicted_count):
                return _Census(key_count, int(evicted_count))
            case _:
                return None

    @property
    def was_empty(self) -> bool:
        return self._first_census is not None and self._first_census.key_count == 0

    def is_verified_by_key_count(self) -> bool:
        """Return whether the database was empty, and now has as many keys as were restored."""
        if self._first_census is None or not self.was_empty:
            return False
        # The key count alone would miss keys that were evicted in favor of another client's keys.
        expected = _Census(self.restored_count, self._first_census.evicted_count)
        return self._maybe_take_census() == expected

    def require_values_accepted(self, keys: Sequence[RdbKey]) -> None:
        """Let the node parse the values that it might reject, although they passed our reader.

        Each is restored under an unused name and with an expiration time in the past, so it is
        never stored.
        """
        doubtful = []
        for key in keys:
            value = key.value
            if type(value) is bytes and len(key.name) + len(value) <= _ALWAYS_ACCEPTED_BYTES:
                continue
            payload = key.restore_payload()
            kind = (payload[0], payload[_DUMP_VERSION_SLICE])
            size = len(key.name) + len(payload)
            if size > self._accepted_bytes.get(kind, 0):
                self._require_kind_and_size_accepted(key, payload, size)
                self._accepted_bytes[kind] = max(size, _ALWAYS_ACCEPTED_BYTES)
            elif payload[0] == opcodes.MODULE_2:
                # Only the module can validate its values, so the node must see each of them.
                doubtful.append((key, payload))
        self._try_values(doubtful)

    def _require_kind_and_size_accepted(self, key: RdbKey, payload: bytes, size: int) -> None:
        try:
            self._try_values([(key, payload)])
        except UnreachableError as failure:
            # A node closes the connection if a request exceeds its limits.
            if size <= _ALWAYS_ACCEPTED_BYTES:
                raise
            raise _too_large_error(key, payload, failure) from None

    def _try_values(self, keys_and_payloads: Sequence[tuple[RdbKey, bytes]]) -> None:
        commands: list[Sequence[Argument]] = [
            ("RESTORE", self._unused_prefix + key.name, 1, payload, "ABSTTL")
            for key, payload in keys_and_payloads
        ]
        replies = self.connection.call_pipeline(commands)
        for (key, payload), reply in zip(keys_and_payloads, replies, strict=True):
            if isinstance(reply, hiredis.ReplyError):
                refusal = self.connection.reply_error(["RESTORE"], reply)
                if "Protocol error" in refusal.reply:
                    raise _too_large_error(key, payload, refusal)
                raise AdminError(
                    f"the cluster rejected {quote_bytes(key.name)}: {refusal.text}",
                    "restore it into nodes of the same version, with the same extensions",
                )


def _too_large_error(key: RdbKey, payload: bytes, failure: AdminError) -> AdminError:
    return AdminError(
        f"the cluster did not accept the {len(payload):,} bytes of {quote_bytes(key.name)}: "
        f"{failure.text}",
        "raise proto-max-bulk-len and client-query-buffer-limit on all nodes",
    )


@frozen
class _Batch:
    """Keys that belong to the same node and database."""

    target: _Target
    unexpired_keys: list[RdbKey]
    expired_count: int


class KeyRestorer:
    """Restores keys in three steps: check, restore and verify."""

    def __init__(
        self,
        connections: OwnerConnections,
        snapshots: Sequence[RdbFile],
        options: argparse.Namespace,
        screen: CommandOutput,
    ) -> None:
        self._connections = connections
        self._snapshots = snapshots
        self._options = options
        self._screen = screen
        self._targets: dict[tuple[Member, int], _Target] = {}
        self.total_bytes = sum(snapshot.path.stat().st_size for snapshot in snapshots)

    def check_keys(self) -> KeyCounts:
        """Return the expected counts, or raise AdminError, without modifying the cluster."""
        options = self._options
        counts = KeyCounts()
        # The second copy of a key would stop the restore halfway. `backup` never saves a key twice.
        is_from_other_tool = any(snapshot.sha256 is None for snapshot in self._snapshots)
        rejects_duplicates = is_from_other_tool and not (options.replace or options.skip_existing)
        with open_duplicate_key_finder() as finder:
            for batch in self._batches("checking"):
                keys = batch.unexpired_keys
                batch.target.require_values_accepted(keys)
                if rejects_duplicates:
                    finder.add(keys)
                existing = []
                if not (options.replace or batch.target.was_empty):
                    existing = _filter_by_existence(batch.target.connection, keys, exists=True)
                if existing and not options.skip_existing:
                    raise already_exists_error(quote_bytes(existing[0].name))
                counts.restored += len(keys) - len(existing)
                counts.already_existing += len(existing)
                counts.expired += batch.expired_count
            if (name := finder.maybe_duplicate()) is not None:
                raise AdminError(
                    f"the backup contains {quote_bytes(name)} more than once",
                    "use --replace to restore its last value, or --skip-existing for its first",
                )
        return counts

    def restore_keys(self) -> KeyCounts:
        counts = KeyCounts()
        # Each node stores a batch while the next one is being read and encoded.
        unanswered = defaultdict[_Target, list[bytes]](list)
        for batch in self._batches("restoring"):
            target = batch.target
            commands = [self._restore_command(key) for key in batch.unexpired_keys]
            self._count_replies(target, unanswered[target], counts)
            target.connection.start_pipeline(commands)
            unanswered[target] = [key.name for key in batch.unexpired_keys]
            counts.expired += batch.expired_count
        for target, names in unanswered.items():
            self._count_replies(target, names, counts)
        return counts

    def _count_replies(self, target: _Target, names: Sequence[bytes], counts: KeyCounts) -> None:
        """Wait for the replies to the RESTORE commands for these keys."""
        replies = target.connection.read_replies(len(names))
        for name, reply in zip(names, replies, strict=True):
            if not isinstance(reply, hiredis.ReplyError):
                counts.restored += 1
                target.restored_count += 1
            elif str(reply).startswith("BUSYKEY") and self._options.skip_existing:
                counts.already_existing += 1
            else:
                refusal = target.connection.reply_error(["RESTORE"], reply)
                raise AdminError(
                    f"the restore is incomplete at {quote_bytes(name)}: {refusal.text}",
                    "fix the cause, then run the restore again with --skip-existing or --replace",
                )

    def verify_keys_exist(self) -> None:
        """Check that every key exists, because a full node may evict keys it has just accepted."""
        if all(target.is_verified_by_key_count() for target in self._targets.values()):
            return
        missing = 0
        for batch in self._batches("verifying"):
            connection = batch.target.connection
            absent = _filter_by_existence(connection, batch.unexpired_keys, exists=False)
            now_ms = _node_time_ms(connection)
            missing += sum(not key.has_expired(now_ms) for key in absent)
        if missing:
            raise AdminError(
                f"{format_count(missing, 'key')} missing after the restore: evicted or deleted",
                "raise maxmemory or add nodes, then run the restore again with --skip-existing",
            )

    def _batches(self, label: str) -> Iterator[_Batch]:
        """Read all files again, and show the progress under this label."""
        owner_by_slot = self._connections.owner_by_slot
        # A node can't be asked for its time before each batch, while it is storing the last one.
        clock_offsets_ms: dict[_Target, int] = {}
        with show_byte_progress(self._screen, label, self.total_bytes) as progress:
            for keys in (keys for each in self._snapshots for keys in each.keys(progress.advance)):
                self._connections.keep_alive()
                groups = defaultdict[tuple[Member, int], list[RdbKey]](list)
                for key in keys:
                    groups[owner_by_slot[key.slot], key.database].append(key)
                for location, group in groups.items():
                    if location not in self._targets:
                        connection = self._connections.to_owner(*location)
                        self._targets[location] = _Target(connection, group[0].slot)
                    target = self._targets[location]
                    if target not in clock_offsets_ms:
                        node_time_ms = _node_time_ms(target.connection)
                        clock_offsets_ms[target] = node_time_ms - _monotonic_ms()
                    now_ms = _monotonic_ms() + clock_offsets_ms[target]
                    for part in batched(group, PIPELINE_COMMANDS_MAX, strict=False):
                        unexpired = [key for key in part if not key.has_expired(now_ms)]
                        yield _Batch(target, unexpired, expired_count=len(part) - len(unexpired))

    def _restore_command(self, key: RdbKey) -> Sequence[Argument]:
        # hiredis encodes bytes much faster than strings and numbers.
        args: tuple[bytes, ...]
        if key.expire_at_ms is None:
            args = (b"RESTORE", key.name, b"0", key.restore_payload())
        else:
            args = (
                b"RESTORE",
                key.name,
                b"%d" % key.expire_at_ms,
                key.restore_payload(),
                b"ABSTTL",
            )
        if key.lfu_frequency is not None:
            args += (b"FREQ", b"%d" % key.lfu_frequency)
        elif key.idle_s is not None:
            args += (b"IDLETIME", b"%d" % key.idle_s)
        return (*args, b"REPLACE") if self._options.replace else args


def _not_persisted_reason(
    connection: Connection, checkpoint: ReplicationCheckpoint, replica_count: int, *, has_aof: bool
) -> str:
    """Return what is still missing the restored keys, or an empty string."""
    if replica_count and not checkpoint.is_acknowledged_by(replica_count):
        return f"a replica of {connection.address} is behind"
    if has_aof and not connection.call_list("WAITAOF", 1, 0, _WAIT_COMMAND_TIMEOUT_MS)[0]:
        return f"{connection.address} has not synced its AOF"
    return ""


def _filter_by_existence(
    connection: Connection, keys: Sequence[RdbKey], *, exists: bool
) -> list[RdbKey]:
    """Return the keys that exist on the node, or the missing keys if `exists` is false."""
    replies = connection.call_pipeline([(b"EXISTS", key.name) for key in keys])
    for reply in replies:
        if isinstance(reply, hiredis.ReplyError):
            raise connection.reply_error(["EXISTS"], reply)
    return [key for key, reply in zip(keys, replies, strict=True) if bool(reply) == exists]


def _monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


def _node_time_ms(connection: Connection) -> int:
    """Return the node's current time, since its clock determines which keys have expired."""
    match connection.call_list("TIME"):
        case [bytes(seconds), bytes(microseconds)]:
            return int(seconds) * 1000 + int(microseconds) // 1000
        case reply:
            raise AdminError(
                f"{connection.address} replies {reply!r} to TIME", "check the node's log"
            )
