"""Fixtures for the tests of both `clustrio proxy` modes. A module's OPTIONS are passed to the
proxy.
"""

from collections.abc import Iterator
from contextlib import closing

import pytest

from clustrio.tools.local.cluster import LocalCluster

from ..support.proxies import SERVER_KINDS, running_proxy, start_cluster
from ..support.raw import RawClient
from ..support.servers import client_of, start_clustrio, start_redis

pytest.register_assert_rewrite(f"{__package__}.silent_admin", f"{__package__}.silent_clients")


@pytest.fixture(scope="module", params=SERVER_KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def cluster(kind: str) -> Iterator[LocalCluster]:
    # Use a long node timeout, so that a slow node isn't marked as failed.
    with start_cluster(kind, 0, 60_000) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def port(request: pytest.FixtureRequest, cluster: LocalCluster) -> Iterator[int]:
    with running_proxy(*request.module.OPTIONS, f"127.0.0.1:{cluster.nodes[1].port}") as port:
        yield port


@pytest.fixture(params=[2, 3])
def client(request: pytest.FixtureRequest, port: int) -> Iterator[RawClient]:
    with closing(RawClient("127.0.0.1", port)) as client:
        client.call("HELLO", request.param)
        client.pipeline([[b"FLUSHALL"], [b"SCRIPT", b"FLUSH"]])
        yield client


@pytest.fixture
def plain(kind: str, client: RawClient) -> Iterator[RawClient]:
    """A single server of the same kind, with the same protocol."""
    protocol = client.call("HELLO").items[5].number
    start = start_clustrio if kind == "clustrio" else start_redis
    with start() as server, closing(client_of(server, protocol)) as plain:
        yield plain
