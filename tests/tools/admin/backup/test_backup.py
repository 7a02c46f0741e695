"""Tests that `backup` either saves all data or fails."""

import io
import json
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import pytest

from clustrio.tools.admin import backup_storage, cli, consistent_snapshot
from clustrio.tools.dev.workloads.backup import backup_and_restore, fill_cluster
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.node import Node

from ....support.admin_commands import new_cluster, run_admin, slot_of
from ....support.seaweedfs import start_seaweedfs
from ....support.waiting import wait_for
from .harness import call_in_database, flush_keys_and_functions

pytestmark = pytest.mark.slow

#: The keys "b" and "a" belong to the first and the last shard.
SLOT = slot_of("a")
#: A long limit, so that a busy machine doesn't cause retries.
LONG_PAUSE_OPTIONS = ("--max-pause", "60")


def back_up_with_interference(
    change: Callable[[], object], step: str, seed: Node, directory: Path, *args: str
) -> tuple[int, dict[str, Any]]:
    """Run a backup, calling `change` once before a shard's transfer reaches `step`.

    Return the exit code and the JSON output.
    """
    original = getattr(consistent_snapshot.SnapshotTransfer, step)
    changes = [change]
    lock = threading.Lock()

    def interrupted(transfer: consistent_snapshot.SnapshotTransfer, *arguments: object) -> object:
        with lock:
            if changes:
                changes.pop()()
        return original(transfer, *arguments)

    with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as out:
        patch.setattr(consistent_snapshot.SnapshotTransfer, step, interrupted)
        patch.setattr(consistent_snapshot, "_RETRY_DELAY_S", 0)
        code = cli.main(
            ["backup", seed.address, str(directory), "--json", *LONG_PAUSE_OPTIONS, *args]
        )
    return code, json.loads(out.getvalue())


def key_counts_per_file(document: dict[str, Any]) -> list[int]:
    return [file["keys"] for file in document["files"]]


def move_slot_to(target: Node, method: str) -> None:
    args = ("--to", target.address, "--slot-ranges", f"{SLOT}-{SLOT}", "--method", method, "--yes")
    run_admin("reshard", target.address, *args).assert_exit_code()


@pytest.mark.parametrize("way", ["atomic", "keys"])
@pytest.mark.parametrize("returns", [False, True])
def test_backup_retries_if_slot_migrates(
    cluster: LocalCluster, tmp_path: Path, way: str, returns: bool
) -> None:
    first, last = cluster.nodes

    def change() -> None:
        move_slot_to(first, way)
        if returns:
            move_slot_to(last, way)

    code, saved = back_up_with_interference(change, "connect_to_source", first, tmp_path)
    if not returns:
        move_slot_to(last, way)
    assert (code, len(saved["pauses_ms"])) == (0, 2)
    assert key_counts_per_file(saved) == ([1, 1] if returns else [2, 0])


def test_backup_is_unaffected_by_slot_migration_after_write_pause(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    first, last = cluster.nodes
    code, saved = back_up_with_interference(
        lambda: move_slot_to(first, "keys"), "rdb_chunks", first, tmp_path
    )
    move_slot_to(last, "keys")
    assert (code, len(saved["pauses_ms"]), key_counts_per_file(saved)) == (0, 1, [1, 1])


def test_backup_retries_if_unpaused_early_and_fails_if_max_pause_too_short(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    first = cluster.nodes[0]
    run_admin("backup", first.address, tmp_path).assert_exit_code()

    def change() -> None:
        first.call("CLIENT", "UNPAUSE")
        first.call("INCR", "b")

    code, saved = back_up_with_interference(change, "start_snapshot", first, tmp_path)
    assert (code, len(saved["pauses_ms"])) == (0, 2)
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    code, failed = back_up_with_interference(
        list, "start_snapshot", first, tmp_path, "--max-pause", "0.00001"
    )
    assert (code, failed["error"]["next"]) == (1, "raise --max-pause")
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_open_or_reverted_slot_migration_does_not_corrupt_backup(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    first, last = cluster.nodes
    run_admin("backup", first.address, tmp_path).assert_exit_code()
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}

    def change() -> None:
        first.call("CLUSTER", "SETSLOT", SLOT, "IMPORTING", last.node_id)
        last.call("CLUSTER", "SETSLOT", SLOT, "MIGRATING", first.node_id)
        last.call("MIGRATE", first.host, first.port, "a", 0, 60_000)
        for args in (["backup", "--timeout", "0.01"], ["restore", "--yes", "--replace"]):
            assert "is moving" in run_admin(*args, first.address, tmp_path).assert_exit_code(1).err
        assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before
        last.call("CLUSTER", "SETSLOT", SLOT, "STABLE")
        first.call("MIGRATE", last.host, last.port, "a", 0, 60_000)
        first.call("CLUSTER", "SETSLOT", SLOT, "STABLE")

    code, saved = back_up_with_interference(change, "connect_to_source", first, tmp_path)
    assert (code, len(saved["pauses_ms"]), key_counts_per_file(saved)) == (0, 2, [1, 1])


def test_backup_follows_failover_and_restore_rejects_missing_database(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    call_in_database(cluster.nodes[1], 3, "SET", "a", 3)
    run_admin("backup", cluster.nodes[0].address, tmp_path / "old").assert_exit_code()
    with without_relay(LocalCluster(1, 1, mode="processes", seed=1)) as other:
        primary, replica = other.nodes
        refused = run_admin("restore", primary.address, tmp_path / "old", "--yes").assert_exit_code(
            1
        )
        assert "database 3" in refused.err
        assert primary.call("DBSIZE") == 0
        primary.call("SET", "a", 1)
        # The RDB files of the other cluster stay, and must not be restored.
        (tmp_path / "old" / "nodes.json").unlink()
        saved = run_admin("backup", primary.address, tmp_path / "old", "--from-replicas", "--json")
        assert key_counts_per_file(saved.assert_exit_code().document) == [1]
        assert f"-{replica.port}-" in saved.document["files"][0]["file"]

        def change() -> None:
            replica.call("CLUSTER", "FAILOVER", "TAKEOVER")
            wait_for(lambda: primary.role == "replica")

        code, document = back_up_with_interference(
            change, "connect_to_source", primary, tmp_path / "new"
        )
        assert (code, [file["port"] for file in document["files"]]) == (0, [replica.port])


@pytest.fixture(params=["directory", "file", "s3"])
def backup_location(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param != "s3":
        yield str(tmp_path) if request.param == "directory" else tmp_path.as_uri()
        return
    if shutil.which("weed") is None:
        pytest.skip("SeaweedFS is not on PATH: conda-forge has the package seaweedfs")
    with start_seaweedfs("backups") as variables, pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        yield "s3://backups/of/a-cluster"


@pytest.mark.ci_cases("directory")
def test_backup_keep_prunes_oldest_and_restore_picks_latest_complete_backup(
    cluster: LocalCluster, backup_location: str
) -> None:
    first = cluster.nodes[0]
    refused = run_admin("restore", first.address, backup_location, "--yes").assert_exit_code(1)
    assert "contains n" in refused.err
    saved = []
    for number in range(3):
        first.call("SET", "b", number)
        saved.append(
            run_admin("backup", first.address, backup_location, "--keep", 2, "--json")
            .assert_exit_code()
            .document
        )
    names = [each["directory"].rpartition("/")[2] for each in saved]
    assert [each["deleted"] for each in saved] == [[], [], [names[0]]]
    location = backup_storage.parse_backup_location(backup_location)
    assert backup_storage.list_backup_files(location, names[0]) == []
    for source, value in ((saved[1]["directory"], b"1"), (backup_location, b"2")):
        run_admin("restore", first.address, source, "--yes", "--replace").assert_exit_code()
        assert first.call("GET", "b") == value
    backup_storage.parse_backup_location(backup_location).delete(names[2], ["nodes.json"])
    restored = run_admin(
        "restore", first.address, backup_location, "--yes", "--replace", "--json"
    ).assert_exit_code()
    assert restored.document["backup"] == saved[1]["directory"]


@pytest.mark.ci_cases("directory")
def test_backup_keep_never_prunes_nonempty_backup_for_empty_one(
    cluster: LocalCluster, backup_location: str
) -> None:
    first = cluster.nodes[0]
    backup_args = ("backup", first.address, backup_location, "--keep", 1, "--json")
    good = run_admin(*backup_args).assert_exit_code().document["directory"]
    flush_keys_and_functions(cluster)
    saved = run_admin(*backup_args).assert_exit_code().document
    assert saved["deleted"] == []
    assert saved["protected"] == [good.rpartition("/")[2]]
    refused = run_admin("restore", first.address, backup_location, "--yes").assert_exit_code(1)
    assert good in refused.err
    run_admin(
        "restore", first.address, backup_location, "--yes", "--allow-empty"
    ).assert_exit_code()
    run_admin("restore", first.address, good, "--yes").assert_exit_code()
    assert first.call("GET", "b") == b"1"


def test_backup_of_empty_cluster_refuses_to_overwrite_nonempty_backup(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    address = cluster.nodes[0].address
    run_admin("backup", address, tmp_path).assert_exit_code()
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    flush_keys_and_functions(cluster)
    assert "2 keys" in run_admin("backup", address, tmp_path).assert_exit_code(1).err
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_backup_refuses_to_overwrite_backup_of_another_cluster(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    manifest = json.dumps([{"name": "another node", "keys": 2}])
    (tmp_path / "nodes.json").write_text(manifest)
    refused = run_admin("backup", cluster.nodes[0].address, tmp_path).assert_exit_code(1)
    assert "another cluster" in refused.err
    assert [path.read_text() for path in tmp_path.iterdir()] == [manifest]


def test_backup_records_cluster_id_and_replica_ids(tmp_path: Path) -> None:
    with without_relay(LocalCluster(1, 1, mode="processes", join=True)) as cluster:
        primary, replica = sorted(cluster.nodes, key=lambda node: node.role)
        (row,) = (
            run_admin("backup", primary.address, tmp_path, "--json")
            .assert_exit_code()
            .document["files"]
        )
        assert row["cluster_id"] in str(primary.call("CLUSTER", "SHAPE"))
        assert row["replicas"] == [replica.node_id]


@pytest.mark.ci_cases("clustrio")
@pytest.mark.parametrize(
    "kind", ["clustrio", pytest.param("redis", marks=pytest.mark.redis_server)]
)
def test_backup_is_point_in_time_consistent_under_load_and_slot_migration(
    cluster: LocalCluster, tmp_path: Path, kind: str
) -> None:
    def run(*args: str) -> dict[str, Any]:
        # If a migration fails, the backup should report the open slot before this test times out.
        options = (*LONG_PAUSE_OPTIONS, "--timeout", "120") if args[0] == "backup" else ()
        return run_admin(*args, *options, "--json").assert_exit_code().document

    with new_cluster(kind, 3, node_timeout_ms=30_000) as source:
        for node in source.nodes:
            node.call("CONFIG", "SET", "repl-diskless-sync-delay", 600)
        fill_cluster(source, 2000)
        outcome = backup_and_restore(source, cluster, 2000, run, str(tmp_path), "keys")
    assert outcome.missing_keys == 0
    assert outcome.first_counter_value - outcome.second_counter_value in (0, 1), outcome


def test_backup_saves_keys_of_durable_shard(tmp_path: Path) -> None:
    options = {"cluster-durable": "yes", "appendonly": "yes"}
    with without_relay(LocalCluster(1, 0, mode="processes", seed=1, options=options)) as cluster:
        (node,) = cluster.nodes
        node.call("SET", "a", 1)
        saved = run_admin("backup", node.address, tmp_path, "--json").assert_exit_code().document
        assert [file["keys"] for file in saved["files"]] == [1]
