"""Multiple databases in a cluster, with each slot migration method, replication and a restart."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import Node, internals_of

from ..support.admin_commands import run_admin
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

KEY = "key"
DATABASES = (0, 2, 3)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    options = {"cluster-databases": "4", "appendonly": "yes"}
    # Prevent failovers when a node is starved of CPU time.
    timeout_ms = 30_000
    with LocalCluster(3, 1, node_timeout_ms=timeout_ms, options=options) as cluster:
        yield cluster


def values_by_database(node: Node) -> list[object]:
    """Return the key's value in each database of a primary or replica."""
    found: list[object] = []
    for database in DATABASES:
        with closing(internals_of(node).connect(database)) as connection:
            connection.call("READONLY")
            found.append(connection.call("GET", KEY))
    return found


def test_keys_keep_their_database_across_migration_replication_and_restart(
    cluster: LocalCluster,
) -> None:
    slot = key_slot(KEY.encode())
    owner = cluster.primary_of(KEY)
    for database in DATABASES:
        with closing(internals_of(owner).connect(database)) as connection:
            connection.call("SET", KEY, database)
    expected = [str(database).encode() for database in DATABASES]
    assert values_by_database(owner) == expected
    others = [node for node in cluster.nodes[:3] if node is not owner]
    args = ("reshard", owner.address, "--slot-ranges", slot, "--yes", "--to")
    run_admin(*args, others[0].address, "--method", "keys").assert_exit_code()
    assert values_by_database(others[0]) == expected
    run_admin(*args, others[1].address, "--method", "atomic").assert_exit_code()
    assert values_by_database(others[1]) == expected
    assert cluster.migrate(slot, owner) == len(DATABASES)
    assert values_by_database(owner) == expected
    (replica,) = cluster.replicas_of(owner)
    wait_for(lambda: values_by_database(replica) == expected)
    owner.stop()
    owner.restart()
    wait_for(lambda: owner.cluster_info()["cluster_state"] == "ok")
    assert values_by_database(owner) == expected
