"""Restore a backup into a cluster with any number of shards.

Each key is sent to the owner of its slot. All databases, TTLs, functions and indexes are restored,
and expired keys are skipped. Nothing is changed if a file is corrupt, if the cluster is missing a
database or data type, or if a key already exists (unless you use --replace or --skip-existing).
Afterwards, the command verifies that every key exists.

BACKUP is an RDB file, which may come from another tool, or a directory or URL as for `backup`. If
it contains several backups, the newest is used. An empty backup is rejected unless you use
--allow-empty.

A new cluster with cluster-await-restore starts accepting clients once its replicas have the keys.
"""

import argparse
import json
import secrets
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

import hiredis
from attrs import Factory, define, frozen

from ....node.formats.rdb.options import no_evict_flag_dropped_warning
from ....slots.hashing import hash_tag_for_slot
from ....slots.slotset import SlotSet
from ...common.replicas import ReplicationCheckpoint
from ...common.wire import Argument
from .. import non_key_restore
from ..backup_storage import (
    MANIFEST_FILE_NAME,
    PARTIAL_SUFFIX,
    Bucket,
    checksum,
    list_backup_files,
    newest_complete_backup,
    parse_backup_location,
)
from ..connection import Connection, close_all
from ..consistent_snapshot import require_stable_slot_owners
from ..failures import AdminError, ReplyError
from ..non_key_restore import quote_bytes
from ..options import (
    add_address_argument,
    add_confirmation_options,
    open_cluster,
    reject_address_as_path,
)
from ..rdb_reader import RdbFile, RdbKey
from ..retention import find_newest_non_empty_backup
from ..screen import CommandOutput, CommandResult, Json, format_count
from ..topology import Cluster, Member
from ..waiting import wait_while_pending

#: Position of the RDB version in a DUMP payload, just before the checksum.
_DUMP_VERSION_SLICE: Final = slice(-10, -8)
_REPLICATION_TIMEOUT_S: Final = 600
_WAIT_COMMAND_TIMEOUT_MS: Final = 1_000


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument("backup", metavar="BACKUP", help="an RDB file, a directory or an S3 URL")
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--replace", action="store_true", help="overwrite keys that the cluster already has"
    )
    which.add_argument(
        "--skip-existing", action="store_true", help="keep keys that the cluster already has"
    )
    parser.add_argument(
        "--skip-module-data",
        action="store_true",
        help="skip auxiliary data saved by Redis modules, such as indexes",
    )
    parser.add_argument(
        "--allow-empty", action="store_true", help="accept a backup that contains no keys"
    )
    parser.add_argument(
        "--if-waiting",
        action="store_true",
        help="do nothing unless cluster-await-restore makes the cluster wait",
    )
    add_confirmation_options(parser)


@define
class _KeyCounts:
    """What happens to the keys of a backup in one pass over its files."""

    restored: int = 0
    already_existing: int = 0
    expired: int = 0


@frozen
class _Outcome:
    """The result of a restore, or the expected result in a dry run."""

    keys: _KeyCounts = Factory(_KeyCounts)
    #: The number of keys in slots that their nodes didn't own, which aren't restored.
    unowned_key_count: int = 0
    #: The commands that restore functions and indexes.
    commands: Sequence[str] = ()


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    source = options.backup
    reject_address_as_path(source)
    if options.if_waiting:
        # Check this first: the backup may be long gone when a deployment script runs again.
        with open_cluster(options) as cluster:
            if not _is_awaiting_restore(cluster):
                screen.print_result(
                    "the cluster is not waiting for a restore, so nothing was restored"
                )
                return CommandResult.ok(_json_fields(source, options, _Outcome()))
    with ExitStack() as exit_stack:
        try:
            source, path = _fetch_backup(source, exit_stack, screen)
        except OSError as failure:
            hint = "check the path; downloads from an object store are staged in TMPDIR"
            raise AdminError(f"{failure.filename or source}: {failure.strerror}", hint) from None
        snapshots = _find_snapshots(path)
        with open_cluster(options) as cluster:
            outcome = _restore(cluster, source, snapshots, options, screen)
    _show_outcome(outcome, screen, is_dry_run=options.dry_run)
    return CommandResult.ok(_json_fields(source, options, outcome))


def _restore(
    cluster: Cluster,
    source: str,
    snapshots: Sequence[RdbFile],
    options: argparse.Namespace,
    screen: CommandOutput,
) -> _Outcome:
    owners = require_stable_slot_owners(cluster, "to receive keys")
    is_awaited = options.if_waiting or _is_awaiting_restore(cluster)
    with closing(_OwnerConnections(owners, is_awaited=is_awaited)) as connections:
        restorer = _KeyRestorer(connections, snapshots, options, screen)
        screen.print_result(
            f"{format_count(len(snapshots), 'file')} to load ({restorer.total_bytes:,} bytes)"
        )
        # This reads the files, so their counts and their other contents are known afterward.
        counts = restorer.check_keys()
        _require_no_module_data(snapshots, options)
        steps = non_key_restore.plan_non_key_restore(
            snapshots, connections.to_all_owners, partial(_should_replace, options)
        )
        if not (options.allow_empty or any(snapshot.key_count for snapshot in snapshots)):
            raise AdminError(f"{source} contains no keys", _empty_backup_hint(options.backup))
        commands = [*dict.fromkeys(step.describe() for step in steps)]
        _show_plan(commands, snapshots, screen)
        if not options.dry_run:
            screen.confirm("continue?", assume_yes=options.yes)
            # Create the indexes first. An index with SKIPINITIALSCAN would miss keys loaded before
            # it.
            for step in steps:
                step.connection.call(*step.command)
            counts = restorer.restore_keys()
            if is_awaited:
                connections.wait_for_replication(cluster, screen)
            restorer.verify_keys_exist()
            if is_awaited:
                _end_restore_mode(cluster, owners, screen)
    return _Outcome(counts, sum(snapshot.unowned_key_count for snapshot in snapshots), commands)


def _require_no_module_data(snapshots: Sequence[RdbFile], options: argparse.Namespace) -> None:
    modules = {name for snapshot in snapshots for name in snapshot.modules_with_aux_data}
    if modules and not options.skip_module_data:
        raise AdminError(
            f"the data of these modules cannot be restored: {', '.join(sorted(modules))}",
            "use --skip-module-data to restore the rest",
        )


def _should_replace(options: argparse.Namespace, description: str) -> bool:
    """Return whether to overwrite existing data. Raise AdminError if the user didn't choose."""
    if not (options.replace or options.skip_existing):
        raise _already_exists_error(description)
    return bool(options.replace)


def _already_exists_error(description: str) -> AdminError:
    return AdminError(
        f"the cluster already has {description}",
        "use --replace to overwrite existing data, or --skip-existing to keep it",
    )


def _show_outcome(outcome: _Outcome, screen: CommandOutput, *, is_dry_run: bool) -> None:
    keys = outcome.keys
    verb = "would be restored" if is_dry_run else "restored"
    screen.print_result(f"{format_count(keys.restored, 'key')} {verb}", "green")
    if keys.already_existing or keys.expired:
        screen.print_result(f"{keys.already_existing} already existed, {keys.expired} had expired")
    if unowned := outcome.unowned_key_count:
        screen.print_result(
            f"{unowned} skipped because they were in slots that their nodes did not own"
        )


def _json_fields(source: str, options: argparse.Namespace, outcome: _Outcome) -> dict[str, Json]:
    return {
        "backup": source,
        "dry_run": options.dry_run,
        "keys": outcome.keys.restored,
        "skipped": outcome.keys.already_existing,
        "expired": outcome.keys.expired,
        "foreign": outcome.unowned_key_count,
        "commands": outcome.commands,
    }


def _is_awaiting_restore(cluster: Cluster) -> bool:
    """Return whether all nodes are waiting for a restore."""
    infos = [node.connection.info("cluster") for node in cluster.reachable_nodes]
    states = {info.get("cluster_restore", "none") for info in infos} - {"unknown"}
    if not states:
        raise AdminError(
            f"{cluster.seed} has not joined a cluster yet",
            f"wait for it with: {cluster.hint_command_line('shape', '--wait')}",
        )
    return states == {"awaited"}


def _end_restore_mode(cluster: Cluster, owners: Sequence[Member], screen: CommandOutput) -> None:
    """Let clients in. One node would suffice, but the others would then lag behind this command."""
    owners[0].connection.call("CLUSTER", "RESTORE", "END")
    for node in cluster.reachable_nodes:
        try:
            node.connection.call("CLUSTER", "RESTORE", "END")
        except AdminError as failure:
            screen.print_progress(f"the other nodes will notify {node.name}: {failure.text}")
    screen.print_result("the cluster now accepts clients")


def _empty_backup_hint(source: str) -> str:
    storage = parse_backup_location(source)
    if directory := find_newest_non_empty_backup(storage):
        return f"restore {storage.describe(directory)}, the newest backup that has keys"
    return "use another backup, or use --allow-empty if the cluster was meant to be empty"


def _show_plan(
    commands: Sequence[str], snapshots: Sequence[RdbFile], screen: CommandOutput
) -> None:
    """Show the commands and warnings that the operator should review before confirming."""
    # With --json, the confirmation prompt goes to stderr, so print the plan there too.
    show = screen.print_progress if screen.is_json else screen.print_result
    if commands:
        show(f"the restore will run {format_count(len(commands), 'command')} from the backup:")
    for command in commands:
        show(f"  {command}")
    if flagged := sum(snapshot.no_evict_key_count for snapshot in snapshots):
        show(f"warning: {no_evict_flag_dropped_warning(flagged)}", "yellow")


def _fetch_backup(source: str, exit_stack: ExitStack, screen: CommandOutput) -> tuple[str, Path]:
    """Select a backup, download it if necessary, and return its description and local path."""
    storage = parse_backup_location(source)
    if directory := newest_complete_backup(storage):
        screen.print_result(f"the newest backup is {storage.describe(directory)}")
    if not isinstance(storage, Bucket):
        return storage.describe(directory), storage.path / directory
    names = list_backup_files(storage, directory)
    if MANIFEST_FILE_NAME not in names:
        raise AdminError(
            f"{source} contains no complete backup", "use the URL that was given to 'backup'"
        )
    staging = Path(
        exit_stack.enter_context(tempfile.TemporaryDirectory(prefix="clustrio-restore-"))
    )
    with screen.progress_bar("downloading", len(names)) as advance:
        for name in names:
            with (staging / name).open("wb") as file:
                file.writelines(storage.read(directory, name))
            advance(1, name)
    return storage.describe(directory), staging


def _find_snapshots(source: Path) -> list[RdbFile]:
    if source.is_file():
        return [RdbFile(source, SlotSet.full())]
    nodes = source / MANIFEST_FILE_NAME
    if (source / (MANIFEST_FILE_NAME + PARTIAL_SUFFIX)).exists():
        raise AdminError(f"the backup in {source} was interrupted", "use another backup")
    if nodes.exists():
        try:
            return _snapshots_from_manifest(nodes)
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as failure:
            raise AdminError(
                f"{nodes} does not describe a complete backup: {failure}",
                "use another backup, or restore its RDB files one by one",
            ) from None
    found = sorted(source.glob("*.rdb"))
    if not found:
        raise AdminError(
            f"{source} contains neither {MANIFEST_FILE_NAME} nor an *.rdb file",
            "use the directory of a backup, or an RDB file",
        )
    return [RdbFile(path, SlotSet.full()) for path in found]


def _snapshots_from_manifest(nodes: Path) -> list[RdbFile]:
    """Return a snapshot for each file listed in nodes.json.

    A nodes.json written by redis-cli also lists replicas, which are skipped, and open slots, which
    are rejected.
    """
    snapshots = []
    covered = SlotSet()
    # File names in nodes.json are untrusted, so only use them to select files in the same
    # directory.
    files = {path.name: path for path in sorted(nodes.parent.iterdir())}
    for row in json.loads(nodes.read_text(encoding="utf-8")):
        if row.get("migrating") or row.get("importing"):
            raise ValueError("a slot was moving")
        if row.get("replicate") or not row["slots"]:
            continue
        if "file" in row:
            path = files.get(Path(row["file"]).name)
        else:
            path = next(
                (files[name] for name in files if name.endswith(f"{row['name']}.rdb")), None
            )
        if path is None or not path.is_file():
            raise ValueError(f"the file of {row['name']!r} is missing")
        if row.get("bytes") not in (None, path.stat().st_size):
            raise ValueError(f"{path.name} is corrupt: it should have {row['bytes']} bytes")
        if "sha256" in row and row["sha256"] != checksum(path):
            raise ValueError(f"{path.name} is corrupt: checksum mismatch")
        slots = SlotSet.of_ranges(tuple(pair) for pair in row["slots"])
        snapshots.append(RdbFile(path, slots, row.get("keys")))
        covered |= slots
    if missing := covered.complement():
        raise ValueError(f"{len(missing)} slots are not covered by any file")
    return snapshots


class _OwnerConnections:
    """A connection to each database of each slot owner, which is opened on first use."""

    def __init__(self, owners: Sequence[Member], *, is_awaited: bool) -> None:
        """`is_awaited` means that the cluster rejects other clients until the restore has ended."""
        self.owner_by_slot = {slot: node for node in owners for slot in node.nodes_line.slots}
        self._owners = owners
        self._is_awaited = is_awaited
        self._connections: dict[tuple[Member, int], Connection] = {}

    def close(self) -> None:
        close_all(self._connections.values())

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
class _Batch:
    """Keys that belong to the same node and database."""

    connection: Connection
    unexpired_keys: list[RdbKey]
    expired_count: int


class _KeyRestorer:
    """Restores keys in three passes over the files: check, restore and verify."""

    def __init__(
        self,
        connections: _OwnerConnections,
        snapshots: Sequence[RdbFile],
        options: argparse.Namespace,
        screen: CommandOutput,
    ) -> None:
        self._connections = connections
        self._snapshots = snapshots
        self._options = options
        self._screen = screen
        self._supported_value_types: set[object] = set()
        self.total_bytes = sum(snapshot.path.stat().st_size for snapshot in snapshots)

    def check_keys(self) -> _KeyCounts:
        """Return the expected counts, or raise AdminError, without modifying the cluster."""
        counts = _KeyCounts()
        for batch in self._batches("checking"):
            keys = batch.unexpired_keys
            for key in keys:
                self._check_type_supported(batch.connection, key)
            existing = []
            if not self._options.replace:
                existing = _filter_by_existence(batch.connection, keys, exists=True)
            if existing and not self._options.skip_existing:
                raise _already_exists_error(quote_bytes(existing[0].name))
            counts.restored += len(keys) - len(existing)
            counts.already_existing += len(existing)
            counts.expired += batch.expired_count
        return counts

    def restore_keys(self) -> _KeyCounts:
        counts = _KeyCounts()
        for batch in self._batches("restoring"):
            keys = batch.unexpired_keys
            counts.expired += batch.expired_count
            replies = batch.connection.call_pipeline([self._restore_command(key) for key in keys])
            for key, reply in zip(keys, replies, strict=True):
                if not isinstance(reply, hiredis.ReplyError):
                    counts.restored += 1
                elif str(reply).startswith("BUSYKEY") and self._options.skip_existing:
                    counts.already_existing += 1
                else:
                    refusal = batch.connection.reply_error(["RESTORE"], reply)
                    raise AdminError(
                        f"the restore is incomplete at {quote_bytes(key.name)}: {refusal.text}",
                        "fix the cause, then run the restore again with --skip-existing or "
                        "--replace",
                    )
        return counts

    def verify_keys_exist(self) -> None:
        """Check that every key exists, because a full node may evict keys it has just accepted."""
        missing = 0
        for batch in self._batches("verifying"):
            absent = _filter_by_existence(batch.connection, batch.unexpired_keys, exists=False)
            now_ms = _node_time_ms(batch.connection)
            missing += sum(not key.has_expired(now_ms) for key in absent)
        if missing:
            raise AdminError(
                f"{format_count(missing, 'key')} missing after the restore: evicted or deleted",
                "raise maxmemory or add nodes, then run the restore again with --skip-existing",
            )

    def _batches(self, label: str) -> Iterator[_Batch]:
        """Read all files again, and show the progress under this label."""
        with self._screen.progress_bar(label, self.total_bytes) as advance:
            for keys in (keys for each in self._snapshots for keys in each.keys(advance)):
                groups = defaultdict[tuple[Member, int], list[RdbKey]](list)
                for key in keys:
                    groups[self._connections.owner_by_slot[key.slot], key.database].append(key)
                for (node, database), group in groups.items():
                    connection = self._connections.to_owner(node, database)
                    now_ms = _node_time_ms(connection)
                    unexpired = [key for key in group if not key.has_expired(now_ms)]
                    yield _Batch(connection, unexpired, expired_count=len(group) - len(unexpired))

    def _check_type_supported(self, connection: Connection, key: RdbKey) -> None:
        """Check that the node can parse this kind of value, once per kind.

        The test key is restored with an expiration time in the past, so it is never stored.
        """
        if type(key.value) is bytes and not key.module_type_name:
            return
        payload = key.restore_payload()
        kind = (connection, key.module_type_name, payload[0], payload[_DUMP_VERSION_SLICE])
        if kind not in self._supported_value_types:
            unused = b"{%b}%b" % (hash_tag_for_slot(key.slot), secrets.token_hex().encode())
            try:
                connection.call("RESTORE", unused, 1, payload, "ABSTTL")
            except ReplyError as failure:
                raise AdminError(
                    f"the cluster rejected {quote_bytes(key.name)}: {failure.text}",
                    "restore it into nodes of the same version, with the same extensions",
                ) from None
            self._supported_value_types.add(kind)

    def _restore_command(self, key: RdbKey) -> list[Argument]:
        args: list[Argument] = ["RESTORE", key.name, key.expire_at_ms or 0, key.restore_payload()]
        if key.expire_at_ms is not None:
            args.append("ABSTTL")
        if key.lfu_frequency is not None:
            args += ["FREQ", key.lfu_frequency]
        elif key.idle_s is not None:
            args += ["IDLETIME", key.idle_s]
        return [*args, "REPLACE"] if self._options.replace else args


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
    replies = connection.call_pipeline([("EXISTS", key.name) for key in keys])
    for reply in replies:
        if isinstance(reply, hiredis.ReplyError):
            raise connection.reply_error(["EXISTS"], reply)
    return [key for key, reply in zip(keys, replies, strict=True) if bool(reply) == exists]


def _node_time_ms(connection: Connection) -> int:
    """Return the node's current time, since its clock determines which keys have expired."""
    match connection.call_list("TIME"):
        case [bytes(seconds), bytes(microseconds)]:
            return int(seconds) * 1000 + int(microseconds) // 1000
        case reply:
            raise AdminError(
                f"{connection.address} replies {reply!r} to TIME", "check the node's log"
            )
