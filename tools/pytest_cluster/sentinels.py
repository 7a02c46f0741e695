"""Factories for session-scoped Sentinel fixtures and per-test client fixtures."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

import pytest

from .cleanup import cleanup_in_this_process
from .isolation import Isolation
from .settings import get_bool_setting, server_options

if TYPE_CHECKING:
    from redis import Redis

    from ..local.sentinel import LocalSentinel


def redis_sentinel_proc(
    replicas: int = 2,
    sentinels: int = 3,
    *,
    name: str = "mymaster",
    down_after_ms: int = 1_000,
    executable: Sequence[str] = (),
    options: dict[str, str] | None = None,
) -> Callable[..., Iterator[LocalSentinel]]:
    """Create a session-scoped fixture that provides a running `LocalSentinel`.

    `executable` is a command to run instead of Clustrio for the primary and the replicas, and
    `options` are their redis.conf directives, in addition to those of `redis_options`.
    """

    @pytest.fixture(scope="session")
    def servers_fixture(request: pytest.FixtureRequest) -> Iterator[LocalSentinel]:
        """A running clustrio.LocalSentinel, shared by the whole test session. (Beta.)"""
        from ..local.engine import CLUSTRIO_SERVER_COMMAND
        from ..local.sentinel import LocalSentinel

        servers = LocalSentinel(
            replicas,
            sentinels,
            name=name,
            down_after_ms=down_after_ms,
            server=executable or CLUSTRIO_SERVER_COMMAND,
            like_redis=get_bool_setting(request.config, "like_redis"),
            options=server_options(request.config) | (options or {}),
        )
        with cleanup_in_this_process() as stack:
            stack.enter_context(servers)
            Isolation.of(request).manage(servers)
            yield servers

    return servers_fixture


def redis_sentinel(
    process_fixture: str = "redis_sentinel_proc", *, decode: bool | None = None
) -> Callable[..., Iterator[Redis]]:
    """Create a fixture that deletes all data and provides a redis-py client for the primary."""

    @pytest.fixture
    def client_fixture(request: pytest.FixtureRequest) -> Iterator[Redis]:
        """A redis-py client for an empty primary, which follows Sentinel failovers. (Beta.)"""
        servers: LocalSentinel = Isolation.of(request).prepare(request, process_fixture)
        decode_responses = get_bool_setting(request.config, "decode") if decode is None else decode
        client = servers.client(decode_responses=decode_responses)
        yield client
        client.close()

    return client_fixture
