"""Decide which backups in a series can be deleted.

A cluster may have been emptied by accident, or accidentally replaced with a new one. Clients
usually write a few keys right afterwards, so checking for an empty backup isn't enough. A non-empty
backup is only deleted if a newer backup of the same cluster has at least half as many keys.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from attrs import frozen

from .backup_storage import (
    MANIFEST_FILE_NAME,
    BackupLocation,
    list_backup_directories,
    list_backup_files,
)


@frozen
class BackupSummary:
    """The facts about a backup and its cluster that are recorded in nodes.json."""

    key_count: int
    #: None for a cluster without `cluster-join`.
    cluster_id: str | None
    node_ids: frozenset[str]

    def can_replace_older(self, older: BackupSummary) -> bool:
        """Return whether this backup is of the same cluster and has at least half as many keys."""
        if 2 * self.key_count < older.key_count:
            return False
        if self.cluster_id and older.cluster_id:
            return self.cluster_id == older.cluster_id
        return not self.node_ids.isdisjoint(older.node_ids)


class PruneResult(NamedTuple):
    deleted_backups: list[str]
    #: The backups that are kept in addition to the requested number, each with the reason.
    kept_backup_reasons: dict[str, str]


def summarize_manifest(rows: Sequence[Any]) -> BackupSummary:
    """Return the summary for the rows of a nodes.json."""
    node_ids = frozenset(each for row in rows for each in (row["name"], *row.get("replicas", ())))
    return BackupSummary(sum(row["keys"] for row in rows), rows[0].get("cluster_id"), node_ids)


def read_backup_summary(storage: BackupLocation, directory: str) -> BackupSummary | None:
    """Return the summary of a backup, or None if it has no nodes.json in our format."""
    if MANIFEST_FILE_NAME not in storage.list_entries(directory):
        return None
    try:
        return summarize_manifest(json.loads(b"".join(storage.read(directory, MANIFEST_FILE_NAME))))
    except ValueError, LookupError, TypeError, AttributeError:
        return None


def find_newest_non_empty_backup(storage: BackupLocation) -> str | None:
    """Return the directory of the newest backup in a series that isn't empty."""
    summaries = (
        (directory, read_backup_summary(storage, directory))
        for directory in list_backup_directories(storage)
    )
    return next((directory for directory, each in summaries if each and each.key_count), None)


def irreplaceable_backups(backups: Mapping[str, BackupSummary | None]) -> dict[str, str]:
    """Return the backups that must be kept, with the reasons. `backups` is ordered newest first."""
    found: dict[str, str] = {}
    newer: list[BackupSummary] = []
    for directory, summary in backups.items():
        if summary is None:
            found[directory] = f"its {MANIFEST_FILE_NAME} can't be read"
            continue
        if summary.key_count and not any(each.can_replace_older(summary) for each in newer):
            found[directory] = "no newer backup of the same cluster has at least half as many keys"
        newer.append(summary)
    return found


def prune_backups(storage: BackupLocation, keep: int, latest: str) -> PruneResult:
    """Delete everything older than `keep` complete backups, except for irreplaceable ones.

    `latest` counts as the newest backup, even if the clock has jumped back.
    """
    files = {
        directory: list_backup_files(storage, directory)
        for directory in (latest, *list_backup_directories(storage))
    }
    complete = [directory for directory, names in files.items() if MANIFEST_FILE_NAME in names]
    reasons = irreplaceable_backups(
        {directory: read_backup_summary(storage, directory) for directory in complete}
    )
    pruned = PruneResult([], {})
    kept = 1
    for directory, names in files.items():
        is_complete = MANIFEST_FILE_NAME in names
        may_be_in_progress = directory > latest and not is_complete
        if directory == latest or not names or may_be_in_progress:
            continue
        if kept < keep:
            if is_complete:
                kept += 1
        elif directory in reasons:
            pruned.kept_backup_reasons[directory] = reasons[directory]
        else:
            storage.delete(directory, names)
            pruned.deleted_backups.append(directory)
    return pruned
