"""Value compression with a (simulated) training thread."""

from random import Random

from clustrio.tools.dev.sim.cluster.cluster import Cluster

from .conftest import SimulatedClusterFactory


def test_compression_lets_primary_and_replica_hold_more_than_maxmemory(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=1, replicas=1, maxmemory="6mb", value_compression="yes")
    rng = Random(1)
    common = rng.randbytes(4000).hex()
    values = {f"{{key}}{number}": common + rng.randbytes(200).hex() for number in range(1200)}
    items = [arg for pair in values.items() for arg in pair]
    for start in range(0, len(items), 20):
        assert cluster.call("MSET", *items[start : start + 20]) == b"OK"
    cluster.run(1)
    for node in cluster.nodes:
        assert node.call("DBSIZE") == len(values)
        report = node.call("INFO", "memory")
        assert isinstance(report, bytes)
        assert b"compression_dictionaries:1" in report


def shrink_to_one_shard(
    simulate: SimulatedClusterFactory, common_bytes: int
) -> tuple[Cluster, list[str]]:
    """Fill three shards to less than half of maxmemory each, and start to drain two of them."""
    cluster = simulate(
        shards=3,
        replicas=0,
        cluster_node_timeout=1000,
        maxmemory="12mb",
        maxmemory_policy="noeviction",
        value_compression="yes",
    )
    rng = Random(1)
    common = rng.randbytes(common_bytes)
    keys = [f"key:{number}" for number in range(450)]
    for key in keys:
        assert cluster.call("SET", key, common + rng.randbytes(30_000 - common_bytes)) == b"OK"
    assert all(node.info("memory")["compression_dictionaries"] == "0" for node in cluster.nodes)
    cluster.run(3)
    cluster.nodes[0].call("CLUSTER", "SHAPE", 1, 0)
    return cluster, keys


def test_shards_are_drained_if_their_keys_only_fit_when_compressed(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, keys = shrink_to_one_shard(simulate, common_bytes=29_000)
    assert cluster.run_until_healthy(20), cluster.unsettled_reason()
    assert cluster.nodes[0].call("DBSIZE") == len(keys)


def test_drain_stops_before_incompressible_keys_fill_the_target(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, _ = shrink_to_one_shard(simulate, common_bytes=0)
    cluster.run(10)
    assert "no room" in cluster.nodes[0].plan_state_and_reason[1]
    assert cluster.log_lines_containing("OOM") == []
