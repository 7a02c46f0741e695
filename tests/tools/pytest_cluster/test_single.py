"""Tests of the plugin's single-server fixtures in an empty project."""

from typing import Final

import pytest

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow

SAMPLE_TEST_MODULE: Final = """
import pytest

@pytest.mark.parametrize("again", range(3))
def test_blocking(redis_client, redis_server, again):
    assert redis_client.incr("n") == 1
    assert redis_client.config_get("maxmemory") == {"maxmemory": "0"}
    redis_client.config_set("maxmemory", "1gb")
    redis_client.set("code", 1, ex=60)
    redis_server.advance_clock(60)
    assert redis_client.get("code") is None

@pytest.mark.asyncio
async def test_asyncio(async_redis_client, redis_client):
    assert await async_redis_client.incr("n") == 1
    assert redis_client.incr("n") == 2

@pytest.mark.anyio
async def test_anyio(async_redis_client):
    assert await async_redis_client.incr("n") == 1

class TestOwnFixtures:
    @pytest.fixture
    def redis_server(self):
        return "mine"

    @pytest.fixture
    def redis_client(self, redis_server):
        return redis_server

    def test_they_win(self, redis_client):
        assert redis_client == "mine"
"""


def test_plugin_gives_each_sync_or_async_test_clean_server_under_xdist(
    pytester: pytest.Pytester,
) -> None:
    pytester.makepyfile(SAMPLE_TEST_MODULE)
    result = pytester.runpytest_subprocess("-n", "2", "-W", "error::ResourceWarning")
    # anyio also runs its tests on trio, which redis-py cannot.
    result.assert_outcomes(passed=6, skipped=1)


OLD_SERVER_TEST_MODULE: Final = """
import contextlib, pytest, redis

setups = []

@pytest.fixture(scope="module")
def catalog(redis_server_proc):
    setups.append(redis_server_proc.client().set("item", "book", ex=600))

@pytest.mark.parametrize("again", range(3))
def test_passes(catalog, redis_client, again):
    assert (redis_client.get("item"), redis_client.incr("n"), setups) == (b"book", 1, [True])
    with pytest.raises(redis.ResponseError):
        redis_client.keys()

def test_fails_with_a_swallowed_error(redis_client):
    redis_client.set("key", "value")
    with contextlib.suppress(redis.ResponseError):
        redis_client.expire("key", 60, nx=True)
    assert redis_client.ttl("key") > 0

def test_fails_for_another_reason(redis_client):
    assert redis_client.get("key")
"""


@pytest.mark.parametrize("arguments", [[], ["--clustrio-port=0"]], ids=["fixture", "session"])
def test_redis_options_apply_to_the_server_and_reports_explain_rejected_requests(
    pytester: pytest.Pytester, arguments: list[str]
) -> None:
    pytester.makeini("[pytest]\nredis_options = emulate='redis-6.2 -config -keys'")
    pytester.makepyfile(OLD_SERVER_TEST_MODULE)
    result = pytester.runpytest_subprocess(*arguments)
    result.assert_outcomes(passed=3, failed=2)
    result.stdout.fnmatch_lines(
        [
            "clustrio: emulating redis-6.2 -config -keys.",
            "*- Rejected Redis requests -*",
            "*`EXPIRE key 60 NX`, which redis-6.2 lacks. First known version with it: redis-7.0 *",
        ]
    )
    assert result.stdout.str().count("The emulate option rejected") == 1


def test_redis_options_apply_to_sentinel_and_to_factories_with_their_own_options(
    pytester: pytest.Pytester,
) -> None:
    pytester.makepyfile("""
        from clustrio import factories

        own_proc = factories.redis_cluster_proc(1, 0, options={"timeout": "500"})

        def test_cluster(own_proc):
            settings = own_proc.node(1).client().config_get("hz", "timeout")
            assert settings == {"hz": "11", "timeout": "500"}

        def test_sentinel(redis_sentinel):
            assert redis_sentinel.config_get("hz") == {"hz": "11"}
            assert redis_sentinel.config_get("save") == {"save": "3600 7"}
    """)
    options = "hz=11 timeout=400 notify-keyspace-events= dbfilename='my dump.rdb' save='3600 7'"
    pytester.runpytest_subprocess(f"--redis-options={options}").assert_outcomes(passed=2)


def test_plugin_exempts_clustrio_modules_from_assert_rewriting(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    # pytest does this by itself if Clustrio was installed from a wheel.
    pytester.makeconftest("import pytest; pytest.register_assert_rewrite('clustrio.slots')")
    pytester.makepyfile("""
        from clustrio.slots import hashing

        def test_loader():
            assert type(hashing.__loader__).__name__ == "SourceFileLoader"
    """)
    plugins = ("-p", "clustrio.tools.pytest_cluster.plugin")
    pytester.runpytest_subprocess(*plugins).assert_outcomes(passed=1, warnings=0)
