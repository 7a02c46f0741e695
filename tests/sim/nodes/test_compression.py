"""Value compression with a (simulated) training thread."""

from random import Random

from .conftest import Simulate


def test_a_primary_and_its_replica_hold_more_than_maxmemory(simulate: Simulate) -> None:
    cluster = simulate(shards=1, replicas=1, maxmemory="6mb", value_compression="yes")
    rng = Random(1)
    common = rng.randbytes(4000).hex()
    values = {f"{{key}}{number}": common + rng.randbytes(200).hex() for number in range(1200)}
    items = [word for pair in values.items() for word in pair]
    for start in range(0, len(items), 20):
        assert cluster.call("MSET", *items[start : start + 20]) == b"OK"
    cluster.run(1)
    for node in cluster.nodes:
        assert node.call("DBSIZE") == len(values)
        report = node.call("INFO", "memory")
        assert isinstance(report, bytes)
        assert b"compression_dictionaries:1" in report
