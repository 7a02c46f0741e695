"""`rdb-skip-refused-keys`, for snapshots on disk and in a full sync."""

from typing import Final

from ...formats.rdb import CorruptSnapshotError, KeyspaceSink
from ...machine import Machine
from ..system.disk import Disk
from .set_aside import set_aside_refused_items

_HINT: Final = (
    " To load the other keys, and save this one in the set-aside directory, set "
    "rdb-skip-refused-keys to yes. That requires a snapshot with a correct checksum."
)


def _is_durable(machine: Machine) -> bool:
    """Return whether this node's data is a durable shard's log, which must not lose a write."""
    has_log = machine.persistence.aof_position_reader is not None
    return machine.config.cluster_durable or machine.replication.is_durable_member or has_log


def skips_refused_keys(machine: Machine) -> bool:
    """Return whether this node loads a snapshot without the keys that it refuses."""
    return machine.config.rdb_skip_refused_keys and not _is_durable(machine)


def hint_for(machine: Machine, failure: CorruptSnapshotError) -> str:
    """Return the sentences that suggest skipping a key, if that may help."""
    return _HINT if failure.may_be_skippable and not _is_durable(machine) else ""


def preserve_refused_keys(machine: Machine, disk: Disk, sink: KeyspaceSink, version: int) -> None:
    """Set aside what was skipped in a snapshot of this RDB version, if anything. Raises OSError."""
    if sink.refused_items:
        path = set_aside_refused_items(machine, disk, version, sink.refused_items)
        machine.log.warning(
            f"The keys that couldn't be loaded were saved in {path}. Later commands in the AOF or "
            "from the primary still run without them, so they can come back incomplete, and keys "
            "that were derived from them can be wrong. Restore or delete the affected keys."
        )
