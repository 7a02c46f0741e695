"""The plugin's entry point, which registers the settings and the default fixtures.

Loading the plugin only imports pytest and attrs. The server code is imported, and a cluster
started, when a test first requests one. Fixture names must not clash with those of pytest-redis.
"""

import sys
from collections.abc import Callable, Generator
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

import pytest

from . import factories, sentinels, single, whole_run
from .rewriting import PlainFinder
from .settings import BEGAN_S, USED, add_settings
from .stash import CLUSTERS, RESTORED, TIMELINES

if TYPE_CHECKING:
    from ..local.cluster import LocalCluster

redis_server_proc = single.redis_server_proc
redis_server = single.redis_server
redis_client = single.redis_client
async_redis_client = single.async_redis_client
redis_cluster_proc = factories.redis_cluster_proc()
redis_cluster_noproc = factories.redis_cluster_noproc()
redis_cluster = factories.redis_cluster()
redis_cluster_url = factories.redis_cluster_url()
redis_sentinel_proc = sentinels.redis_sentinel_proc()
redis_sentinel = sentinels.redis_sentinel()


def pytest_addoption(parser: pytest.Parser) -> None:
    add_settings(parser)
    whole_run.add_options(parser)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Install the import hook and handle `--clustrio`, before any conftest.py is imported."""
    finder = PlainFinder()
    sys.meta_path.insert(0, finder)
    early_config.add_cleanup(lambda: sys.meta_path.remove(finder))
    whole_run.start_if_requested(early_config)


def pytest_configure(config: pytest.Config) -> None:
    """Register the async fixtures with the plugin that runs them."""
    is_there = config.pluginmanager.hasplugin
    # pytest looks for fixtures in modules.
    fixtures = ModuleType("clustrio_loop_fixtures")
    makers: dict[str, Callable[..., object]] = {"asyncio": pytest.fixture, "trio": pytest.fixture}
    if is_there("asyncio"):
        makers["asyncio"] = import_module("pytest_asyncio").fixture
    if is_there("trio"):
        makers["trio"] = import_module("pytest_trio").trio_fixture
    made = {
        single.FOR_ASYNCIO: makers["asyncio"](single.opened_client()),
        single.FOR_ANYIO: pytest.fixture(single.opened_client()),
        "async_redis_cluster": factories.async_redis_cluster(fixture=makers["asyncio"]),
        "trio_redis_cluster": factories.trio_redis_cluster(fixture=makers["trio"]),
    }
    for name, fixture in made.items():
        setattr(fixtures, name, fixture)
    config.pluginmanager.register(fixtures, fixtures.__name__)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Reset the clusters that a test requests, and record the test's start time."""
    for name, cluster in item.config.stash.get(CLUSTERS, {}).items():
        if isinstance(item, pytest.Function) and _is_restored_for(item, name):
            cluster.reset()
            item.stash.setdefault(RESTORED, []).append(cluster)
    # Imported lazily, because loading the plugin must not load any part of a node.
    from ...node.platforms.clocks import monotonic

    item.stash[BEGAN_S] = monotonic()


def _is_restored_for(item: pytest.Function, name: str) -> bool:
    """Return whether to reset a cluster before a test.

    The test must request the cluster, and must not use a wider-scoped fixture that may have stored
    data in it.
    """
    definitions = item._fixtureinfo.name2fixturedefs.values()
    return name in item.fixturenames and not any(
        name in definition.argnames and definition.scope != "function"
        for each in definitions
        for definition in each
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add a timeline of the cluster to the report of a failed test."""
    report = yield
    if report.when == "call" and report.failed and call.excinfo is not None:
        for timeline in item.config.stash.get(TIMELINES, []):
            if _uses(item, timeline.cluster):
                report.sections.append(timeline.section(item, call.excinfo))
    return report


def _uses(item: pytest.Item, cluster: "LocalCluster") -> bool:
    """Return whether a test uses the cluster or one of its clients."""
    values = getattr(item, "funcargs", {}).values()
    return any(value is cluster for value in values) or item.stash.get(USED, None) is cluster
