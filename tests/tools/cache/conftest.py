"""One server of each kind and a cluster, shared by the tests of a module."""

import shutil
from collections.abc import AsyncIterator, Iterator

import pytest

from clustrio import Cache
from clustrio.tools.dev.server_process import ServerProcess
from clustrio.tools.local.cluster import LocalCluster

from ...support.servers import start_clustrio, start_redis
from ...support.waiting import LONG_NODE_TIMEOUT_MS

VALKEY_PROGRAM = "valkey-server"
SERVER_KINDS = [
    "clustrio",
    "cluster",
    pytest.param("redis", marks=pytest.mark.redis_server),
    pytest.param(
        "valkey",
        marks=pytest.mark.skipif(
            shutil.which(VALKEY_PROGRAM) is None, reason="no valkey-server here"
        ),
    ),
]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize `url` by server type. A module can restrict the types by defining SERVERS."""
    if "url" in metafunc.fixturenames:
        kinds = getattr(metafunc.module, "SERVERS", SERVER_KINDS)
        metafunc.parametrize("url", kinds, indirect=True, scope="module")


@pytest.fixture(scope="module")
def url(request: pytest.FixtureRequest) -> Iterator[str]:
    """The URL of the server. Tests share the server, so each must use its own keys."""
    if request.param == "cluster":
        with LocalCluster(
            3, 0, mode="processes", node_timeout_ms=LONG_NODE_TIMEOUT_MS, seed=1
        ) as cluster:
            yield cluster.url
        return
    if request.param == "valkey":
        server = ServerProcess([VALKEY_PROGRAM], [], name=VALKEY_PROGRAM)
    else:
        server = start_redis() if request.param == "redis" else start_clustrio()
    with server:
        yield f"redis://127.0.0.1:{server.port}"


@pytest.fixture
async def cache(url: str) -> AsyncIterator[Cache]:
    """A cache with a long timeout, so that a busy machine doesn't look like an outage."""
    async with Cache(url, timeout="1m") as cache:
        yield cache


@pytest.fixture
async def other(url: str) -> AsyncIterator[Cache]:
    """A second cache on the same servers, as another process would have."""
    async with Cache(url, timeout="1m") as cache:
        yield cache
