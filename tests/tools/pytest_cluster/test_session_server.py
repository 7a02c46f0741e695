"""With `--clustrio` and `--clustrio-cluster`, the fixtures control the application's server."""

import socket
import subprocess
import sys
from typing import Final

import pytest

from clustrio.tools.local.ports import reserve_port

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow

#: Like most applications, this one creates its client on import.
APPLICATION: Final = """
import os, redis
client = redis.{client}.from_url(os.environ["REDIS_URL"])
"""
CLUSTER_OPTIONS: Final = "--clustrio-cluster", "--clustrio-port=0"

SERVER_TESTS: Final = """
import time
import app, pytest, redis, time_machine

def follows_frozen_time():
    with time_machine.travel(1000, tick=False):
        return app.client.time()[0] == 1000

def test_without_fixture():
    assert app.client.incr("hits") == 1
    assert not follows_frozen_time()

def test_without_fixture_sees_no_reset():
    assert app.client.incr("hits") == 2

def test_fixture_resets_and_shares_the_data(redis_client):
    assert app.client.incr("hits") == 1
    assert redis_client.get("hits") == b"1"
    assert follows_frozen_time()

def test_fault_reaches_the_application(redis_server):
    assert app.client.incr("hits") == 1
    redis_server.disconnect()
    with pytest.raises(redis.ConnectionError):
        app.client.ping()

def test_without_fixture_keeps_the_data_but_not_the_fault():
    assert app.client.incr("hits") == 2
    assert not follows_frozen_time()

def test_clock_and_crash(request):
    server = request.getfixturevalue("redis_server")
    assert follows_frozen_time()
    app.client.set("code", 1, ex=3600)
    server.advance_clock(3600)
    assert app.client.get("code") is None
    server.kill()

def test_without_fixture_has_the_real_time():
    assert app.client.time()[0] <= time.time()
    assert not follows_frozen_time()

def test_leaves_the_server_dead(redis_server):
    redis_server.kill()
"""


def test_application_and_fixtures_share_the_server(pytester: pytest.Pytester) -> None:
    pytester.makeconftest("import app\ndef pytest_unconfigure(): app.client.ping()")
    pytester.makepyfile(SERVER_TESTS, app=APPLICATION.format(client="Redis"))
    result = pytester.runpytest_subprocess("--clustrio-port=0", "--redis-cluster-exec=valkey")
    result.assert_outcomes(passed=8)
    assert result.ret == pytest.ExitCode.OK
    result.stdout.fnmatch_lines(
        [
            "clustrio: REDIS_URL is a server at 127.0.0.1:*",
            "clustrio: --redis-cluster-exec doesn't apply to *--clustrio-cluster*",
        ]
    )
    result.stdout.no_fnmatch_line("*node timeout*")


CLUSTER_TESTS: Final = """
import os
import app, pytest, redis

def test_settings_apply(redis_cluster, redis_cluster_proc):
    assert len(redis_cluster_proc.nodes) == 4
    assert app.client.incr("hits") == 1
    assert redis_cluster.get("hits") == "1"

def test_kills_the_node_of_the_url(redis_cluster_proc):
    assert app.client.incr("hits") == 1
    redis_cluster_proc.kill(1)
    with pytest.raises(redis.exceptions.RedisClusterException):
        redis.RedisCluster.from_url(os.environ["REDIS_URL"], retry=None)

def test_without_fixture_finds_a_working_cluster():
    assert redis.RedisCluster.from_url(os.environ["REDIS_URL"]).set("hits", 1)
    assert app.client.incr("hits") == 2

def test_fails(redis_cluster_url):
    assert redis_cluster_url == os.environ["REDIS_URL"]
    assert app.client.get("hits") == "the reset has deleted this key"
"""


def test_application_and_fixtures_share_the_cluster(pytester: pytest.Pytester) -> None:
    pytester.makeini("""
        [pytest]
        redis_cluster_primaries = 2
        redis_cluster_decode = yes
        redis_options = requirepass=secret
    """)
    pytester.makepyfile(CLUSTER_TESTS, app=APPLICATION.format(client="RedisCluster"))
    result = pytester.runpytest_subprocess(*CLUSTER_OPTIONS, "--redis-cluster-node-timeout=14500")
    result.assert_outcomes(passed=3, failed=1)
    result.stdout.fnmatch_lines(
        [
            "clustrio: REDIS_URL is a cluster at 127.0.0.1:*",
            "clustrio: the cluster's node timeout is 14.5 s, and Redis' default is 15 s.",
            "E * assert None == 'the reset has deleted this key'",
            "*Redis cluster, seed *",
        ]
    )


AUTOUSE_CONFTEST: Final = """
import app, pytest

@pytest.fixture(autouse=True, scope="session")
def catalog():
    assert app.client.set("item", "book", nx=True)

@pytest.fixture(autouse=True)
def reset_redis(redis_server):
    pass
"""
ISOLATED_TESTS: Final = """
import app, pytest

@pytest.mark.parametrize("again", range(4))
def test_it(again, redis_server, worker_id, tmp_path_factory):
    assert app.client.incr("hits") == 1
    assert app.client.get("item") == b"book"
    (tmp_path_factory.getbasetemp().parent / f"{worker_id}.url").write_text(redis_server.url)
"""


def test_free_port_gives_each_xdist_worker_its_own_server(pytester: pytest.Pytester) -> None:
    pytester.makeconftest(AUTOUSE_CONFTEST)
    pytester.makepyfile(ISOLATED_TESTS, app=APPLICATION.format(client="Redis"))
    result = pytester.runpytest_subprocess("--clustrio-port=0", "-n2", "--dist=each")
    result.assert_outcomes(passed=8)
    assert len({path.read_text() for path in pytester.path.rglob("gw*.url")}) == 2


def assert_usage_error(result: pytest.RunResult, pattern: str) -> None:
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines([f"ERROR: {pattern}"])


def test_xdist_workers_share_a_fixed_port_but_cannot_request_fixtures(
    pytester: pytest.Pytester,
) -> None:
    reserved = reserve_port()
    reserved.release()
    pytester.makeconftest("import app; app.client.incr('processes')")
    pytester.makepyfile(
        """
        import app
        def test_without_fixture(): assert app.client.get("processes") == b"2"
        def test_with_fixture(redis_client): pass
        """,
        app=APPLICATION.format(client="Redis"),
    )
    result = pytester.runpytest_subprocess(f"--clustrio-port={reserved.port}", "-n1")
    assert_usage_error(result, "*test_with_fixture*pytest-xdist share*--clustrio-port 0*")
    result.assert_outcomes(passed=1)


OWN_SERVER: Final = """
import clustrio, pytest

@pytest.fixture(scope="session")
def redis_server_proc():
    with clustrio.Server() as server:
        yield server
"""
OTHER_URL: Final = "import os; os.environ['REDIS_URL'] = 'redis://localhost/1'"
ONE_NODE: Final = "--redis-cluster-primaries=1", "--redis-cluster-replicas=0"


@pytest.mark.parametrize(
    ("options", "fixture", "conftest", "complaint"),
    [
        (["--clustrio-port=0"], "redis_cluster", "", "*is a standalone server*--clustrio-cluster*"),
        ([*CLUSTER_OPTIONS, *ONE_NODE], "redis_server", "", "*is a cluster*redis_cluster_proc*"),
        (
            ["--clustrio-port=0"],
            "redis_client",
            OWN_SERVER,
            "*own redis_server_proc*redis_options*",
        ),
        (["--clustrio-port=0"], "redis_client", OTHER_URL, "*REDIS_URL was changed*"),
        (
            [*CLUSTER_OPTIONS, "--redis-cluster-port=7000"],
            "redis_cluster",
            "",
            "--clustrio-port 0 conflicts with redis_cluster_port 7000*",
        ),
    ],
    ids=["cluster-fixture", "server-fixture", "own-fixture", "other-url", "two-ports"],
)
def test_fixture_that_would_miss_the_application_is_a_usage_error(
    pytester: pytest.Pytester, options: list[str], fixture: str, conftest: str, complaint: str
) -> None:
    pytester.makeconftest(conftest)
    pytester.makepyfile(f"def test_it({fixture}): pass")
    assert_usage_error(pytester.runpytest_subprocess(*options), complaint)


def test_own_fixture_can_provide_the_other_kind_of_server(pytester: pytest.Pytester) -> None:
    pytester.makeconftest(OWN_SERVER)
    pytester.makepyfile("def test_it(redis_client, redis_cluster): assert redis_client.ping()")
    pytester.runpytest_subprocess(*CLUSTER_OPTIONS, *ONE_NODE).assert_outcomes(passed=1)


def test_server_of_clustrio_run_is_used_but_has_no_fixtures(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("""
        import os
        def test_without_fixture(): assert os.environ["REDIS_URL"] == os.environ["CLUSTRIO_RUN_URL"]
        def test_with_fixture(redis_client): pass
    """)
    run = sys.executable, "-m", "clustrio.tools", "run", "--port=0", "--"
    command = *run, sys.executable, "-m", "pytest", "--clustrio-port=0"
    result = pytester.run(*command, stdin=subprocess.DEVNULL)
    assert_usage_error(result, "*test_with_fixture*'clustrio run'*")
    result.assert_outcomes(passed=1)


def test_clustrio_option_is_rejected_if_a_conftest_loads_the_plugin(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeconftest("pytest_plugins = ['clustrio.tools.pytest_cluster.plugin']")
    assert_usage_error(pytester.runpytest_subprocess("--clustrio"), "*'-p clustrio'*")


def test_clustrio_port_option_rejects_port_in_use(pytester: pytest.Pytester) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        result = pytester.runpytest_subprocess(f"--clustrio-port={other.getsockname()[1]}")
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*is already in use*--clustrio-port 0*"])


def test_clustrio_option_fails_with_advice_if_conftest_applies_gevent(
    pytester: pytest.Pytester,
) -> None:
    pytester.makeconftest("""
        import sys, types
        sys.modules["gevent.monkey"] = types.SimpleNamespace(is_anything_patched=lambda: True)
    """)
    result = pytester.runpytest_subprocess("--clustrio-port=0")
    result.stderr.fnmatch_lines(["*gevent*clustrio run -- pytest*"])
