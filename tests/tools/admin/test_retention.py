"""Pruning never deletes the last backup that has the keys of a cluster."""

import json
from pathlib import Path

import pytest

from clustrio.tools.admin.backup_storage import Directory
from clustrio.tools.admin.retention import prune_backups

BACKUP_NAMES = [f"2026-01-0{day}T00-00-00.000Z" for day in range(1, 7)]


def manifest(keys: int, cluster_id: str | None = None, nodes: str = "a") -> str:
    """Return nodes.json for one shard; each letter of `nodes` is a node, the primary first."""
    row = {"name": nodes[0], "replicas": [*nodes[1:]], "cluster_id": cluster_id, "keys": keys}
    return json.dumps([row])


def test_prune_counts_only_complete_backups_and_keeps_unrelated_files(tmp_path: Path) -> None:
    for name, is_complete in zip(
        BACKUP_NAMES, (False, True, True, False, True, False), strict=True
    ):
        (tmp_path / name).mkdir()
        (tmp_path / name / "redis-node-1.rdb").touch()
        file = tmp_path / name / ("nodes.json" if is_complete else "nodes.json.partial")
        file.write_text(manifest(1))
    (tmp_path / BACKUP_NAMES[1] / "notes.txt").touch()
    assert prune_backups(Directory(tmp_path), 2, BACKUP_NAMES[4]).deleted_backups == [
        BACKUP_NAMES[1],
        BACKUP_NAMES[0],
    ]
    assert sorted(path.name for path in tmp_path.iterdir()) == BACKUP_NAMES[1:]
    assert [path.name for path in (tmp_path / BACKUP_NAMES[1]).iterdir()] == ["notes.txt"]


@pytest.mark.parametrize(
    ("manifests", "protected"),
    [
        pytest.param([manifest(9), manifest(9), manifest(0), manifest(0)], [1], id="flushed"),
        pytest.param([manifest(9), manifest(0), manifest(5)], [], id="refilled"),
        pytest.param([manifest(9), manifest(1), manifest(4)], [0], id="flushed-then-written"),
        pytest.param([manifest(9), manifest(5), manifest(3)], [], id="shrinking-slowly"),
        pytest.param([manifest(9, "x"), manifest(9, "x"), manifest(9, "y")], [1], id="new-id"),
        pytest.param([manifest(0, "x"), manifest(1, "y")], [], id="empty-predecessor"),
        pytest.param([manifest(9, "x", "a"), manifest(9, "x", "b")], [], id="replaced-nodes"),
        pytest.param([manifest(9, None, "a"), manifest(9, None, "b")], [0], id="new-nodes"),
        pytest.param([manifest(9, None, "ab"), manifest(9, None, "bc")], [], id="failover"),
        pytest.param([manifest(9), manifest(9, "x")], [], id="id-was-not-recorded"),
        pytest.param(["[{", "[]", "[1]", manifest(1)], [0, 1, 2], id="corrupt"),
    ],
)
def test_prune_protects_last_backup_before_data_loss_or_cluster_change(
    tmp_path: Path, manifests: list[str], protected: list[int]
) -> None:
    for name, text in zip(BACKUP_NAMES, manifests, strict=False):
        (tmp_path / name).mkdir()
        (tmp_path / name / "nodes.json").write_text(text)
    latest = BACKUP_NAMES[len(manifests) - 1]
    expected = [BACKUP_NAMES[index] for index in protected]
    assert sorted(prune_backups(Directory(tmp_path), 1, latest).kept_backup_reasons) == expected
    assert sorted(path.name for path in tmp_path.iterdir()) == [*expected, latest]
