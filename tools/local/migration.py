"""Moves keys and slots between two nodes of a local cluster."""

from collections.abc import Sequence
from contextlib import closing
from typing import Final

from ...node.client.slot_migrations import SlotMigrationJob, parse_migration_jobs
from ...slots.slotset import SlotSet
from .errors import LocalServerError
from .node import Node
from .shape import HOST
from .views import wait_while_pending

_MIGRATE_BATCH_KEYS: Final = 100
_MIGRATE_TIMEOUT_MS: Final = 5000


def current_node_id(node: Node) -> str:
    """Return a node's current ID, which CLUSTER RESET HARD may have changed."""
    return node.call_str("CLUSTER", "MYID")


def count_keys(node: Node, slots: SlotSet) -> int:
    """Count the keys in `slots` with one pipeline, since each reply may wait for a commit."""
    with closing(node.connect()) as connection:
        connection.send(*(("CLUSTER", "COUNTKEYSINSLOT", slot) for slot in slots))
        counts = [connection.read() for _ in slots]
    return sum(count for count in counts if isinstance(count, int))


def migrate_slots_atomically(source: Node, target: Node, slots: SlotSet) -> None:
    """Move slots with CLUSTER MIGRATESLOTS, and wait for the migration to finish."""
    range_bounds = [end for pair in slots.ranges() for end in pair]
    source.call(
        "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *range_bounds, "NODE", current_node_id(target)
    )

    def job() -> SlotMigrationJob:
        jobs = parse_migration_jobs(source.call_list("CLUSTER", "GETSLOTMIGRATIONS"))
        found = next((each for each in jobs if each.slots == slots), None)
        return found or SlotMigrationJob("", "", slots, "", "failed", f"{source} has restarted")

    description = f"slots {slots.text()} are migrated to {target}"
    wait_while_pending(description, lambda: source.is_running and job().is_active, [source, target])
    if job().state != "success":
        raise LocalServerError(f"{description}: {job().message}")


def move_keys(source: Node, target: Node, slot: int, password: str | None) -> int:
    """Move the keys of a migrating slot with MIGRATE, and return how many were moved."""
    databases = [int(name[2:]) for name in source.info("keyspace")]
    return sum(
        _move_keys_in_database(source, target, slot, database, password) for database in databases
    )


def _move_keys_in_database(
    source: Node, target: Node, slot: int, database: int, password: str | None
) -> int:
    moved = 0
    login = ("AUTH", password) if password else ()
    options: tuple[str | int, ...] = (database, _MIGRATE_TIMEOUT_MS, "REPLACE", *login, "KEYS")
    with closing(source.connect(database)) as connection:
        while True:
            keys = connection.call("CLUSTER", "GETKEYSINSLOT", slot, _MIGRATE_BATCH_KEYS)
            if not isinstance(keys, Sequence) or not keys:
                return moved
            key_names = [key for key in keys if isinstance(key, bytes)]
            connection.call("MIGRATE", HOST, target.port, "", *options, *key_names)
            moved += len(key_names)
