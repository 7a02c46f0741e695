"""Save a point-in-time backup of the cluster: one RDB file per shard, plus nodes.json.

Writes are paused until every shard has started its snapshot. If slots are being migrated, the
backup waits. DESTINATION is a directory, s3://BUCKET/PATH, gs://... or az://... In an object store,
or with --keep, each backup gets its own timestamped directory. A failed backup leaves older backups
untouched. --keep never deletes a cluster's last non-empty backup, however old it is.
"""

import argparse
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path

from ....node.platforms import files as platform_files
from ..backup_storage import (
    NODES_FILE,
    PARTIAL,
    Bucket,
    Directory,
    Place,
    checksum,
    dated_name,
    place_of,
    series,
)
from ..consistent_snapshot import Moment, Transfer, side_by_side
from ..diagnosis import maybe_plan
from ..failures import AdminError, ReplyError, UsageError
from ..options import access_of, positive, seed_address
from ..rdb_reader import Snapshot
from ..retention import Pruned, Summary, maybe_summary, prune, summary_of
from ..screen import Json, Report, Screen, count, size
from ..topology import Cluster, Member


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("address", nargs="+", metavar="HOST:PORT DESTINATION")
    parser.add_argument(
        "--from-replicas",
        action="store_true",
        help="read from replicas where possible, to reduce the load on the primaries",
    )
    parser.add_argument(
        "--keep",
        type=int,
        metavar="N",
        help="after the backup, delete all but the newest N backups",
    )
    parser.add_argument(
        "--max-pause",
        type=positive,
        default=1.0,
        metavar="SECONDS",
        help="maximum time to pause writes; if it is exceeded, the backup is retried (default: "
        "%(default)g)",
    )
    parser.add_argument(
        "--timeout",
        type=positive,
        default=600.0,
        metavar="SECONDS",
        help="how long to wait for slot migrations and other snapshots to finish, and for an "
        "unresponsive node (default: %(default)g)",
    )


def run(options: argparse.Namespace, screen: Screen) -> Report:
    *seed, target = options.address
    if not seed:
        raise UsageError("HOST:PORT and a directory or URL are required")
    if options.keep is not None and options.keep < 1:
        raise UsageError("--keep must be at least 1")
    place = place_of(target)
    try:
        # Listing the existing backups also detects bad credentials before any writes are paused.
        is_dated = series(place) or options.keep or isinstance(place, Bucket)
        directory = dated_name() if is_dated else ""
        with Cluster(seed_address(seed), access_of(options)) as cluster:
            moment = Moment(
                cluster, screen, from_replicas=options.from_replicas, timeout_s=options.timeout
            )
            files = _store(moment, place, directory, options.max_pause, screen)
            _mark(cluster, screen)
        screen.say(f"saved in {place.describe(directory)}", "green")
        deleted, protected = (
            prune(place, options.keep, directory) if options.keep else Pruned([], {})
        )
    except OSError as failure:
        way_out = "choose another directory; uploads to an object store are staged in TMPDIR"
        raise AdminError(f"{failure.filename or target}: {failure.strerror}", way_out) from None
    for name in deleted:
        screen.say(f"deleted {place.describe(name)}")
    for name, reason in protected.items():
        screen.say(f"warning: {place.describe(name)} was not deleted, because {reason}", "yellow")
    fields: dict[str, Json] = {"directory": place.describe(directory), "files": files}
    pauses_ms = [round(seconds * 1000) for seconds in moment.pauses_s]
    fields |= {"pauses_ms": pauses_ms, "deleted": deleted, "protected": [*protected]}
    return Report(True, fields)


def _mark(cluster: Cluster, screen: Screen) -> None:
    """Record the backup on all nodes, for monitoring. The backup is valid even if this fails."""
    for node in cluster.reachable:
        try:
            node.connection.call("CLUSTER", "MARKBACKUP")
        except AdminError as failure:
            # Redis and Valkey don't have the command.
            if "unknown subcommand" not in failure.text.lower():
                screen.note(f"could not record the time of the backup: {failure.text}")


def _store(
    moment: Moment, place: Place, directory: str, max_pause_s: float, screen: Screen
) -> list[Json]:
    if not isinstance(place, Bucket):
        path = place.path / directory
        path.mkdir(parents=True, exist_ok=True)
        try:
            return _back_up(moment, path, max_pause_s, screen)
        finally:
            if directory and not place.names(directory):
                path.rmdir()
    with tempfile.TemporaryDirectory(prefix="clustrio-backup-") as staging:
        files = _back_up(moment, Path(staging), max_pause_s, screen)
        paths = [*Path(staging).glob("*.rdb"), Path(staging) / NODES_FILE]
        with screen.progress("uploading", len(paths)) as advance:
            for path in paths:
                place.upload(path, directory)
                advance(1, path.name)
    return files


def _back_up(moment: Moment, directory: Path, max_pause_s: float, screen: Screen) -> list[Json]:
    paths: dict[Transfer, Path] = {}
    try:
        with moment.snapshots(max_pause_s) as transfers, screen.progress("saving", 0) as advance:
            cluster_id = _maybe_cluster_id(transfers[0].owner, screen)
            for transfer in transfers:
                host, port = transfer.source.line.address
                # On Windows, a file name can't contain the colons of an IPv6 address.
                name = f"redis-node-{host.replace(':', '_')}-{port}-{transfer.owner.node_id}.rdb"
                paths[transfer] = directory / name

            def save(transfer: Transfer) -> None:
                with _partial(paths[transfer]).open("wb") as file:
                    for piece in transfer.pieces():
                        file.write(piece)
                        advance(len(piece), "bytes")

            side_by_side(transfers, save)
        counts = [_count(path, each.owner, screen) for each, path in paths.items()]
        files = [
            _described(each.owner, moment.cluster, cluster_id, path, keys)
            for (each, path), keys in zip(paths.items(), counts, strict=True)
        ]
        _refuse_to_overwrite_keys(directory, summary_of(files))
        _commit(directory, [*paths.values()], files)
    finally:
        for path in paths.values():
            _partial(path).unlink(missing_ok=True)
    for (each, path), keys in zip(paths.items(), counts, strict=True):
        stored = f"{count(keys, 'key')}, {size(path.stat().st_size)}"
        screen.say(f"{each.source.name}: {stored} in {path.name}")
    pause = f"writes paused for {moment.pauses_s[-1] * 1000:.0f} ms"
    screen.say(f"{count(sum(counts), 'key')} in {count(len(files), 'file')}; {pause}")
    return files


def _maybe_cluster_id(node: Member, screen: Screen) -> str | None:
    """Return the cluster ID, or None if it can't be read or `cluster-join` isn't used.

    Without a cluster ID, the node IDs identify the cluster. Raise AdminError if the cluster is
    waiting for a restore.
    """
    try:
        plan = maybe_plan(node.connection)
    except ReplyError as failure:
        screen.note(f"could not record the cluster ID: {failure.text}")
        return None
    if plan is not None and plan.awaits_restore:
        # A partial copy would become the newest backup, and the next attempt would restore it.
        raise AdminError("the cluster is waiting for a restore", "back it up after the restore")
    return None if plan is None else plan.cluster_id


def _refuse_to_overwrite_keys(directory: Path, new: Summary) -> None:
    old = maybe_summary(Directory(directory), "")
    if old is not None and old.key_count and not new.replaces(old):
        raise AdminError(
            f"the backup in {directory} has {count(old.key_count, 'key')}, and would be "
            "overwritten by a backup of another cluster, or by one with fewer than half as many "
            "keys",
            "restore that backup if the keys were lost; otherwise use --keep or another directory",
        )


def _partial(path: Path) -> Path:
    return path.with_name(path.name + PARTIAL)


def _count(path: Path, owner: Member, screen: Screen) -> int:
    """Verify a file by parsing it as `restore` would, and return its number of keys."""
    snapshot = Snapshot(_partial(path), owner.line.slots)
    with screen.progress(f"verifying {owner.name}", snapshot.path.stat().st_size) as advance:
        return sum(map(len, snapshot.keys(advance)))


def _described(
    owner: Member, cluster: Cluster, cluster_id: str | None, path: Path, keys: int
) -> Json:
    return {
        "name": str(owner.node_id),
        "replicas": [str(node.node_id) for node in cluster.replicas_of(owner)],
        "cluster_id": cluster_id,
        "host": owner.line.address.host,
        "port": owner.line.address.port,
        "slots": [list(pair) for pair in owner.line.slots.ranges()],
        "slots_count": len(owner.line.slots),
        "file": path.name,
        "bytes": _partial(path).stat().st_size,
        "sha256": checksum(_partial(path)),
        "keys": keys,
    }


def _commit(directory: Path, paths: Sequence[Path], files: Sequence[Json]) -> None:
    """Flush the files to disk and rename them to their final names.

    `restore` rejects the directory as long as nodes.json.partial exists.
    """
    for path in paths:
        _sync(_partial(path))
    nodes = directory / NODES_FILE
    _partial(nodes).write_text(json.dumps(files, indent=1) + "\n", encoding="utf-8")
    _sync(_partial(nodes))
    for path in (*paths, nodes):
        _partial(path).replace(path)
    platform_files.sync_directory(directory)


def _sync(path: Path) -> None:
    # Windows can only sync a file that is open for writing.
    with path.open("r+b") as file:
        platform_files.sync(file.fileno())
