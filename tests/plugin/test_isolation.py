"""No test can affect the next one through the fixtures' servers, whatever their scope."""

from typing import Final

import pytest

from .leaks import changes_of

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow

PROJECT: Final = """
import pytest
from clustrio import factories
from clustrio.tests.plugin.leaks import check_and_change
from clustrio.tools.pytest_cluster import sentinels

redis_cluster_proc = factories.redis_cluster_proc(2, 1, mode={mode!r}, node_timeout_ms=60_000)
redis_sentinel_proc = sentinels.redis_sentinel_proc(1, 1, down_after_ms=60_000)

@pytest.fixture(scope={scope!r})
def loaded_keys(redis_{kind}_proc):
    keys = {keys!r}
    for key in keys:
        assert redis_{kind}_proc.client().set(key, "book", nx=True)
    return keys

@pytest.mark.parametrize("change", {changes!r})
def test_change(loaded_keys, redis_{kind}_proc, {client}, change):
    check_and_change(redis_{kind}_proc, loaded_keys, change)
"""
#: The changes that CI makes to a cluster. The nightly run makes all of them.
FEW_CHANGES: Final = ["commands", "function", "advance_clock", "outage", "hidden-config", "kill"]


def run_changes(
    pytester: pytest.Pytester, kind: str, mode: str | None, fixture: str, changes: list[str]
) -> None:
    has_data = fixture == "session-data"
    # Random requests could delete the shared key.
    changes = [each for each in [*changes, "nothing"] if not (has_data and each == "commands")]
    client = "redis_client" if kind == "server" else f"redis_{kind}"
    scope, keys = fixture.partition("-")[0], ["item"] if has_data else []
    pytester.makepyfile(
        PROJECT.format(kind=kind, mode=mode, scope=scope, keys=keys, changes=changes, client=client)
    )
    pytester.runpytest_subprocess("-x").assert_outcomes(passed=len(changes))


@pytest.mark.ci_cases("server-None-function", "server-None-session-data")
@pytest.mark.parametrize("fixture", ["function", "session", "session-data"])
@pytest.mark.parametrize(
    ("kind", "mode"),
    [("server", None), ("cluster", "threads"), ("cluster", "processes"), ("sentinel", None)],
)
def test_no_change_reaches_the_next_test(
    pytester: pytest.Pytester, kind: str, mode: str | None, fixture: str
) -> None:
    run_changes(pytester, kind, mode, fixture, changes_of(kind))


@pytest.mark.parametrize(
    ("mode", "fixture"), [("threads", "session-data"), ("processes", "session")]
)
def test_common_changes_to_a_cluster_do_not_reach_the_next_test(
    pytester: pytest.Pytester, mode: str, fixture: str
) -> None:
    run_changes(pytester, "cluster", mode, fixture, FEW_CHANGES)


SHARED_DATA: Final = """
import clustrio, freezegun, pytest

setups = []

@pytest.fixture(scope="session")
def app(redis_server_proc):
    setups.append("app")
    return redis_server_proc.client()

@pytest.fixture(scope="module")
def catalog(redis_server_proc):
    setups.append("catalog")
    redis_server_proc.client().set("item", "book")

def test_fixture_without_data_is_isolated(app):
    assert app.incr("visits") == 1

def test_data_is_loaded(app, catalog, redis_server):
    assert app.keys() == [b"item"]
    redis_server.disconnect()

def test_data_is_loaded_only_once(app, catalog, redis_client):
    assert (redis_client.get("item"), setups) == (b"book", ["app", "catalog"])

def test_other_tests_do_not_see_the_data(app):
    assert app.keys() == []

def test_data_is_loaded_again(app, catalog):
    assert (app.keys(), setups) == ([b"item"], ["app", "catalog", "catalog"])

class TestOverride:
    @pytest.fixture(scope="session")
    @classmethod
    def redis_server_proc(cls):
        with clustrio.Server() as server:
            yield server

    def test_has_its_own_server(self, redis_client):
        assert redis_client.incr("visits") == 1

@pytest.mark.parametrize("repeat", [1, 2])
def test_dynamic_request_after_an_override_is_isolated(request, repeat):
    assert request.getfixturevalue("redis_client").incr("visits") == 1

@pytest.mark.parametrize("repeat", [1, 2])
def test_dynamically_requested_data_is_kept(request, repeat):
    request.getfixturevalue("catalog")
    assert request.getfixturevalue("redis_client").keys() == [b"item"]
    request.getfixturevalue("redis_server").advance_clock(1)

def test_change_before_a_dynamic_request(request, redis_client):
    redis_client.acl_setuser("ann")
    request.getfixturevalue("catalog")

def test_change_does_not_count_as_part_of_the_fixture(catalog, redis_client):
    assert redis_client.acl_users() == ["default"]

@pytest.fixture(scope="module", params=["en", "fr"])
def language(request):
    return request.param

@pytest.fixture(scope="module")
def languages(language, redis_server_proc):
    setups.append(language)
    redis_server_proc.client().rpush("languages", language)

@pytest.mark.parametrize("repeat", [1, 2])
def test_data_of_another_parameter_is_gone(languages, language, redis_client, repeat):
    assert redis_client.lrange("languages", 0, -1) == [language.encode()]
    assert setups.count(language) == 1

@pytest.fixture(scope="module")
def token(redis_server_proc):
    redis_server_proc.client().set("token", "secret", ex=3600)

@pytest.mark.parametrize("repeat", [1, 2])
def test_data_that_expired_is_loaded_again(token, redis_client, repeat):
    assert redis_client.exists("token")
    with freezegun.freeze_time("2200-01-01"):
        assert not redis_client.exists("token")
"""


def test_wider_fixture_is_only_set_up_again_if_its_data_was_lost(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(SHARED_DATA)
    pytester.runpytest_subprocess().assert_outcomes(passed=18)
