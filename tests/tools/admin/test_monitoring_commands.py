"""`nodes`, `slots`, `top`, `watch`, `bigkeys`, `hotkeys`, `backup` and `restore` on clusters."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from clustrio.tools.dev.interface.shell import documented_admin_schemas
from clustrio.tools.local.cluster import LocalCluster

from ...support.admin_commands import (
    CLUSTER_KINDS,
    assert_keys_intact,
    new_cluster,
    run_admin,
    start_admin,
    write_keys,
)

pytestmark = [pytest.mark.slow, pytest.mark.redis_server, pytest.mark.ci_cases("clustrio")]


@pytest.fixture(params=CLUSTER_KINDS)
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with new_cluster(request.param, 3, 1) as cluster:
        yield cluster


def test_nodes_slots_and_top_commands_report_same_topology(cluster: LocalCluster) -> None:
    write_keys(cluster, 100)
    address = cluster.nodes[0].address
    rows = run_admin("nodes", address, "--json").assert_exit_code().document["nodes"]
    assert [row["role"] for row in rows] == ["primary", "replica"] * 3
    assert [row["address"] for row in rows[::2]] == [node.address for node in cluster.nodes[:3]]
    assert {row["health"] for row in rows} == {"ok"}
    assert {row["link"] for row in rows[1::2]} == {"up"}
    assert all(isinstance(row["lag_bytes"], int) for row in rows[1::2])
    table = run_admin("nodes", address).assert_exit_code().out
    assert table.startswith("the cluster serves all 16,384 slots\n")
    assert table.count("replica") == 3
    drawn = run_admin("slots", address).assert_exit_code().out
    assert drawn.splitlines()[0].startswith("    0 AAAAAAA")
    assert drawn.count("slots  ") == 3
    sets = run_admin("slots", address, "--json").assert_exit_code().document
    assert sets["primaries"][0]["slot_ranges"] == "0-5460"
    lines = (
        run_admin("top", address, "--json", "--count", 2, "--interval", 0.2)
        .assert_exit_code()
        .out.splitlines()
    )
    first, second, end = map(json.loads, lines)
    assert end["samples"] == 2
    for sample in (first, second):
        assert sum(row["keys"] for row in sample["nodes"] if row["role"] == "primary") == 100
        assert all(row["memory_bytes"] > 0 for row in sample["nodes"])
        # Only a self-managing cluster reports a plan and zones.
        assert "plan" not in sample
        assert "zone" not in sample["nodes"][0]
    head, *body, summary = run_admin("top", address).assert_exit_code().out.splitlines()
    assert "ops/s" in head
    assert (len(body), summary) == (6, "6 nodes, all slots served")


def test_slots_command_shows_open_slot_and_nodes_command_shows_dead_node(
    cluster: LocalCluster,
) -> None:
    first, second, third = cluster.nodes[:3]
    first.call("CLUSTER", "SETSLOT", 0, "MIGRATING", second.node_id)
    drawn = run_admin("slots", third.address).assert_exit_code().out
    assert drawn.startswith("    0 !A")
    assert "! open: 0" in drawn
    cluster.kill(cluster.nodes[4])
    rows = run_admin("nodes", third.address, "--json").assert_exit_code(1).document["nodes"]
    assert [row["health"] for row in rows if row["address"] == cluster.nodes[4].address] == ["down"]


def test_cluster_watch_streams_failover_events(cluster: LocalCluster) -> None:
    process = start_admin("watch", cluster.nodes[1].address, "--json", "--seconds", 30)
    assert process.stderr is not None
    assert "watching 6 nodes" in process.stderr.readline()
    lost = cluster.kill(1)
    cluster.wait_for_failover(lost)
    cluster.restart(lost)
    expected = {"unreachable", "fail", "vote", "promoted", "moved", "reachable", "follows"}
    kinds: list[str] = []
    assert process.stdout is not None
    for line in process.stdout:
        event = json.loads(line)
        assert event.keys() == documented_admin_schemas()["watch"].keys()
        kinds.append(event["event"])
        if expected <= set(kinds):
            break
    process.kill()
    process.communicate(timeout=120)
    assert expected <= set(kinds)
    assert kinds.index("unreachable") < kinds.index("promoted")


def test_bigkeys_and_hotkeys_find_keys_across_all_shards(cluster: LocalCluster) -> None:
    with cluster.client() as client:
        for number in range(30):
            client.set(f"small:{number}", "x")
            client.rpush(f"list:{number}", *range(number + 1))
        client.set("big", "x" * 5000)
        address = cluster.nodes[0].address
        found = run_admin("bigkeys", address, "--top", 2, "--json").assert_exit_code().document
        assert found["keys"] == 61
        strings = found["types"]["string"]
        lists = found["types"]["list"]
        assert strings["biggest"][0]["key"] == "big"
        assert strings["biggest"][0]["size"] == 5000
        assert strings["biggest"][0]["node"] == cluster.primary_of("big").address
        assert [row["size"] for row in lists["biggest"]] == [30, 29]
        assert lists["total"] == sum(range(1, 31))
        by_memory = run_admin("bigkeys", address, "--memory", "--json").assert_exit_code().document
        assert by_memory["types"]["string"]["biggest"][0]["key"] == "big"
        assert "61 keys seen" in run_admin("bigkeys", address).assert_exit_code().out
        if not cluster.nodes[0].call_str("INFO", "hotkeys"):
            refused = run_admin("hotkeys", address).assert_exit_code(1)
            assert "maxmemory-policy" in refused.err
            assert "CAUTION" not in refused.err
            for node in cluster.nodes:
                node.call("CONFIG", "SET", "maxmemory", "1gb")
            assert "will delete keys" in run_admin("hotkeys", address).assert_exit_code(1).err
            for node in cluster.nodes:
                node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")
        for _ in range(300):
            client.get("big")
        hot = run_admin("hotkeys", address, "--top", 3, "--json").assert_exit_code().document
        assert hot["hottest"][0]["key"] == "big"


def test_backup_restores_into_cluster_with_different_shard_count(tmp_path: Path) -> None:
    directory = tmp_path / "backup"
    with new_cluster("redis", 3, 1) as cluster:
        written = write_keys(cluster, 400)
        address = cluster.nodes[0].address
        with cluster.client() as client:
            client.set("short", "value", ex=1000)
            client.hset("hash", mapping={"field": "value"})
        document = run_admin("backup", address, directory, "--json").assert_exit_code().document
        assert len(document["files"]) == 3
        run_admin("backup", address, tmp_path / "second", "--from-replicas").assert_exit_code()
        assert len(list((tmp_path / "second").glob("*.rdb"))) == 3
        exists = run_admin("restore", address, directory, "--yes").assert_exit_code(1)
        assert "--skip-existing" in exists.err
        kept = run_admin(
            "restore", address, directory, "--yes", "--skip-existing", "--json"
        ).assert_exit_code()
        assert kept.document["skipped"] == 402
    with new_cluster("clustrio", 2) as other:
        address = other.nodes[0].address
        dry = (
            run_admin("restore", address, directory, "--dry-run", "--json")
            .assert_exit_code()
            .document
        )
        assert dry["keys"] == 402
        assert other.nodes[0].call("DBSIZE") == 0
        assert (
            run_admin("restore", address, directory, "--yes", "--json")
            .assert_exit_code()
            .document["keys"]
            == 402
        )
        with other.client() as client:
            assert 0 < client.ttl("short") <= 1000
            assert client.hgetall("hash") == {b"field": b"value"}
            client.delete("short")
            client.delete("hash")
        assert_keys_intact(other, written)
        back = tmp_path / "back"
        assert run_admin("backup", address, back).assert_exit_code().out.count("redis-node-") == 2
        corrupt = next(back.glob("*.rdb"))
        corrupt.write_bytes(corrupt.read_bytes()[:-30])
        refused = run_admin("restore", address, back, "--replace", "--yes").assert_exit_code(1)
        assert "is corrupt" in refused.err
    assert (
        "contains neither"
        in run_admin("restore", address, tmp_path, "--yes").assert_exit_code(1).err
    )


def test_top_exits_without_traceback_on_broken_pipe(cluster: LocalCluster) -> None:
    process = start_admin("top", cluster.nodes[0].address, "--json", "--interval", 0.1)
    assert process.stdout is not None
    process.stdout.readline()
    process.stdout.close()
    try:
        process.wait(20)
    except subprocess.TimeoutExpired:
        process.kill()
        raise
    assert process.stderr is not None
    assert "Traceback" not in process.stderr.read()
    process.stderr.close()
