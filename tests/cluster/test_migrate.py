"""Key-by-key slot migration with redis-cli, while clients are using the cluster."""

import shutil
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from clustrio.tools.dev.bootstrap import (
    meet,
    running_node_processes,
    start_slot_migration,
    wait_for_agreement,
    wait_until_ready,
)
from clustrio.tools.dev.workloads.redis_py import connect, redis_py_workload
from clustrio.tools.local.node import Node, cluster_nodes_of, myself_of

from ..support.redis_cli import redis_cli, reshard
from ..support.servers import client_of, start_clustrio, start_redis
from ..support.slot_moves import key_counts_by_slot

#: Hundreds of slots, key by key, take minutes on a busy machine.
pytestmark = [pytest.mark.slow, pytest.mark.redis_server, pytest.mark.timeout(500)]


def redis_cli_cluster(subcommand: str, node: Node, *options: str) -> str:
    """Run a `redis-cli --cluster` subcommand, and return its output."""
    return redis_cli("--cluster", subcommand, f"127.0.0.1:{node.port}", *options)


def assert_settled(nodes: Sequence[Node], key_count: int) -> None:
    wait_until_ready(nodes)
    sizes = [node.call_int("DBSIZE") for node in nodes]
    assert sum(sizes) == key_count
    assert sizes == [sum(key_counts_by_slot(node)) for node in nodes]
    checked = redis_cli_cluster("check", nodes[0])
    assert "[OK] All 16384 slots covered" in checked
    assert "[WARNING]" not in checked
    assert "[ERR]" not in checked


@pytest.mark.nightly
def test_redis_cli_reshard_under_load_causes_no_client_errors() -> None:
    with running_node_processes(clustrio_count=3) as nodes:
        with redis_py_workload(nodes[1].port) as load:
            reshard(nodes[1], nodes[0], nodes[2], 600)
            reshard(nodes[1], nodes[2], nodes[0], 200)
        assert load.completed_step_count > 1000
        assert_settled(nodes, load.verify())


def test_redis_cli_reshards_to_and_from_redis_node_under_load() -> None:
    with running_node_processes(clustrio_count=2, redis_count=1) as nodes:
        with redis_py_workload(nodes[1].port) as load:
            reshard(nodes[0], nodes[0], nodes[2], 300)
            reshard(nodes[0], nodes[2], nodes[1], 300)
        assert load.completed_step_count > 500
        assert_settled(nodes, load.verify())


@pytest.mark.nightly
def test_redis_cli_rebalance_moves_slots_to_empty_node_under_load() -> None:
    with (
        running_node_processes(clustrio_count=3) as nodes,
        running_node_processes(clustrio_count=1, formed=False) as (fresh,),
    ):
        redis_cli_cluster("add-node", fresh, f"127.0.0.1:{nodes[0].port}")
        four = [*nodes, fresh]
        wait_until_ready(four)
        with redis_py_workload(nodes[1].port) as load:
            weight = f"{fresh.node_id}=0.05"
            options = ("--cluster-use-empty-masters", "--cluster-weight", weight)
            redis_cli_cluster("rebalance", nodes[0], *options)
        assert myself_of(fresh).slots
        assert_settled(four, load.verify())


def test_load_client_follows_ask_to_node_without_slots() -> None:
    # During a rebalance, this state only lasts a few milliseconds, so the tests above rarely cover
    # it.
    with (
        running_node_processes(clustrio_count=2) as nodes,
        running_node_processes(clustrio_count=1, formed=False) as (fresh,),
    ):
        three = [*nodes, fresh]
        meet(nodes[0], [fresh])
        wait_until_ready(three)
        client = connect(nodes[0].port)
        slot = nodes[0].call_int("CLUSTER", "KEYSLOT", "key")
        source = next(node for node in nodes if node.serves(slot))
        fresh.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.node_id)
        source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", fresh.node_id)
        assert client.set("key", "value")
        client.close()
        assert [node.call_int("DBSIZE") for node in three] == [0, 0, 1]


def test_redis_cli_fix_completes_interrupted_slot_migration() -> None:
    with running_node_processes(clustrio_count=3) as nodes:
        for name in range(40):
            key = f"{{x}}{name}"
            slot = nodes[0].call_int("CLUSTER", "KEYSLOT", key)
            next(node for node in nodes if node.serves(slot)).call("SET", key, name)
        source, target = start_slot_migration(nodes, slot)
        keys = source.call_list("CLUSTER", "GETKEYSINSLOT", slot, 15)
        key_names = [key for key in keys if isinstance(key, bytes)]
        source.call("MIGRATE", "127.0.0.1", target.port, "", 0, 5000, "KEYS", *key_names)
        counts = [each.call_int("CLUSTER", "COUNTKEYSINSLOT", slot) for each in (source, target)]
        assert counts == [25, 15]
        redis_cli_cluster("fix", nodes[0], "--cluster-yes")
        counts = [each.call_int("CLUSTER", "COUNTKEYSINSLOT", slot) for each in (source, target)]
        assert sorted(counts) == [0, 40]
        assert_settled(nodes, 40)


@pytest.mark.nightly
def test_redis_cli_cluster_backup_call_set_timeout_and_del_node_work(tmp_path: Path) -> None:
    with (
        running_node_processes(clustrio_count=3) as nodes,
        running_node_processes(clustrio_count=1, formed=False) as (fresh,),
    ):
        client = connect(nodes[0].port)
        for number in range(100):
            client.set(f"key{number}", number)
        client.close()
        directory = tmp_path / "backup"
        directory.mkdir()
        redis_cli_cluster("backup", nodes[0], str(directory))
        files = [*directory.glob("*.rdb")]
        assert len(files) == 3
        loaded = 0
        for file in files:
            shutil.copy(file, tmp_path / "dump.rdb")
            with start_redis("--dir", str(tmp_path)) as reader, client_of(reader) as asked:
                loaded += asked.call("DBSIZE").number
        assert loaded == 100
        assert redis_cli_cluster("call", nodes[1], "PING").count("PONG") == 3
        redis_cli_cluster("set-timeout", nodes[2], "7000")
        assert [node.call_list("CONFIG", "GET", "cluster-node-timeout")[1] for node in nodes] == [
            b"7000"
        ] * 3
        redis_cli_cluster("add-node", fresh, f"127.0.0.1:{nodes[0].port}")
        four = [*nodes, fresh]
        wait_for_agreement(four)
        left_id = fresh.node_id
        redis_cli_cluster("del-node", nodes[0], left_id)
        wait_for_agreement(nodes)
        assert all(left_id not in cluster_nodes_of(node) for node in nodes)
        assert_settled(nodes, 100)


@pytest.mark.parametrize("start", [start_redis, start_clustrio])
def test_redis_cli_cluster_import_moves_keys_from_standalone_server(start: type) -> None:
    with running_node_processes(clustrio_count=3) as nodes, start() as standalone:
        with client_of(standalone) as client:
            for number in range(200):
                client.call("SET", f"key{number}", number)
        redis_cli_cluster("import", nodes[0], "--cluster-from", f"127.0.0.1:{standalone.port}")
        assert_settled(nodes, 200)


def test_key_is_never_on_both_nodes_during_migrate() -> None:
    with running_node_processes(clustrio_count=2) as nodes:
        slot = nodes[0].call_int("CLUSTER", "KEYSLOT", "{x}")
        next(each for each in nodes if each.serves(slot)).call("SET", "{x}large", b"v" * 5_000_000)
        source, target = start_slot_migration(nodes, slot)
        with client_of(source) as mover, client_of(source) as here, client_of(target) as there:
            mover.send("MIGRATE", "127.0.0.1", target.port, "{x}large", 0, 5000)
            deadline_s = time.monotonic() + 10
            seen = b""
            while seen[:3] != b"ASK" and time.monotonic() < deadline_s:
                there.call("ASKING")
                exists_on_target = there.call("EXISTS", "{x}large").number
                reply = here.call("EXISTS", "{x}large")
                seen = reply.text if reply.type_byte == b"-" else b""
                if not seen:
                    # The key was still on the source after we checked the target, so it can't have
                    # been on the target.
                    assert (exists_on_target, reply.number) == (0, 1)
            assert seen == f"ASK {slot} 127.0.0.1:{target.port}".encode()
            there.call("ASKING")
            assert there.call("EXISTS", "{x}large").number == 1
            assert mover.read().text == b"OK"
