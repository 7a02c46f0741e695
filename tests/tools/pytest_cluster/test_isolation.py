"""No test can affect the next one through the fixtures' servers, whatever their scope."""

import json
import re
from collections import Counter
from itertools import cycle, islice
from pathlib import Path
from random import Random
from typing import Final

import _pytest
import pytest

from clustrio.tools.local.fault_kinds import FAULT_KINDS

from .leaks import changes_of

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow

PROJECT: Final = """
import pytest
from clustrio import factories
from clustrio.tests.tools.pytest_cluster.leaks import check_and_change, probe
from clustrio.tools.pytest_cluster import sentinels

redis_cluster_proc = factories.redis_cluster_proc(2, 1, mode={mode!r}, node_timeout_ms=60_000)
redis_sentinel_proc = sentinels.redis_sentinel_proc(1, 1, down_after_ms=60_000)

@pytest.fixture(scope={scope!r})
def loaded_keys(redis_{kind}_proc):
    keys = {keys!r}
    for key in keys:
        assert redis_{kind}_proc.client().set(key, "book", nx=True)
    return keys

@pytest.mark.parametrize("step", {steps!r})
def test_step(loaded_keys, redis_{kind}_proc, {client}, step):
    if step.startswith("probe"):
        probe(redis_{kind}_proc, loaded_keys)
    else:
        check_and_change(redis_{kind}_proc, loaded_keys, step)
"""
RECORD_REPORTS: Final = """
import json

def pytest_runtest_logreport(report):
    if report.failed:
        text = "\\n".join([report.longreprtext, *map("\\n".join, report.sections)])
        with open("reports.jsonl", "a", encoding="utf-8") as file:
            print(json.dumps([report.head_line, text]), file=file)
"""
#: The changes that CI makes to a cluster. The nightly run makes all of them.
FEW_CHANGES: Final = ["commands", "function", "advance_clock", "outage", "hidden-config", "kill"]
_EVENT_TIME_PATTERN: Final = re.compile(r"^ *\+[\d.]+ s  ", re.MULTILINE)


def run_changes(
    pytester: pytest.Pytester,
    kind: str,
    mode: str | None,
    fixture: str,
    changes: list[str],
    seed: int,
) -> None:
    steps = ["probe-first"]
    for change in Random(seed).sample(changes, len(changes)):
        steps += [change, f"probe-after-{change}"]
    client = "redis_client" if kind == "server" else f"redis_{kind}"
    scope = fixture.partition("-")[0]
    keys = ["item"] if fixture == "session-data" else []
    pytester.makeconftest(RECORD_REPORTS)
    pytester.makepyfile(
        PROJECT.format(kind=kind, mode=mode, scope=scope, keys=keys, steps=steps, client=client)
    )
    result = pytester.runpytest_subprocess("--tb=short", "--no-summary")
    reports = {}
    for name, text in map(json.loads, (pytester.path / "reports.jsonl").read_bytes().splitlines()):
        # Nodes report concurrent events in any order.
        reports[name] = Counter(_EVENT_TIME_PATTERN.sub("", text).splitlines())
    first = reports["test_step[probe-first]"]
    assert "the probe has finished" in first
    assert ("node 4 takes over from node 2" in first) == (kind == "cluster")
    differences = [
        f"{name}: {[*(report - first)]} instead of {[*(first - report)][:5]}"
        for name, report in reports.items()
        if report != first
    ]
    assert not differences, "\n".join(differences)
    result.assert_outcomes(passed=len(changes), failed=len(changes) + 1)


@pytest.mark.ci_cases("server-None-function", "server-None-session-data")
@pytest.mark.parametrize("fixture", ["function", "session", "session-data"])
@pytest.mark.parametrize(
    ("kind", "mode"),
    [("server", None), ("cluster", "threads"), ("cluster", "processes"), ("sentinel", None)],
)
def test_no_change_reaches_the_next_test(
    pytester: pytest.Pytester, kind: str, mode: str | None, fixture: str, seed: int
) -> None:
    run_changes(pytester, kind, mode, fixture, changes_of(kind), seed)


@pytest.mark.parametrize(
    ("mode", "fixture"), [("threads", "session-data"), ("processes", "session")]
)
def test_common_changes_to_a_cluster_do_not_reach_the_next_test(
    pytester: pytest.Pytester, mode: str, fixture: str, seed: int
) -> None:
    run_changes(pytester, "cluster", mode, fixture, FEW_CHANGES, seed)


LONG_SUITE: Final = """
import gc, json, statistics, sys, time, pytest
from clustrio import factories
from clustrio.tests.leaks.probe import measure
from clustrio.tests.tools.pytest_cluster.leaks import check_and_change
from clustrio.tools.pytest_cluster import sentinels

redis_cluster_proc = factories.redis_cluster_proc(2, 1, mode="threads", node_timeout_ms=60_000)
redis_sentinel_proc = sentinels.redis_sentinel_proc(1, 1, down_after_ms=60_000)
times = []

@pytest.mark.parametrize("step", {steps!r})
def test_step(redis_{kind}_proc, {client}, step):
    times.append(time.process_time())
    if step == "measure":
        usage = measure() | {{"blocks": sys.getallocatedblocks()}}
        modules = (str(type(each).__module__) for each in gc.get_objects())
        usage["own_objects"] = sum(each.startswith(("clustrio", "redis")) for each in modules)
        usage["cpu_s"] = statistics.median(b - a for a, b in zip(times, times[1:]))
        times.clear()
        with open("usage.jsonl", "a", encoding="utf-8") as file:
            print(json.dumps(usage), file=file)
    elif step == "ordinary":
        assert {client}.incr("visits") == 1
    else:
        check_and_change(redis_{kind}_proc, [], step)
"""
#: The growth that is allowed in 200 tests. pytest itself keeps about 40 blocks for each test.
_GROWTH_MAX: Final = {"blocks": 200 * 60, "own_objects": 50, "descriptors": 2, "threads": 0}


@pytest.mark.nightly
@pytest.mark.posix
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", ["server", "cluster", "sentinel"])
def test_nothing_grows_in_a_suite_of_500_tests(pytester: pytest.Pytester, kind: str) -> None:
    faults = cycle(name for name in changes_of(kind) if name in FAULT_KINDS)
    steps = []
    for _ in range(5):
        for fault in islice(faults, 20):
            steps += [fault, *["ordinary"] * 4]
        steps[-1] = "measure"
    client = "redis_client" if kind == "server" else f"redis_{kind}"
    pytester.makepyfile(LONG_SUITE.format(kind=kind, steps=steps, client=client))
    pytester.runpytest_subprocess("-xq").assert_outcomes(passed=500)
    usages = [*map(json.loads, (pytester.path / "usage.jsonl").read_bytes().splitlines())]
    # Two measurements each, because a connection may be about to close.
    early = {name: max(each[name] for each in usages[:2]) for name in usages[0]}
    late = {name: min(each[name] for each in usages[-2:]) for name in usages[0]}
    for name, growth_max in _GROWTH_MAX.items():
        assert late[name] - early[name] <= growth_max, usages
    # Even CPU time varies with the machine's load.
    assert late["cpu_s"] < 2 * early["cpu_s"], usages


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


WIDER_FIXTURES: Final = """
import asyncio, pytest, redis.asyncio

setups = []

@pytest.fixture(
    scope="module",
    params=["FLUSHDB", "DEL missing", "SCRIPT LOAD return", "CONFIG SET hz 11", "SETEX k 9999 v"],
)
def prepared(request, redis_server_proc):
    setups.append(request.param)
    client = redis.from_url(redis_server_proc.url, db=2)
    client.execute_command(*request.param.split())
    yield client, client.keys()
    assert client.ping()

@pytest.mark.parametrize("has_outage", [False, True, False, True])
def test_keys_are_restored(prepared, redis_client, redis_server, has_outage, subscribers=[]):
    client, keys = prepared
    assert len(setups) == len(set(setups))
    assert client.keys() == keys and all(client.ttl(key) > 0 for key in keys)
    assert redis_client.incr("n") == client.incr("n") == 1
    client.delete("k")
    assert not client.pubsub_channels()
    subscribers.append(client.pubsub())
    subscribers[-1].subscribe("news")
    subscribers[-1].get_message(timeout=60)
    if has_outage:
        redis_server.disconnect()

@pytest.fixture(scope="module")
def stream(redis_server_proc):
    redis_server_proc.client().xadd("jobs", {"id": 1})
    redis_server_proc.client().xgroup_create("jobs", "workers", 0)

@pytest.mark.parametrize("repeat", range(2))
def test_consumer_groups_are_restored(stream, redis_client, repeat):
    assert redis_client.xreadgroup("workers", "ann", {"jobs": ">"})

@pytest.fixture(scope="session")
def call(redis_server_proc):
    with asyncio.Runner() as runner:
        client = redis.asyncio.from_url(redis_server_proc.url)
        yield lambda *args: runner.run(client.execute_command(*args))
        runner.run(client.aclose())

@pytest.mark.parametrize("repeat", range(3))
def test_idle_client_stays_connected(call, repeat, ids=set()):
    ids.add(call("CLIENT", "ID"))
    assert call("INCR", "n") == len(ids) == 1
"""


def test_wider_fixtures_keep_working_without_weakening_isolation(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(WIDER_FIXTURES)
    pytester.runpytest_subprocess().assert_outcomes(passed=25)


UNRELATED_TESTS: Final = """
import pytest

@pytest.fixture(scope="module", params=[1, 2])
def number(request):
    assert not hasattr(request, "_pyfuncitem")
    return 1 / (request.param - 1)

def test_number(number):
    pass
"""
PYTEST_INTERNALS: Final = """
    _arg2fixturedefs _fixture_defs _pyfuncitem _fixturedef _request _fixtureinfo _setupstate
    _excinfo _report_sections runtestprotocol cached_result finish known_args_namespace FixtureDef
"""


def test_unrelated_tests_need_no_pytest_internals_and_show_none_of_our_frames(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The project's directory comes first in sys.path, so it uses this copy of pytest.
    pattern = re.compile(rf"\b({'|'.join(PYTEST_INTERNALS.split())})\b")
    for package in (Path(each.__path__[0]) for each in (pytest, _pytest)):
        for source in package.rglob("*.py"):
            copy = pytester.path / source.relative_to(package.parent)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_text(pattern.sub(r"\1_renamed", source.read_text("utf-8")), "utf-8")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    path = pytester.makepyfile(UNRELATED_TESTS)
    result = pytester.runpytest_subprocess("-p", "clustrio.tools.pytest_cluster.plugin", path)
    result.assert_outcomes(passed=1, errors=1)
    result.stdout.no_fnmatch_line("*isolation.py*")


def test_crash_fails_the_test_that_caused_it_and_no_other(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import pytest

        @pytest.mark.parametrize("crashes", [True, False, True])
        def test_server(redis_server, crashes):
            node = redis_server._require_running()
            if crashes:
                node.schedule_in_thread(lambda: node._server.request_stop(1))
                node.thread.join()
        """
    )
    result = pytester.runpytest_subprocess("-W", "error::pytest.PytestWarning", "-p", "no:asyncio")
    result.assert_outcomes(passed=3, errors=2)
    report = ["*ERROR at teardown of test_server?True*", "the server has crashed*"]
    result.stdout.fnmatch_lines(report * 2)
