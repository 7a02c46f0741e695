"""A whole cluster for `make test`: real sockets, redirects, and a failover.

Everything else about clusters is in `tests/cluster`, `tests/local` and `tests/interop`."""

from clustrio.tools.local.cluster import LocalCluster


def test_local_cluster_keeps_all_keys_after_primary_is_killed() -> None:
    with LocalCluster(primaries=3, replicas=1, seed=1, node_timeout_ms=2000) as cluster:
        client = cluster.client()
        written = {f"key:{number}": b"%d" % number for number in range(20)}
        for key, value in written.items():
            client.set(key, value)
        primary = cluster.primary_of("key:0")
        primary.wait_for_replicas()
        cluster.wait_for_failover(cluster.kill(primary), timeout_s=60)
        assert {key: client.get(key) for key in written} == written
        assert cluster.primary_of("key:0") is not primary
