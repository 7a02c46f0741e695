"""Save the data of every primary as an RDB file, and the owners of the slots in nodes.json.

The files are those of `redis-cli --cluster backup`. Shards are saved at different moments, so
writes that happen meanwhile may be in one file and missing in another. If a slot moves, or a
primary is replaced or restarted, the backup fails, and leaves the directory as it was.
"""

import argparse
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from ...slots.hashing import SLOT_COUNT
from .connection import Connection
from .failures import AdminError, UnreachableError, UsageError
from .moving import jobs_of
from .options import access_of, positive, seed_address
from .screen import Json, Report, Screen, count, size
from .snapshots import Snapshot
from .topology import Cluster, Member, require_reachable
from .waiting import wait_until

NODES_FILE: Final = "nodes.json"
#: Ends the name of a file until the whole backup is complete.
PARTIAL: Final = ".partial"
_MARK_BYTES: Final = 40


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("address", nargs="+", metavar="HOST:PORT DIRECTORY")
    parser.add_argument(
        "--from-replicas",
        action="store_true",
        help="read from replicas where there are any, to spare the primaries",
    )
    parser.add_argument(
        "--timeout",
        type=positive,
        default=600.0,
        metavar="SECONDS",
        help="limit for a node to begin sending (default: %(default)g)",
    )


def run(options: argparse.Namespace, screen: Screen) -> Report:
    *seed, directory = options.address
    if not seed:
        raise UsageError("HOST:PORT and a directory are needed")
    folder = Path(directory)
    try:
        with Cluster(seed_address(seed), access_of(options)) as cluster:
            files = _back_up(cluster, folder, options, screen)
    except OSError as failure:
        raise AdminError(f"{folder}: {failure.strerror}", "choose another directory") from None
    return Report(True, {"directory": str(folder), "files": files})


def settled_owners(cluster: Cluster, purpose: str) -> list[Member]:
    """The primaries with slots; raises AdminError unless each slot has one, and none is moving."""
    owners = [node for node in cluster.primaries if node.line.slots]
    require_reachable(owners, purpose)
    way_out = (
        "wait until the move is over, or finish it with 'clustrio cluster fix'; then try again"
    )
    for node in cluster.primaries:
        jobs = jobs_of(node.connection) if node.is_reachable else []
        moving = [*node.line.migrating, *node.line.importing]
        moving += [slot for job in jobs if job.is_active for slot in job.slots]
        if moving:
            raise AdminError(f"slot {min(moving)} is moving, as {node.name} says", way_out)
    if missing := cluster.uncovered():
        raise AdminError(
            f"{len(missing)} slots have no owner", "repair them first: 'clustrio cluster fix'"
        )
    if sum(len(node.line.slots) for node in owners) > SLOT_COUNT:
        raise AdminError("several primaries claim the same slots", way_out)
    return owners


def _back_up(
    cluster: Cluster, folder: Path, options: argparse.Namespace, screen: Screen
) -> list[Json]:
    owners = settled_owners(cluster, "for the backup")
    before = _histories(owners)
    sources = [_source(cluster, node) if options.from_replicas else node for node in owners]
    paths = [
        folder / f"redis-node-{node.line.address.host}-{node.line.address.port}-{owner.node_id}.rdb"
        for node, owner in zip(sources, owners, strict=True)
    ]
    folder.mkdir(parents=True, exist_ok=True)
    try:
        for owner, node, path in zip(owners, sources, paths, strict=True):
            if node is not owner:
                _catch_up(node, owner, options.timeout, screen)
            _save(node, _partial(path), options.timeout, screen)
        cluster.refresh()
        after = _histories(settled_owners(cluster, "to verify the backup"))
        if changed := [
            node.name for node in owners if after.get(node.node_id) != before[node.node_id]
        ]:
            raise AdminError(
                f"the backup could miss keys: slots have moved, or there was a failover or a "
                f"restart ({', '.join(changed)})",
                "run it again when the cluster has settled",
            )
        counts = [_count(path, node, screen) for node, path in zip(owners, paths, strict=True)]
        files = [_described(*each) for each in zip(owners, paths, counts, strict=True)]
        _commit(folder, paths, files)
    finally:
        for path in paths:
            _partial(path).unlink(missing_ok=True)
    for node, path, keys in zip(sources, paths, counts, strict=True):
        screen.say(f"{node.name}: {count(keys, 'key')}, {size(path.stat().st_size)} in {path}")
    saved = f"{count(sum(counts), 'key')} in {count(len(files), 'file')} saved in {folder}"
    screen.say(saved, "green")
    return files


def _histories(owners: Sequence[Member]) -> Mapping[str, object]:
    """For each primary, what changes if keys pass between shards, even if they return.

    A primary that gets a slot or its role back takes a new epoch. A move that is given up changes
    no epoch, but its keys return with RESTORE-ASKING, which is counted.
    """
    return {
        node.node_id: (
            node.line.slots,
            node.line.config_epoch,
            node.connection.info("server").get("run_id"),
            node.connection.info("commandstats").get("cmdstat_restore-asking"),
        )
        for node in owners
    }


def _source(cluster: Cluster, primary: Member) -> Member:
    replicas = [node for node in cluster.replicas_of(primary) if node.is_reachable]
    in_sync = [
        node
        for node in replicas
        if node.connection.info("replication").get("master_link_status") == "up"
    ]
    return in_sync[0] if in_sync else primary


def _catch_up(replica: Member, primary: Member, timeout_s: float, screen: Screen) -> None:
    """Wait for what the primary has now, such as the keys of a slot that has just arrived."""
    goal = primary.connection.info("replication")

    def complaint() -> str:
        own = replica.connection.info("replication")
        if own["master_replid"] != goal["master_replid"]:
            return f"{replica.name} has another history"
        is_behind = int(own["master_repl_offset"]) < int(goal["master_repl_offset"])
        return f"{replica.name} is behind" if is_behind else ""

    what = f"{replica.name} has caught up with {primary.name}"
    wait_until(complaint, what, timeout_s, screen, "leave out --from-replicas")


def _partial(path: Path) -> Path:
    return path.with_name(path.name + PARTIAL)


def _save(node: Member, path: Path, timeout_s: float, screen: Screen) -> None:
    with (
        Connection(node.line.address, node.connection.access.within(timeout_s)) as connection,
        path.open("wb") as file,
        screen.progress(f"saving {node.name}", 0) as advance,
    ):
        for piece in snapshot_pieces(connection, node.name):
            file.write(piece)
            advance(len(piece), size(file.tell()))


def _count(path: Path, owner: Member, screen: Screen) -> int:
    """Read a file as `restore` does; returns the number of its keys."""
    snapshot = Snapshot(_partial(path), owner.line.slots)
    with screen.progress(f"verifying {owner.name}", snapshot.path.stat().st_size) as advance:
        return sum(map(len, snapshot.keys(advance)))


def _described(owner: Member, path: Path, keys: int) -> Json:
    return {
        "name": str(owner.node_id),
        "host": owner.line.address.host,
        "port": owner.line.address.port,
        "slots": [list(pair) for pair in owner.line.slots.ranges()],
        "slots_count": len(owner.line.slots),
        "file": path.name,
        "bytes": _partial(path).stat().st_size,
        "keys": keys,
    }


def _commit(folder: Path, paths: Sequence[Path], files: Sequence[Json]) -> None:
    """Give the files their names. While nodes.json is partial, `restore` refuses the directory."""
    for path in paths:
        _sync(_partial(path))
    nodes = folder / NODES_FILE
    _partial(nodes).write_text(json.dumps(files, indent=1) + "\n", encoding="utf-8")
    _sync(_partial(nodes))
    for path in (*paths, nodes):
        _partial(path).replace(path)
    _sync(folder)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def snapshot_pieces(connection: Connection, name: str) -> Iterator[bytes]:
    """The snapshot that a node sends to a new replica, without the surrounding protocol."""
    # Durable shards refuse other replicas than their members. Redis before 6.2 lacks this option.
    connection.knows("REPLCONF", "rdb-only", 1)
    connection.send_only("SYNC")
    data = b""
    # While a node prepares its snapshot, it sends newlines to keep the connection alive.
    while b"\n" not in (data := data.lstrip(b"\r\n")):
        data += connection.receive()
    head, _, data = data.partition(b"\n")
    head = head.strip()
    if not head.startswith(b"$"):
        raise AdminError(
            f"{name} sends no snapshot: {head.decode(errors='replace').lstrip('-')}",
            "see the node's log; the account must be allowed to SYNC",
        )
    if head.startswith(b"$EOF:"):
        yield from _until_mark(connection, data, head[5:])
        return
    left = int(head[1:])
    while left:
        piece = data or connection.receive()
        data = b""
        yield piece[:left]
        left -= len(piece[:left])


def _until_mark(connection: Connection, data: bytes, mark: bytes) -> Iterator[bytes]:
    """A snapshot of unknown length, which ends with a mark."""
    if len(mark) != _MARK_BYTES:
        raise UnreachableError(f"the end mark {mark!r} is no mark", "see the node's log")
    while not data.endswith(mark):
        # The mark may arrive in pieces, so hold back as many bytes as it has.
        if len(data) > _MARK_BYTES:
            yield data[:-_MARK_BYTES]
            data = data[-_MARK_BYTES:]
        data += connection.receive()
    yield data[:-_MARK_BYTES]
