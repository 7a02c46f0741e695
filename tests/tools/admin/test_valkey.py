"""`clustrio cluster ...` on Valkey, alone and together with Clustrio nodes.

Skipped without a `valkey-server` on PATH. With one, it can take redis-server's place in all other
tests of this directory too: put it first on PATH under that name.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from clustrio.tools.local.cluster import LocalCluster

from ...support.admin_commands import (
    assert_keys_intact,
    call_once,
    new_cluster,
    run_admin,
    slot_of,
    write_keys,
)
from ...support.servers import ServerProcess

_VALKEY_COMMAND = ("valkey-server",)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which(*_VALKEY_COMMAND) is None, reason="no valkey-server on PATH"),
]


@pytest.fixture(params=[pytest.param("valkey", marks=pytest.mark.nightly), "mixed-valkey"])
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with new_cluster(request.param, 3, 1, node_timeout_ms=8000) as cluster:
        yield cluster


def test_inspection_commands_work_on_valkey_cluster(cluster: LocalCluster) -> None:
    write_keys(cluster, 200)
    address = cluster.nodes[0].address
    assert "3 primaries and 3 replicas" in run_admin("check", address).assert_exit_code().out
    info = run_admin("info", address, "--json").assert_exit_code().document
    assert info["keys"] == 200
    rows = run_admin("nodes", address, "--json").assert_exit_code().document["nodes"]
    assert {row["health"] for row in rows} == {"ok"}
    is_mixed = {row["server"] for row in rows} == {"clustrio", "valkey"}
    assert ("valkey" in run_admin("nodes", address).out) == is_mixed
    assert run_admin("slots", address).assert_exit_code().out.count("slots  ") == 3
    assert "ops/s" in run_admin("top", address).assert_exit_code().out
    assert "200 keys seen" in run_admin("bigkeys", address).assert_exit_code().out
    run_admin(
        "call", address, "CONFIG", "SET", "maxmemory-policy", "allkeys-lfu"
    ).assert_exit_code()
    hot = run_admin("hotkeys", address, "--top", 3, "--json").assert_exit_code().document
    assert len(hot["hottest"]) == 3
    run_admin("set-timeout", address, 9000).assert_exit_code()


@pytest.mark.nightly
def test_reshard_rebalance_and_fix_keep_keys_on_valkey_cluster(cluster: LocalCluster) -> None:
    written = write_keys(cluster, 300)
    first, second, third = cluster.nodes[:3]
    moved = run_admin(
        "reshard", first.address, "--to", third.address, "--slots", 200, "--yes"
    ).assert_exit_code()
    assert moved.code == 0
    run_admin("rebalance", second.address, "--threshold", 0, "--yes").assert_exit_code()
    assert_keys_intact(cluster, written)
    slot = slot_of("key:1")
    owner = cluster.primary_of("key:1")
    other = next(node for node in (first, second, third) if node is not owner)
    other.call("CLUSTER", "SETSLOT", slot, "IMPORTING", owner.node_id)
    owner.call("CLUSTER", "SETSLOT", slot, "MIGRATING", other.node_id)
    owner.call("MIGRATE", "127.0.0.1", other.port, "key:1", 0, 5000)
    assert "open" in run_admin("check", first.address).assert_exit_code(1).out
    run_admin("fix", first.address, "--yes").assert_exit_code()
    run_admin("check", first.address, "--search-multiple-owners").assert_exit_code()
    assert_keys_intact(cluster, written)


@pytest.mark.nightly
def test_add_node_del_node_and_failover_work_on_valkey_cluster(cluster: LocalCluster) -> None:
    written = write_keys(cluster, 200)
    address = cluster.nodes[0].address
    with LocalCluster(1, 0, server=_VALKEY_COMMAND, formed=False, node_timeout_ms=8000) as alone:
        newcomer = alone.nodes[0]
        new = newcomer.address
        run_admin("add-node", new, address).assert_exit_code()
        run_admin("reshard", address, "--to", new, "--slots", 300, "--yes").assert_exit_code()
        assert newcomer.call_int("DBSIZE") > 0
        run_admin("del-node", address, newcomer.node_id, "--yes").assert_exit_code()
    run_admin("failover", address, "--all-primaries", "--yes").assert_exit_code()
    roles = [node.info("replication")["role"] for node in cluster.nodes]
    assert roles == ["slave"] * 3 + ["master"] * 3
    run_admin("check", address).assert_exit_code()
    assert_keys_intact(cluster, written)


@pytest.mark.nightly
def test_backup_restore_and_import_work_on_valkey_cluster(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    written = write_keys(cluster, 200)
    address = cluster.nodes[0].address
    run_admin("backup", address, tmp_path / "backup").assert_exit_code()
    for node in cluster.nodes[:3]:
        node.call("FLUSHALL")
    restored = (
        run_admin("restore", address, tmp_path / "backup", "--yes", "--json")
        .assert_exit_code()
        .document
    )
    assert restored["keys"] == 200
    assert_keys_intact(cluster, written)
    with ServerProcess(_VALKEY_COMMAND, ()) as standalone:
        for number in range(50):
            call_once(standalone.port, "SET", f"foreign:{number}", "x")
            written[f"foreign:{number}"] = "x"
        source = f"127.0.0.1:{standalone.port}"
        run_admin("import", address, "--from", source, "--yes").assert_exit_code()
    assert_keys_intact(cluster, written)
