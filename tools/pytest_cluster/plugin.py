"""The plugin's entry point, which registers the settings and the default fixtures.

Loading the plugin only imports pytest. The server code is imported, and a cluster started,
when a test first requests one. Fixture names must not clash with those of pytest-redis.
"""

import sys
from collections.abc import Callable, Generator
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

import pytest

from . import clusters, factories, node_timeouts, sentinels, session_server, standalone
from .isolation import ISOLATION_KEY, Isolation
from .lost_replies import options as lost_replies
from .rewriting import NoRewriteFinder
from .settings import TEST_CLUSTER_STASH_KEY, TIMELINES_KEY, add_settings, server_options
from .usage_errors import UsageErrors

if TYPE_CHECKING:
    from ..local.cluster import LocalCluster

redis_server_proc = standalone.redis_server_proc
redis_server = standalone.redis_server
redis_client = standalone.redis_client
async_redis_client = standalone.async_redis_client
redis_cluster_proc = clusters.redis_cluster_proc
redis_cluster_noproc = factories.redis_cluster_noproc()
redis_cluster = factories.redis_cluster()
redis_cluster_url = factories.redis_cluster_url()
redis_sentinel_proc = sentinels.redis_sentinel_proc()
redis_sentinel = sentinels.redis_sentinel()


def pytest_addoption(parser: pytest.Parser) -> None:
    add_settings(parser)
    session_server.add_options(parser)
    lost_replies.add_options(parser)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_load_initial_conftests(
    early_config: pytest.Config, parser: pytest.Parser, args: list[str]
) -> Generator[None]:
    """Install the import hook and handle `--clustrio`, before any conftest.py is imported."""
    __tracebackhide__ = True
    finder = NoRewriteFinder()
    sys.meta_path.insert(0, finder)
    early_config.add_cleanup(lambda: sys.meta_path.remove(finder))
    options = parser.parse_known_args(args)
    session_server.start_if_requested(early_config, options)
    if lost_replies.is_enabled(options):
        from .lost_replies.fake_servers import FakeServers

        FakeServers.of(early_config)
    try:
        return (yield)
    finally:
        # While the server's thread is running, patching can also fail with an unrelated error.
        session_server.check_not_patched(early_config)


def pytest_report_header(config: pytest.Config) -> list[str]:
    setting = server_options(config).get("emulate")
    return [f"clustrio: emulating {setting}."] if setting else []


def pytest_collection_finish(session: pytest.Session) -> None:
    session_server.check_not_patched(session.config)


def pytest_configure(config: pytest.Config) -> None:
    config.stash[ISOLATION_KEY] = Isolation()
    config.pluginmanager.register(config.stash[ISOLATION_KEY])
    config.pluginmanager.register(UsageErrors(config))
    config.pluginmanager.register(node_timeouts.NodeTimeoutSummary(config))
    if session_server.is_requested(config.option):
        config.pluginmanager.register(session_server.SessionServerHooks(config))
    lost_replies.add_marker(config)
    if lost_replies.is_enabled(config.option):
        from .lost_replies.runner import FaultRunner

        config.pluginmanager.register(FaultRunner(config))
    register_async_fixtures(config)


def register_async_fixtures(config: pytest.Config) -> None:
    """Register the async fixtures with the plugin that runs them."""
    has_plugin = config.pluginmanager.hasplugin
    # pytest looks for fixtures in modules.
    fixtures = ModuleType("clustrio_loop_fixtures")
    decorators: dict[str, Callable[..., object]] = {
        "asyncio": pytest.fixture,
        "trio": pytest.fixture,
    }
    if has_plugin("asyncio"):
        decorators["asyncio"] = import_module("pytest_asyncio").fixture
    if has_plugin("trio"):
        decorators["trio"] = import_module("pytest_trio").trio_fixture
    made = {
        standalone.ASYNCIO_FIXTURE_NAME: decorators["asyncio"](
            standalone.make_async_client_fixture()
        ),
        standalone.ANYIO_FIXTURE_NAME: pytest.fixture(standalone.make_async_client_fixture()),
        "async_redis_cluster": factories.async_redis_cluster(fixture=decorators["asyncio"]),
        "trio_redis_cluster": factories.trio_redis_cluster(fixture=decorators["trio"]),
    }
    for name, fixture in made.items():
        setattr(fixtures, name, fixture)
    config.pluginmanager.register(fixtures, fixtures.__name__)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add a cluster's node timeout to a test's report, and what may explain a failure."""
    report = yield
    # This module is only loaded once a server has been started.
    restricted = sys.modules.get("clustrio.tools.local.restricted")
    if restricted and (rejections := restricted.take_rejections()) and report.failed:
        report.sections.append(("Rejected Redis requests", "\n".join(rejections)))
    for timeline in item.config.stash.get(TIMELINES_KEY, []):
        if report.when == "call" and _uses_cluster(item, timeline.cluster):
            node_timeouts.add_to_report(report, timeline.cluster)
            if report.failed and call.excinfo is not None:
                report.sections.append(timeline.report_section(item, call.excinfo))
        elif report.when == "teardown":
            timeline.on_test_ended()
    return report


def _uses_cluster(item: pytest.Item, cluster: LocalCluster) -> bool:
    """Return whether a test uses the cluster or one of its clients."""
    values = getattr(item, "funcargs", {}).values()
    return (
        any(value is cluster for value in values)
        or item.stash.get(TEST_CLUSTER_STASH_KEY, None) is cluster
    )
