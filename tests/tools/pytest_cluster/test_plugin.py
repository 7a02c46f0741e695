"""Tests of the pytest plugin in an empty project: alone, with other plugins, and under
pytest-xdist.
"""

import importlib.util
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from typing import Final

import pytest

from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.pytest_cluster.settings import FactoryArguments, new_cluster

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow

#: Long enough for nodes of a busy machine not to suspect each other.
PYTEST_OPTIONS: Final = (
    "--redis-cluster-node-timeout",
    "2000",
    "--redis-cluster-start-timeout",
    "120",
    "-p",
    "no:cacheprovider",
)

FAILOVER_SYNC: Final = """
def test_my_code_survives_a_failover(redis_cluster, redis_cluster_proc):
    redis_cluster.set("key", "value")
    redis_cluster_proc.primary_of("key").wait_for_replicas()
    lost = redis_cluster_proc.kill(redis_cluster_proc.primary_of("key"))
    redis_cluster_proc.wait_for_failover(lost)
    assert redis_cluster.get("key") == b"value"
"""

FAILOVER_ASYNCIO: Final = """
import asyncio
import pytest

@pytest.mark.asyncio
async def test_my_code_survives_a_failover(async_redis_cluster, redis_cluster_proc):
    await async_redis_cluster.set("key", "value")
    redis_cluster_proc.primary_of("key").wait_for_replicas()
    lost = redis_cluster_proc.kill(redis_cluster_proc.primary_of("key"))
    await asyncio.to_thread(redis_cluster_proc.wait_for_failover, lost)
    assert await async_redis_cluster.get("key") == b"value"
"""

FAILOVER_TRIO: Final = """
import pytest
import trio

@pytest.mark.trio
async def test_my_code_survives_a_failover(trio_redis_cluster, redis_cluster_proc):
    await trio_redis_cluster.set("key", "value")
    redis_cluster_proc.primary_of("key").wait_for_replicas()
    lost = redis_cluster_proc.kill(redis_cluster_proc.primary_of("key"))
    await trio.to_thread.run_sync(redis_cluster_proc.wait_for_failover, lost)
    assert await trio_redis_cluster.get("key") == b"value"
"""

FAILOVER_ANYIO: Final = """
import anyio
import pytest

pytestmark = pytest.mark.anyio

async def lose_the_primary(cluster):
    cluster.primary_of("key").wait_for_replicas()
    lost = cluster.kill(cluster.primary_of("key"))
    await anyio.to_thread.run_sync(cluster.wait_for_failover, lost)

@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_asyncio_survives(async_redis_cluster, redis_cluster_proc):
    await async_redis_cluster.set("key", "value")
    await lose_the_primary(redis_cluster_proc)
    assert await async_redis_cluster.get("key") == b"value"

@pytest.mark.parametrize("anyio_backend", ["trio"])
async def test_trio_survives(trio_redis_cluster, redis_cluster_proc):
    await trio_redis_cluster.set("key", "value")
    await lose_the_primary(redis_cluster_proc)
    assert await trio_redis_cluster.get("key") == b"value"
"""

#: The ini settings of a typical asyncio project.
ASYNCIO_INI: Final = """
[pytest]
asyncio_default_fixture_loop_scope = function
"""


def skip_unless_installed(module: str) -> None:
    if importlib.util.find_spec(module) is None:
        pytest.skip(f"{module} is not installed")


@pytest.fixture(scope="module")
def external_cluster_port() -> Iterator[int]:
    """A cluster that the plugin did not start."""
    with LocalCluster(3, 0) as cluster:
        yield cluster.nodes[0].port


# --- the same test with each async framework ------------------------------------------------------


def test_plugin_failover_example_passes_with_sync_asyncio_and_trio(
    pytester: pytest.Pytester,
) -> None:
    skip_unless_installed("pytest_asyncio")
    pytester.makeini(ASYNCIO_INI)
    pytester.makepyfile(
        test_sync=FAILOVER_SYNC, test_asyncio=FAILOVER_ASYNCIO, test_trio=FAILOVER_TRIO
    )
    pytester.runpytest_subprocess(*PYTEST_OPTIONS).assert_outcomes(passed=3)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "option",
    [
        ("--redis-cluster-mode", "processes"),
        pytest.param(
            ("--redis-cluster-exec", "redis-server"), marks=pytest.mark.redis_server, id="redis"
        ),
    ],
    ids=lambda option: option[1],
)
def test_plugin_failover_example_passes_with_process_and_redis_nodes(
    pytester: pytest.Pytester, option: tuple[str, str]
) -> None:
    pytester.makepyfile(FAILOVER_SYNC)
    pytester.runpytest_subprocess(*PYTEST_OPTIONS, *option).assert_outcomes(passed=1)


@pytest.mark.nightly
def test_plugin_failover_example_passes_with_anyio(pytester: pytest.Pytester) -> None:
    skip_unless_installed("anyio")
    pytester.makepyfile(FAILOVER_ANYIO)
    alone = ("-p", "no:asyncio", "-p", "no:trio")
    pytester.runpytest_subprocess(*PYTEST_OPTIONS, *alone).assert_outcomes(passed=2)


PASSWORD_TESTS: Final = """
import pytest
import redis
from clustrio import Server
from clustrio.tools.pytest_cluster import sentinels

OPTIONS = {"requirepass": "p@ss/ word"}
redis_sentinel_proc = sentinels.redis_sentinel_proc(1, 1, options=OPTIONS)

@pytest.fixture(scope="session")
def redis_server_proc():
    with Server(options=OPTIONS) as server:
        yield server

def assert_requires_password(node):
    with pytest.raises(redis.AuthenticationError):
        redis.Redis(port=node.port, retry=None).ping()

def test_url(redis_cluster_url, redis_cluster_proc):
    assert redis.RedisCluster.from_url(redis_cluster_url).incr("key") == 1
    assert_requires_password(redis_cluster_proc.node(1))

@pytest.mark.asyncio
@pytest.mark.parametrize("repeat", range(2))
async def test_server(redis_client, async_redis_client, redis_server, repeat):
    assert redis_client.incr("key") == 1
    assert await async_redis_client.incr("key") == 2
    assert_requires_password(redis_server)

def test_sentinel(redis_sentinel, redis_sentinel_proc):
    assert_requires_password(redis_sentinel_proc.wait_for_failover(redis_sentinel_proc.kill()))
    assert redis_sentinel.incr("key") == 1
"""


@pytest.mark.nightly
def test_fixtures_work_with_a_password(pytester: pytest.Pytester) -> None:
    skip_unless_installed("pytest_asyncio")
    pytester.makeini(ASYNCIO_INI)
    pytester.makepyfile(
        PASSWORD_TESTS,
        test_sync=FAILOVER_SYNC,
        test_asyncio=FAILOVER_ASYNCIO,
        test_trio=FAILOVER_TRIO,
    )
    password = "--redis-options", "requirepass=p@ss/word"
    pytester.runpytest_subprocess(*PYTEST_OPTIONS, *password).assert_outcomes(passed=7)


# --- one cluster per session, reset for each test -------------------------------------------------


def test_plugin_gives_each_test_empty_and_healthy_cluster(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import pytest

        def test_breaks_much(redis_cluster, redis_cluster_proc):
            redis_cluster.set("key", "value")
            redis_cluster_proc.kill(6)
            redis_cluster_proc.partition(1, [2, 3])
            redis_cluster_proc.inject_error("LOADING", key="key", times=100)

        def test_finds_all_well(redis_cluster, redis_cluster_proc):
            assert redis_cluster.get("key") is None
            assert redis_cluster_proc.topology_snapshot().nodes_agree
            assert all(node.is_running for node in redis_cluster_proc.nodes)

        def test_breaks_again(redis_cluster_proc):
            redis_cluster_proc.nodes[0].call("FLUSHALL")
            redis_cluster_proc.kill(3)

        def test_finds_all_well_without_a_client(redis_cluster_proc):
            assert all(node.is_running for node in redis_cluster_proc.nodes)
            redis_cluster_proc.client().set("key", "value")

        def test_finds_no_data_without_a_client(redis_cluster_proc):
            assert redis_cluster_proc.client().dbsize() == 0

        @pytest.fixture(scope="module")
        def shared(redis_cluster_proc):
            redis_cluster_proc.client().set("shared", "value")

        @pytest.mark.parametrize("number", [1, 2])
        def test_shared_data_stays(shared, redis_cluster_proc, number):
            assert redis_cluster_proc.client().get("shared") == b"value"

        def test_has_the_url(redis_cluster_url):
            import redis
            with redis.RedisCluster.from_url(redis_cluster_url) as client:
                assert client.dbsize() == 0
        """
    )
    pytester.runpytest_subprocess(*PYTEST_OPTIONS).assert_outcomes(passed=8)


@pytest.mark.nightly
def test_plugin_gives_each_xdist_worker_its_own_cluster(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import pytest

        @pytest.mark.parametrize("number", range(8))
        def test_it_is_mine(redis_cluster, redis_cluster_proc, number, worker_id):
            assert redis_cluster.set("key", worker_id, nx=True)
            assert redis_cluster.get("key").decode() == worker_id
        """
    )
    done = pytester.runpytest_subprocess(
        *PYTEST_OPTIONS, "-n", "2", "--redis-cluster-replicas", "0"
    )
    done.assert_outcomes(passed=8)


# ---- reports -------------------------------------------------------------------------------------


def test_summary_compares_the_node_timeouts_of_xdist_workers_with_that_of_redis(
    pytester: pytest.Pytester,
) -> None:
    pytester.makepyfile(
        """
        from clustrio import factories

        short_proc = factories.redis_cluster_proc(1, 0, node_timeout_ms=500)
        long_proc = factories.redis_cluster_proc(1, 0, options={"cluster-node-timeout": "20000"})

        def test_it(short_proc, long_proc):
            pass
        """
    )
    done = pytester.runpytest_subprocess("-q", "-n1")
    done.assert_outcomes(passed=1)
    done.stdout.fnmatch_lines(
        [
            "clustrio: the cluster's node timeout is 0.5 to 20 s, and Redis' default is 15 s.",
            "*--redis-cluster-node-timeout 15000*",
        ]
    )


def test_plugin_reports_seed_and_cluster_events_of_failed_test(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        def test_fails(redis_cluster, redis_cluster_proc):
            redis_cluster.set("key", "value")
            redis_cluster_proc.nodes[1].kill()
            assert redis_cluster.get("key") == b"other"

        def test_has_no_cluster():
            assert False
        """
    )
    shape = ("--redis-cluster-primaries", "1", "--redis-cluster-seed", "7")
    done = pytester.runpytest_subprocess(*PYTEST_OPTIONS, *shape)
    done.assert_outcomes(failed=2)
    done.stdout.fnmatch_lines(
        [
            "*Redis cluster, seed 7 (repeat with --redis-cluster-seed 7)*",
            "*s  node 2 was killed",
            '*your test failed here: assert redis_cluster.get("key") == b"other"*',
            "now: <LocalCluster: 1 serves 0-16383, 2 is down>",
        ]
    )
    assert done.stdout.str().count("Redis cluster, seed") == 1


# ---- settings and factories ----------------------------------------------------------------------


def test_plugin_factory_arguments_override_options_which_override_ini(
    pytester: pytest.Pytester,
) -> None:
    pytester.makeini(
        """
        [pytest]
        redis_cluster_primaries = 5
        redis_cluster_replicas = 0
        redis_cluster_decode = yes
        redis_options = maxmemory=77mb
        """
    )
    pytester.makepyfile(
        """
        from clustrio import factories

        own_proc = factories.redis_cluster_proc(primaries=2)
        own = factories.redis_cluster("own_proc", decode=False)

        def test_option(redis_cluster_proc, redis_cluster):
            assert len(redis_cluster_proc.nodes) == 4
            redis_cluster.set("key", "value")
            assert redis_cluster.get("key") == "value"

        def test_argument(own_proc, own):
            assert len(own_proc.nodes) == 2
            own.set("key", "value")
            assert own.get("key") == b"value"
            reply = own_proc.nodes[0].call("CONFIG", "GET", "maxmemory")
            assert reply[1] == str(77 << 20).encode()
        """
    )
    done = pytester.runpytest_subprocess(*PYTEST_OPTIONS, "--redis-cluster-primaries", "4")
    done.assert_outcomes(passed=2)


def test_plugin_flushes_external_cluster_between_tests(
    external_cluster_port: int, pytester: pytest.Pytester
) -> None:
    pytester.makepyfile(
        """
        from clustrio import factories

        foreign = factories.redis_cluster("redis_cluster_noproc")

        def test_one(foreign):
            foreign.set("key", "value")

        def test_two(foreign):
            assert foreign.get("key") is None
        """
    )
    done = pytester.runpytest_subprocess(
        *PYTEST_OPTIONS, "--redis-cluster-noproc-port", str(external_cluster_port)
    )
    done.assert_outcomes(passed=2)


@pytest.mark.parametrize(
    ("option", "complaint"),
    [
        (("--redis-cluster-primaries", "many"), "must be a number, not 'many'"),
        (("--redis-cluster-mix", "perhaps"), "must be yes or no, not 'perhaps'"),
        (("--redis-options", "nonsense"), "expects DIRECTIVE=VALUE, not 'nonsense'"),
        (("--redis-options", "save=60 1"), "not '1'. Quote a value that contains spaces"),
        (("--redis-options", "save='60 1"), 'cannot parse redis_options "save=\'60 1"'),
    ],
)
def test_invalid_plugin_option_raises_descriptive_usage_error(
    pytester: pytest.Pytester, option: tuple[str, str], complaint: str
) -> None:
    config = pytester.parseconfig("-p", "no:asyncio", *option)
    with pytest.raises(pytest.UsageError, match=re.escape(complaint)):
        new_cluster(config, FactoryArguments())


def test_plugin_reports_missing_server_executable(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("def test_it(redis_cluster): pass")
    done = pytester.runpytest_subprocess(*PYTEST_OPTIONS, "--redis-cluster-exec", "/no/such/server")
    done.assert_outcomes(errors=1)
    done.stdout.fnmatch_lines(["*the server '/no/such/server' does not exist*"])


# --- coexistence with other plugins ---------------------------------------------------------------


def test_importing_plugin_does_not_import_cluster_modules() -> None:
    code = (
        "import sys, clustrio.tools.pytest_cluster.plugin\n"
        "heavy = {'trio', 'redis', 'hiredis', 'clustrio.tools.local', 'clustrio.node'}\n"
        "print(sorted(heavy & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=120, check=True
    )
    assert done.stdout == "[]\n"


def test_pytest_plugin_can_be_disabled(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("def test_it(redis_cluster): pass")
    done = pytester.runpytest_subprocess("-p", "no:clustrio", "-p", "no:cacheprovider")
    done.assert_outcomes(errors=1)
    done.stdout.fnmatch_lines(["*fixture 'redis_cluster' not found*"])


@pytest.mark.nightly
def test_pytest_redis_runs_clustrio_server_alongside_cluster_fixture(
    pytester: pytest.Pytester,
) -> None:
    skip_unless_installed("pytest_redis")
    pytester.makepyfile(
        """
        def test_both(redisdb, redis_cluster):
            redisdb.set("key", "alone")
            redis_cluster.set("key", "cluster")
            assert redisdb.get("key") == b"alone"
            assert redisdb.info("server")["redis_mode"] == "standalone"

        def test_both_are_clean(redisdb, redis_cluster):
            assert redisdb.get("key") is None
            assert redis_cluster.get("key") is None
        """
    )
    server = f"{sys.prefix}/bin/clustrio-server"
    # Its socket's path must fit into 107 bytes.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        base = f"--basetemp={directory}/base"
        done = pytester.runpytest_subprocess(*PYTEST_OPTIONS, base, f"--redis-exec={server}")
    done.assert_outcomes(passed=2)
