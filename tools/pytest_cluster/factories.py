"""Factories for session-scoped cluster fixtures and per-test client fixtures.

A cluster is started once per session, or once per worker with pytest-xdist. Before each test,
`isolation.py` restores its initial state.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import TYPE_CHECKING, Protocol

import pytest

from .clusters import run_cluster
from .isolation import Isolation
from .settings import (
    TEST_CLUSTER_STASH_KEY,
    FactoryArguments,
    get_bool_setting,
    get_int_setting,
    get_setting,
)

if TYPE_CHECKING:
    from redis.asyncio.cluster import RedisCluster as AsyncioRedisCluster
    from redis.cluster import RedisCluster

    from ..local.clients import TrioClient
    from ..local.cluster import LocalCluster


class ClusterLike(Protocol):
    """The interface that the client fixtures require of a cluster."""

    @property
    def url(self) -> str: ...

    def reset(self) -> None: ...

    def client(self, **options: object) -> RedisCluster: ...

    def async_client(self, **options: object) -> AsyncioRedisCluster: ...

    def trio_client(self, timeout_s: float = 30.0) -> TrioClient: ...


def _cluster_of(request: pytest.FixtureRequest, process_fixture: str) -> ClusterLike:
    """Return a client fixture's cluster, and record it for the test's failure report."""
    cluster: ClusterLike = Isolation.of(request).prepare(request, process_fixture)
    request.node.stash[TEST_CLUSTER_STASH_KEY] = cluster
    return cluster


def redis_cluster_proc(
    primaries: int | None = None,
    replicas: int | None = None,
    *,
    mode: str | None = None,
    executable: str | None = None,
    mix: bool | None = None,
    port: int | None = None,
    node_timeout_ms: int | None = None,
    options: dict[str, str] | None = None,
    seed: int | None = None,
) -> Callable[..., Iterator[LocalCluster]]:
    """Create a session-scoped fixture that provides a running `LocalCluster`.

    The arguments are passed to `LocalCluster`, with `executable` as its `server`. Any that are
    omitted are taken from the command line or the ini file. `options` add to `redis_options`.
    """
    arguments = FactoryArguments(
        primaries, replicas, mode, executable, mix, port, node_timeout_ms, options, seed
    )

    @pytest.fixture(scope="session")
    def cluster_fixture(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
        """A running clustrio.LocalCluster, shared by the whole test session."""
        yield from run_cluster(request, arguments)

    return cluster_fixture


def redis_cluster_noproc(
    host: str | None = None, port: int | None = None
) -> Callable[..., ClusterLike]:
    """Create a session-scoped fixture for a cluster that is already running.

    The client fixtures delete all of its keys before each test. Fault injection is not available.
    """

    @pytest.fixture(scope="session")
    def external_fixture(request: pytest.FixtureRequest) -> ClusterLike:
        """An externally managed cluster that is already running."""
        from .external import ExternalCluster

        config = request.config
        return ExternalCluster(
            host or get_setting(config, "host"),
            get_int_setting(config, "noproc_port") if port is None else port,
        )

    return external_fixture


def redis_cluster(
    process_fixture: str = "redis_cluster_proc", *, decode: bool | None = None
) -> Callable[..., Iterator[RedisCluster]]:
    """Create a fixture that provides a redis-py client for a freshly reset cluster.

    process_fixture: the name of the fixture that provides the cluster.
    decode: whether the client returns str instead of bytes. Defaults to the `redis_cluster_decode`
        setting.
    """

    @pytest.fixture
    def client_fixture(request: pytest.FixtureRequest) -> Iterator[RedisCluster]:
        """A redis-py client for an empty cluster with all nodes running."""
        cluster = _cluster_of(request, process_fixture)
        decode_responses = get_bool_setting(request.config, "decode") if decode is None else decode
        client = cluster.client(decode_responses=decode_responses)
        yield client
        client.close()

    return client_fixture


def redis_cluster_url(
    process_fixture: str = "redis_cluster_proc",
) -> Callable[..., str]:
    """Create a fixture that provides the URL of a node in a freshly reset cluster."""

    @pytest.fixture
    def url_fixture(request: pytest.FixtureRequest) -> str:
        """The URL of a node in an empty cluster, for use with any client or language."""
        cluster = _cluster_of(request, process_fixture)
        return cluster.url

    return url_fixture


def async_redis_cluster(
    process_fixture: str = "redis_cluster_proc",
    *,
    decode: bool | None = None,
    fixture: Callable[..., object] = pytest.fixture,
) -> Callable[..., object]:
    """Create a fixture that provides an asyncio redis-py client for a freshly reset cluster.

    `fixture` is the decorator to apply: `pytest_asyncio.fixture` for pytest-asyncio, or
    `pytest.fixture` for anyio's plugin.
    """

    async def client_fixture(
        request: pytest.FixtureRequest,
    ) -> AsyncIterator[AsyncioRedisCluster]:
        """An asyncio redis-py client for an empty cluster with all nodes running."""
        cluster = _cluster_of(request, process_fixture)
        decode_responses = get_bool_setting(request.config, "decode") if decode is None else decode
        async with cluster.async_client(decode_responses=decode_responses) as client:
            yield client

    made: Callable[..., object] = fixture(client_fixture)  # type: ignore[assignment]
    return made


def trio_redis_cluster(
    process_fixture: str = "redis_cluster_proc",
    *,
    fixture: Callable[..., object] = pytest.fixture,
) -> Callable[..., object]:
    """Create a fixture that provides a minimal trio client for a freshly reset cluster.

    `fixture` is the decorator to apply: `pytest_trio.trio_fixture`, or `pytest.fixture` in trio
    mode.
    """

    async def client_fixture(request: pytest.FixtureRequest) -> AsyncIterator[TrioClient]:
        """A minimal trio client for an empty cluster with all nodes running."""
        cluster = _cluster_of(request, process_fixture)
        async with cluster.trio_client() as client:
            yield client

    made: Callable[..., object] = fixture(client_fixture)  # type: ignore[assignment]
    return made
