"""Tests for `reshard` and `rebalance`: planning, moving slots, errors, and resuming after a
kill.
"""

import random
import signal
import subprocess
from collections.abc import Iterator

import pytest

from clustrio.tools.local.cluster import LocalCluster

from ...support.admin_commands import (
    CLUSTRIO_AND_MIXED_KINDS,
    assert_keys_intact,
    new_cluster,
    run_admin,
    slot_of,
    start_admin,
    write_keys,
)

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]


@pytest.fixture(params=CLUSTRIO_AND_MIXED_KINDS)
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with new_cluster(request.param) as cluster:
        yield cluster


@pytest.fixture(params=["redis", "clustrio"])
def aof_cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with new_cluster(request.param, is_durable=True) as cluster:
        yield cluster


@pytest.fixture
def redis_cluster() -> Iterator[LocalCluster]:
    with new_cluster("redis") as cluster:
        yield cluster


def slot_counts(cluster: LocalCluster) -> list[int]:
    """Return each node's slot count, in the order of `cluster.nodes`."""
    rows = (
        run_admin("nodes", cluster.nodes[0].address, "--json").assert_exit_code().document["nodes"]
    )
    assert isinstance(rows, list)
    found = {row["address"]: row["slots"] for row in rows}
    return [found[node.address] for node in cluster.nodes]


@pytest.mark.ci_cases("mixed")
def test_reshard_and_rebalance_move_slots_with_their_keys(cluster: LocalCluster) -> None:
    written = write_keys(cluster, 600)
    first, second, third = (node.address for node in cluster.nodes)
    before = slot_counts(cluster)
    plan = run_admin(
        "reshard", first, "--to", second, "--slots", 300, "--dry-run", "--json"
    ).assert_exit_code()
    assert plan.document["slots_moved"] == 0
    assert slot_counts(cluster) == before
    done = run_admin(
        "reshard", first, "--to", second, "--slots", 300, "--yes", "--json"
    ).assert_exit_code()
    assert done.document["slots_moved"] == 300
    assert done.document["moves"] == plan.document["moves"]
    between = slot_counts(cluster)
    assert between[1] == before[1] + 300
    assert_keys_intact(cluster, written)
    args = ("--cluster-from", cluster.nodes[1].node_id, "--cluster-to", cluster.nodes[2].node_id)
    run_admin("reshard", third, *args, "--cluster-slots", 50, "--cluster-yes").assert_exit_code()
    assert slot_counts(cluster)[2] == between[2] + 50
    rebalanced = (
        run_admin("rebalance", first, "--yes", "--threshold", 0, "--json")
        .assert_exit_code()
        .document
    )
    assert rebalanced["by"] == "slots"
    assert sorted(slot_counts(cluster)) == [5461, 5461, 5462]
    assert_keys_intact(cluster, written)
    run_admin("check", second, "--search-multiple-owners").assert_exit_code()


@pytest.mark.ci_cases("mixed")
def test_reshard_with_slot_ranges_or_until_is_idempotent(cluster: LocalCluster) -> None:
    address = cluster.nodes[0].address
    target = cluster.nodes[2].address
    args = ("reshard", address, "--to", target, "--yes", "--json")
    assert (
        run_admin(*args, "--slot-ranges", "0-9,40").assert_exit_code().document["slots_moved"] == 11
    )
    assert (
        run_admin(*args, "--slot-ranges", "0-9,40").assert_exit_code().document["slots_moved"] == 0
    )
    total = slot_counts(cluster)[2] + 5
    assert run_admin(*args, "--until", total).assert_exit_code().document["slots_moved"] == 5
    assert run_admin(*args, "--until", total).assert_exit_code().document["slots_moved"] == 0


def test_rebalance_plans_by_weight_key_count_or_memory(redis_cluster: LocalCluster) -> None:
    address = redis_cluster.nodes[0].address
    even = run_admin("rebalance", address).assert_exit_code()
    assert "already balanced: nothing to move" in even.out
    light = f"{redis_cluster.nodes[2].node_id[:10]}=0.5"
    plan = run_admin(
        "rebalance", "--cluster-weight", light, address, "--cluster-simulate"
    ).assert_exit_code()
    assert f"{redis_cluster.nodes[2].address} -> " in plan.out
    written = write_keys(redis_cluster, 300, prefix="{one}")
    heavy = redis_cluster.primary_of("{one}")
    loads = (
        run_admin("rebalance", address, "--by", "keys", "--dry-run", "--json")
        .assert_exit_code()
        .document
    )
    assert loads["excess"][heavy.address] == 200
    memory = (
        run_admin("rebalance", address, "--by", "memory", "--dry-run", "--json")
        .assert_exit_code()
        .document
    )
    assert memory["excess"][heavy.address] > 1000
    no_stats = run_admin("rebalance", address, "--by", "ops", "--yes").assert_exit_code(1)
    assert "cluster-slot-stats-enabled" in no_stats.err
    assert (
        "is not a non-negative number"
        in run_admin("rebalance", address, "--weight", "a=b").assert_exit_code(2).err
    )
    assert (
        "no node matches 'nobody'"
        in run_admin("rebalance", address, "--weight", "nobody=1").assert_exit_code(1).err
    )
    assert_keys_intact(redis_cluster, written)


def test_reshard_rejects_invalid_or_conflicting_options(redis_cluster: LocalCluster) -> None:
    first, second = redis_cluster.nodes[0].address, redis_cluster.nodes[1].address
    assert "are required" in run_admin("reshard", first, "--slots", 5).assert_exit_code(2).err
    assert "are required" in run_admin("reshard", first, "--to", second).assert_exit_code(2).err
    both = ("--slots", 5, "--slot-ranges", "1-2")
    assert (
        "not allowed" in run_admin("reshard", first, "--to", second, *both).assert_exit_code(2).err
    )
    unknown_node = run_admin(
        "reshard", first, "--to", "nobody", "--slots", 1, "--yes"
    ).assert_exit_code(1)
    assert f"no node matches 'nobody' in the cluster of {first}; the nodes are" in unknown_node.err
    own = run_admin(
        "reshard", first, "--to", first, "--from", first, "--slots", 1
    ).assert_exit_code(1)
    assert "cannot be a source as well" in own.err
    unconfirmed = run_admin("reshard", first, "--to", second, "--slots", 1).assert_exit_code(1)
    assert "add --yes to continue" in unconfirmed.err
    atomic = ("--method", "atomic", "--slots", 1, "--yes")
    assert (
        "MIGRATESLOTS"
        in run_admin("reshard", first, "--to", second, *atomic).assert_exit_code(1).err
    )


def test_reshard_requires_replace_if_key_differs_on_source_and_target(
    redis_cluster: LocalCluster,
) -> None:
    key = "key"
    slot = slot_of(key)
    source = redis_cluster.primary_of(key)
    target = next(node for node in redis_cluster.nodes if node is not source)
    source.call("SET", key, "from the source")
    target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.node_id)
    target.call("ASKING")
    target.call("SET", key, "from the target")
    source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target.node_id)
    args = ("reshard", source.address, "--to", target.address, "--slot-ranges", slot, "--yes")
    stopped = run_admin(*args).assert_exit_code(1)
    assert "with different values" in stopped.err
    assert "--replace" in stopped.err
    assert source.call("GET", key) == b"from the source"
    run_admin(*args, "--replace").assert_exit_code()
    assert_keys_intact(redis_cluster, {key: "from the source"})


def test_reshard_succeeds_if_key_is_identical_on_source_and_target(
    redis_cluster: LocalCluster,
) -> None:
    key = "key"
    source = redis_cluster.primary_of(key)
    target = next(node for node in redis_cluster.nodes if node is not source)
    source.call("SET", key, "value")
    target.call("CLUSTER", "SETSLOT", slot_of(key), "IMPORTING", source.node_id)
    target.call("ASKING")
    target.call("SET", key, "value")
    args = ("reshard", source.address, "--to", target.address, "--slot-ranges", slot_of(key))
    run_admin(*args, "--yes").assert_exit_code()
    assert_keys_intact(redis_cluster, {key: "value"})


def _interrupt_after(
    process: subprocess.Popen[str], seconds: float, number: int | None = None
) -> None:
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        if number is None:
            process.kill()
        else:
            process.send_signal(number)
    process.communicate(timeout=120)


@pytest.mark.ci_cases("mixed-2")
@pytest.mark.posix
@pytest.mark.parametrize(
    ("cluster", "seed"), [("redis", 0), ("clustrio", 1), ("mixed", 2)], indirect=["cluster"]
)
def test_killed_key_by_key_reshard_completes_when_rerun(cluster: LocalCluster, seed: int) -> None:
    """The CLI is killed at random times. Running it again, with or without `fix`, completes the
    move.
    """
    rng = random.Random(seed)
    written = write_keys(cluster, 500)
    first, second = cluster.nodes[0].address, cluster.nodes[1].address
    args = (
        "reshard",
        first,
        "--to",
        second,
        "--slot-ranges",
        "0-399",
        "--yes",
        "--method",
        "keys",
    )
    for _ in range(3):
        signal_number = rng.choice([signal.SIGKILL, signal.SIGINT])
        _interrupt_after(start_admin(*args, "--pipeline", 1), rng.uniform(0.3, 0.9), signal_number)
    if seed % 2:
        run_admin("fix", first, "--yes").assert_exit_code()
    run_admin(*args).assert_exit_code()
    run_admin("check", first, "--search-multiple-owners").assert_exit_code()
    assert slot_counts(cluster)[0] == 5461 - 400
    assert_keys_intact(cluster, written)


@pytest.mark.ci_cases("0")
@pytest.mark.parametrize("seed", range(2))
def test_killed_atomic_reshard_completes_when_rerun(seed: int) -> None:
    rng = random.Random(seed)
    with new_cluster("clustrio") as cluster:
        written = write_keys(cluster, 1000)
        first, second = cluster.nodes[0].address, cluster.nodes[1].address
        args = ("reshard", first, "--to", second, "--slot-ranges", "0-2999", "--yes")
        for _ in range(2):
            _interrupt_after(start_admin(*args), rng.uniform(0.3, 0.8))
        done = run_admin(*args, "--method", "atomic", "--json").assert_exit_code().document
        assert done["slots_moved"] == done["slots_moved_atomically"]
        assert slot_counts(cluster)[0] == 5461 - 3000
        run_admin("check", second, "--search-multiple-owners").assert_exit_code()
        assert_keys_intact(cluster, written)


@pytest.mark.ci_cases("clustrio-*")
@pytest.mark.parametrize("victim", ["source", "target"])
def test_reshard_resumes_after_source_or_target_crashes_and_restarts(
    aof_cluster: LocalCluster, victim: str
) -> None:
    cluster = aof_cluster
    written = write_keys(cluster, 300)
    source, target = cluster.nodes[0], cluster.nodes[1]
    args = ("reshard", target.address, "--to", target.address, "--slot-ranges", "0-1999")
    process = start_admin(*args, "--yes", "--method", "keys", "--pipeline", 1)
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(1.0)
    cluster.kill(source if victim == "source" else target)
    _, text = process.communicate(timeout=120)
    assert process.returncode == 1
    assert "next:" in text
    cluster.restart(source if victim == "source" else target)
    cluster.wait_for_ok()
    run_admin(*args, "--yes").assert_exit_code()
    run_admin("check", source.address, "--search-multiple-owners").assert_exit_code()
    assert_keys_intact(cluster, written)
