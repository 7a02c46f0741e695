"""The cluster that the backup and restore tests share."""

from collections.abc import Iterator

import pytest

from clustrio.tools.local.cluster import LocalCluster, without_relay

from ....support.admin_commands import run_admin
from .harness import flush_keys_and_functions


@pytest.fixture(scope="package")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    options = {"cluster-databases": "4"}
    with without_relay(
        LocalCluster(2, 0, mode="processes", seed=1, node_timeout_ms=30_000, options=options)
    ) as cluster:
        # The first backup starts the replication streams, which can change their offsets and cause
        # a retry. The tests count retries, so none of them may be the first.
        directory = tmp_path_factory.mktemp("first-backup")
        run_admin("backup", cluster.nodes[0].address, directory).assert_exit_code()
        yield cluster


@pytest.fixture
def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    flush_keys_and_functions(shared_cluster)
    shared_cluster.nodes[0].call("SET", "b", 1)
    shared_cluster.nodes[1].call("SET", "a", 2)
    return shared_cluster
