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
