"""Restore a backup into a cluster with any number of shards.

Each key is sent to the owner of its slot. All databases, TTLs, functions and indexes are restored,
and expired keys are skipped. Nothing is changed if a file is corrupt, if the cluster is missing a
database or data type, or if a key already exists (unless you use --replace or --skip-existing).
Afterward, the command verifies that no key is missing.

BACKUP is an RDB file, which may come from another tool, or a directory or URL as for `backup`. If
it contains several backups, the newest is used. An empty backup is rejected unless you use
--allow-empty.

A new cluster with cluster-await-restore starts accepting clients once its replicas have the keys.
"""

import argparse
import json
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from attrs import Factory, frozen

from ....node.formats.rdb.options import no_evict_flag_dropped_warning
from ....slots.slotset import SlotSet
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
from ..byte_progress import show_byte_progress
from ..consistent_snapshot import require_stable_slot_owners
from ..failures import AdminError
from ..key_restore import KeyCounts, KeyRestorer, OwnerConnections, already_exists_error
from ..options import (
    add_address_argument,
    add_confirmation_options,
    open_cluster,
    reject_address_as_path,
)
from ..rdb_reader import RdbFile
from ..retention import find_newest_non_empty_backup
from ..screen import CommandOutput, CommandResult, Json, format_count
from ..topology import Cluster, Member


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


@frozen
class _Outcome:
    """The result of a restore, or the expected result in a dry run."""

    keys: KeyCounts = Factory(KeyCounts)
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
        snapshots = _find_snapshots(path, screen)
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
    with closing(OwnerConnections(owners, is_awaited=is_awaited)) as connections:
        restorer = KeyRestorer(connections, snapshots, options, screen)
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
        raise already_exists_error(description)
    return bool(options.replace)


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
    total_bytes = sum(storage.size_bytes(directory, name) for name in names)
    with show_byte_progress(screen, "downloading", total_bytes) as progress:
        for name in names:
            with (staging / name).open("wb") as file:
                for part in storage.read(directory, name):
                    file.write(part)
                    progress.advance(len(part))
    return storage.describe(directory), staging


def _find_snapshots(source: Path, screen: CommandOutput) -> list[RdbFile]:
    if source.is_file():
        return [RdbFile(source, SlotSet.full())]
    nodes = source / MANIFEST_FILE_NAME
    if (source / (MANIFEST_FILE_NAME + PARTIAL_SUFFIX)).exists():
        raise AdminError(f"the backup in {source} was interrupted", "use another backup")
    if nodes.exists():
        try:
            return _require_checksums_match(_snapshots_from_manifest(nodes), screen)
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
        slots = SlotSet.of_ranges(tuple(pair) for pair in row["slots"])
        snapshots.append(RdbFile(path, slots, row.get("keys"), row.get("sha256")))
        covered |= slots
    if missing := covered.complement():
        raise ValueError(f"{len(missing)} slots are not covered by any file")
    return snapshots


def _require_checksums_match(snapshots: list[RdbFile], screen: CommandOutput) -> list[RdbFile]:
    """Return the snapshots. Raise ValueError if one differs from the file that `backup` saved."""
    recorded = [snapshot for snapshot in snapshots if snapshot.sha256 is not None]
    total_bytes = sum(snapshot.path.stat().st_size for snapshot in recorded)
    with show_byte_progress(screen, "comparing checksums", total_bytes) as progress:
        for snapshot in recorded:
            if checksum(snapshot.path, progress.advance) != snapshot.sha256:
                raise ValueError(f"{snapshot.path.name} is corrupt: checksum mismatch")
    return snapshots
