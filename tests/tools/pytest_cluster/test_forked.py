"""A test that pytest-forked runs in a child process can't use the threads of its parent."""

from typing import Final

import pytest

pytest_plugins = ["pytester"]
pytestmark = [pytest.mark.slow, pytest.mark.posix]

#: Runs marked tests like pytest-forked, including the teardown of all fixtures in the child.
FORKING_CONFTEST: Final = """
import multiprocessing
import pytest
from _pytest.runner import runtestprotocol

def pytest_configure(config):
    config.addinivalue_line("markers", "in_child: run in a forked process")

@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item, nextitem):
    if not item.get_closest_marker("in_child"):
        return None
    hook, config = item.ihook, item.config
    def run():
        reports = runtestprotocol(item, log=False)
        writer.send([hook.pytest_report_to_serializable(config=config, report=r) for r in reports])
    reader, writer = multiprocessing.Pipe(duplex=False)
    child = multiprocessing.get_context("fork").Process(target=run)
    child.start()
    writer.close()
    for data in reader.recv():
        report = hook.pytest_report_from_serializable(config=config, data=data)
        hook.pytest_runtest_logreport(report=report)
    child.join()
    item.session._setupstate.teardown_exact(nextitem)
    return True
"""
FIXTURE_TESTS: Final = """
import pytest
from clustrio import factories
from clustrio.tools.pytest_cluster import sentinels

redis_cluster_proc = factories.redis_cluster_proc(1, 1, mode={mode!r}, node_timeout_ms=60_000)
redis_sentinel_proc = sentinels.redis_sentinel_proc(1, 1, down_after_ms=60_000)

@pytest.fixture(scope="session")
def application(redis_{kind}_proc):
    return redis_{kind}_proc.client()

@pytest.mark.parametrize("process", ["parent", pytest.param("child", marks=pytest.mark.in_child)])
def test_it(application, redis_{kind}_proc, process):
    assert application.incr("hits") == 1
    assert redis_{kind}_proc.client().get("hits") == b"1"

@pytest.mark.in_child
def test_child_without_fixture():
    pass

def test_parent_is_unharmed(application, redis_{kind}_proc):
    assert application.incr("hits") == 1
    from clustrio.tools.local.reuse import find_crash
    assert find_crash(redis_{kind}_proc) is None
"""


@pytest.mark.ci_cases("server-None", "cluster-threads")
@pytest.mark.parametrize(
    ("kind", "mode"),
    [("server", None), ("cluster", "threads"), ("cluster", "processes"), ("sentinel", None)],
)
def test_forked_test_gets_its_own_servers(
    pytester: pytest.Pytester, kind: str, mode: str | None
) -> None:
    pytester.makeconftest(FORKING_CONFTEST)
    pytester.makepyfile(FIXTURE_TESTS.format(kind=kind, mode=mode))
    pytester.runpytest_subprocess(timeout=120).assert_outcomes(passed=4)


def test_forked_test_reaches_the_server_of_the_session_but_cannot_control_it(
    pytester: pytest.Pytester,
) -> None:
    pytester.makeconftest(FORKING_CONFTEST)
    pytester.makepyfile("""
        import os, pytest, redis

        def test_parent(redis_server):
            redis_server.kill()

        @pytest.mark.in_child
        def test_child_without_fixture():
            assert redis.from_url(os.environ["REDIS_URL"]).ping()

        @pytest.mark.in_child
        def test_child_with_fixture(redis_server):
            pass
    """)
    result = pytester.runpytest_subprocess("--clustrio-port=0", timeout=120)
    result.assert_outcomes(passed=2)
    result.stderr.fnmatch_lines(["ERROR: *test_child_with_fixture*forked process*"])
