"""A pytest plugin that replaces Redis containers with the node started by `frameworks.py`.

It runs in the framework's environment, so it can't import Clustrio.
"""

import json
import os
import sys
from fnmatch import fnmatchcase
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Self

import pytest
import redis

_HOST: Final = "127.0.0.1"


def _port() -> int:
    return int(os.environ["CLUSTRIO_PORT"])


class FakeContainer:
    """A stand-in for the parts of `RedisContainer` and `DockerCompose` that the tests use."""

    def __init__(self, *images: object, **options: object) -> None:
        """Do nothing, since the node is already running."""

    def start(self) -> Self:
        """Flush the node, since tests expect a new container to be empty."""
        with redis.Redis(_HOST, _port()) as client:
            client.flushall()
        return self

    def stop(self, *failure: object) -> None:
        """Do nothing, since the node is reused."""

    __enter__ = start
    __exit__ = stop

    def get_container_host_ip(self) -> str:
        return _HOST

    def get_exposed_port(self, port: int) -> int:
        return _port()

    def get_service_host_and_port(self, service: str, port: int) -> tuple[str, int]:
        return _HOST, _port()


def pytest_load_initial_conftests() -> None:
    """Replace the testcontainers package before any test imports it."""
    module = ModuleType("testcontainers")
    vars(module).update(DockerCompose=FakeContainer, RedisContainer=FakeContainer)
    for name in ("testcontainers", "testcontainers.compose", "testcontainers.redis"):
        sys.modules[name] = module


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: Any) -> None:
    """Override redisvl's fixtures that start a cluster with Docker on a fixed port."""
    if fixturedef.argname in ("redis_cluster_container", "redis_cluster_url"):
        fixturedef.func = lambda **fixtures: f"redis://{_HOST}:{_port()}"


def _skip_reason(name: str) -> str | None:
    reasons: dict[str, str] = json.loads(os.environ["CLUSTRIO_LEFT_OUT"])
    return next((reason for pattern, reason in reasons.items() if fnmatchcase(name, pattern)), None)


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Avoid importing files and directories that are skipped entirely."""
    return True if _skip_reason(os.path.relpath(collection_path)) else None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip tests by name, ignoring their parameters."""
    for item in items:
        if (reason := _skip_reason(item.nodeid.partition("[")[0])) is not None:
            item.add_marker(pytest.mark.skip(reason=reason))
