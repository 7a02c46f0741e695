"""Start the cluster of a session-scoped fixture, unless `--clustrio-cluster` already has."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from .cleanup import cleanup_in_this_process
from .isolation import Isolation
from .session_server import CLUSTER_FIXTURE_NAME, value_for_fixture
from .settings import FactoryArguments, new_cluster, recording_timeline

if TYPE_CHECKING:
    from ..local.cluster import LocalCluster


@pytest.fixture(scope="session")
def redis_cluster_proc(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    """A running clustrio.LocalCluster for the whole session: that of --clustrio-cluster, if any."""
    if (cluster := value_for_fixture(request.config, CLUSTER_FIXTURE_NAME)) is not None:
        yield cluster
    else:
        yield from run_cluster(request, FactoryArguments())


def run_cluster(
    request: pytest.FixtureRequest, arguments: FactoryArguments
) -> Iterator[LocalCluster]:
    """Yield a new cluster as the value of a fixture, and stop it in the fixture's teardown."""
    cluster = new_cluster(request.config, arguments).start()
    with cleanup_in_this_process() as stack:
        # `with cluster` would report a crash again, although it has already failed a test.
        stack.callback(cluster.close)
        stack.enter_context(recording_timeline(request.config, cluster))
        Isolation.of(request).manage(cluster)
        yield cluster
