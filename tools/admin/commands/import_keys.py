"""Import keys from another server, once or continuously.

To migrate without downtime, run --follow, which copies all keys and keeps them in sync. Then stop
the writers and run --finish, which succeeds once every write has arrived. --verify compares all
keys. In these forms, each side can be a single server or a cluster, and the source is only read.

Without these options, the keys of a standalone server are moved into the cluster, or copied with
--copy. Keys that already exist in the cluster are skipped and reported, unless you use --replace.
If the command is interrupted, run it again to import the remaining keys. The source sends the
keys with MIGRATE, so it receives the cluster's password.
"""

import argparse
from collections.abc import Sequence

from ....slots.hashing import key_slot
from ...common.wire import Argument
from ..connection import Connection
from ..failures import AdminError, ReplyError, UsageError
from ..importing import command as live_import
from ..options import (
    add_address_argument,
    add_confirmation_options,
    add_migrate_options,
    non_negative_int,
    open_cluster,
)
from ..screen import CommandOutput, CommandResult, format_count
from ..topology import Cluster, Member, require_reachable

_MAX_KEYS_SHOWN = 10


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument(
        "--from",
        "--cluster-from",
        dest="source",
        metavar="URL",
        help="the source: HOST:PORT or redis[s]://[USER:PASSWORD@]HOST:PORT",
    )
    parser.add_argument(
        "--follow", action="store_true", help="copy all keys, and keep them in sync until --finish"
    )
    parser.add_argument(
        "--finish",
        action="store_true",
        help="wait until the source receives no more writes and all have arrived, then stop the "
        "follower",
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help="with --finish: don't wait for the source, for example because it is lost",
    )
    parser.add_argument(
        "--verify",
        action="store_true",
        help="compare all keys; with --follow, compare them after each pass",
    )
    parser.add_argument(
        "--from-user",
        "--cluster-from-user",
        metavar="USER",
        help="the ACL user on the source",
    )
    parser.add_argument(
        "--from-pass",
        "--cluster-from-pass",
        metavar="PASSWORD",
        help="the source's password (the environment variables CLUSTRIO_SOURCE_PASSWORD_FILE and "
        "CLUSTRIO_SOURCE_PASSWORD are safer)",
    )
    parser.add_argument(
        "--from-askpass",
        "--cluster-from-askpass",
        action="store_true",
        help="prompt for the source's password",
    )
    parser.add_argument(
        "--from-db",
        type=non_negative_int,
        metavar="N",
        help="the database to import from (default: 0)",
    )
    parser.add_argument(
        "--copy",
        "--cluster-copy",
        action="store_true",
        help="keep the keys on the standalone server",
    )
    parser.add_argument(
        "--replace",
        "--cluster-replace",
        action="store_true",
        help="overwrite existing keys; with --follow, also delete the other keys of the target",
    )
    add_migrate_options(parser)
    add_confirmation_options(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    if options.follow or options.finish or options.verify or options.force:
        return live_import.run(options, screen)
    if not options.source:
        raise UsageError("--from is required, except with --finish")
    with (
        open_cluster(options) as cluster,
        _connect_to_source(options) as source,
    ):
        require_reachable(cluster.active_primaries, "to receive keys")
        missing = cluster.uncovered_slots()
        if missing:
            raise AdminError(
                f"{len(missing)} slots have no owner",
                f"repair them first: {cluster.hint_command_line('fix')}",
            )
        if source.info("cluster").get("cluster_enabled") == "1":
            raise AdminError(
                f"{source.address} is in cluster mode",
                "add --follow, which can also copy from a cluster",
            )
        if options.from_db:
            source.call("SELECT", options.from_db)
        total = source.call_for_int("DBSIZE")
        verb = "copied" if options.copy else "moved"
        screen.print_result(f"{format_count(total, 'key')} will be {verb} from {source.address}")
        if cluster.connection_options.password:
            screen.warn(
                "the source will receive the cluster's password, because it sends the keys itself; "
                "if you don't trust the source, use --follow instead"
            )
        importer = _Importer(cluster, source, options)
        if not options.dry_run and total:
            screen.confirm("continue?", assume_yes=options.yes)
            with screen.progress_bar("importing", total) as advance:
                for keys in source.scan(options.pipeline):
                    importer.import_batch(keys)
                    advance(len(keys), "")
    if not options.dry_run:
        screen.print_result(f"{format_count(importer.imported_count, 'key')} {verb}", "green")
    for key in importer.conflicting_keys[:_MAX_KEYS_SHOWN]:
        screen.print_result(f"  the cluster already has {key!r}", "red")
    if importer.conflicting_keys:
        screen.print_result(
            f"{format_count(len(importer.conflicting_keys), 'key')} skipped; use --replace to "
            "overwrite them"
        )
    fields = {
        "dry_run": options.dry_run,
        "source": str(source.address),
        "source_keys": total,
        "keys": importer.imported_count,
        "skipped_keys": importer.conflicting_keys,
    }
    return CommandResult(not importer.conflicting_keys, fields)


def _connect_to_source(options: argparse.Namespace) -> Connection:
    address, access = live_import.parse_source(options)
    return Connection(
        address, access.with_timeout(options.migrate_timeout / 1000 + access.timeout_s)
    )


class _Importer:
    """Migrates keys from the standalone server and tracks the results."""

    def __init__(self, cluster: Cluster, source: Connection, options: argparse.Namespace) -> None:
        self._cluster = cluster
        self._source = source
        self._options = options
        self._owner_by_slot: dict[int, Member] = {}
        self._load_slot_owners()
        self.imported_count = 0
        self.conflicting_keys: list[str] = []

    def _load_slot_owners(self) -> None:
        self._owner_by_slot = {
            slot: node for node in self._cluster.primaries for slot in node.nodes_line.slots
        }

    def import_batch(self, keys: Sequence[bytes]) -> None:
        """Migrate each key to the primary that owns its slot."""
        groups: dict[str, list[bytes]] = {}
        for key in keys:
            groups.setdefault(self._owner_by_slot[key_slot(key)].node_id, []).append(key)
        for node_id, group in groups.items():
            self._migrate(self._cluster.member_by_id(node_id), group)

    def _migrate(self, node: Member, keys: Sequence[bytes]) -> None:
        address = self._cluster.announced_address(node)
        access = self._cluster.connection_options
        args: list[Argument] = ["MIGRATE", address.host, address.port, "", 0]
        args.append(self._options.migrate_timeout)
        args += [option for option in ("copy", "replace") if getattr(self._options, option)]
        try:
            self._source.call(*args, *access.migrate_auth_args(), "KEYS", *keys)
        except ReplyError as failure:
            if "BUSYKEY" not in failure.reply:
                raise
            if len(keys) > 1:
                # The error doesn't identify the conflicting key, so retry the keys one at a time.
                # The other keys have already been imported.
                for key in keys:
                    self._migrate(node, [key])
            elif self._drop_source_key_if_identical(node, keys[0]):
                self.imported_count += 1
            else:
                self.conflicting_keys.append(keys[0].decode(errors="backslashreplace"))
            return
        self.imported_count += len(keys)

    def _drop_source_key_if_identical(self, node: Member, key: bytes) -> bool:
        """Return whether the cluster already has the same value, probably from an earlier run.

        If it does, delete the source key, unless --copy was given.
        """
        value = self._source.call("DUMP", key)
        if value != node.connection.call("DUMP", key):
            return False
        if not self._options.copy:
            self._source.call("DEL", key)
        return True
