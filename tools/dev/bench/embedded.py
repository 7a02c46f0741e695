"""Compare `clustrio.Server` with fakeredis and a real Redis server in tests.

Each measurement runs in a new Python process. Python's bytecode is cached, as it is after
`pip install`.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Final

from clustrio.tools.dev.server_process import ServerProcess, StartError

from .measure import sample_alternately
from .results import Sample, SectionResults
from .section import LIMITATIONS_PAGE, Publication, Table
from .servers import REDIS, server_version

FAKEREDIS_CASE: Final = "tests compared with fakeredis"
_TEST_COUNT: Final = 500
_TIMEOUT_S: Final = 300

#: Times the first reply. The import of redis-py is excluded, since all contenders need it.
_STARTUP_SCRIPT: Final = """
import time, redis
began = time.perf_counter()
{}
client.get("key")
print(time.perf_counter() - began)
"""
_CLUSTRIO_STARTUP: Final = "import clustrio; client = clustrio.Server().start().client()"
_FAKEREDIS_STARTUP: Final = "import fakeredis; client = fakeredis.FakeRedis()"
_REDIS_STARTUP: Final = "client = redis.Redis('127.0.0.1', {port})"
#: Times the tests and their fixtures, including the first server start but not pytest's startup.
_CONFTEST_SOURCE: Final = """
import time, pytest, redis

@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session):
    began = time.perf_counter()
    result = yield
    (session.config.rootpath / "seconds").write_text(str(time.perf_counter() - began))
    return result
"""
_FAKEREDIS_FIXTURE: Final = """
@pytest.fixture
def redis_client():
    import fakeredis
    with fakeredis.FakeRedis(server=fakeredis.FakeServer()) as client:
        yield client
"""
_REDIS_FIXTURE: Final = """
@pytest.fixture
def redis_client():
    with redis.Redis("127.0.0.1", {port}) as client:
        client.flushall()
        yield client
"""
_EMPTY_TEST_SOURCE: Final = """
def test_nothing(n):
    pass
"""
_PING_TEST_SOURCE: Final = """
def test_ping(redis_client, n):
    assert redis_client.ping()
"""
#: Five kinds of tests, with 3 to 23 commands each.
_TYPICAL_TEST_SOURCE: Final = """
def cache(r):
    assert r.get("page") is None
    r.set("page", "x" * 1000, ex=60)
    assert len(r.get("page")) == 1000

def session(r):
    r.hset("session", mapping={"user": 7, "cart": "a,b", "theme": "dark"})
    r.expire("session", 3600)
    assert len(r.hgetall("session")) == 3 and r.ttl("session") > 0
    r.delete("session")
    assert not r.exists("session")

def rate_limit(r):
    counts = [r.pipeline().incr("hits").expire("hits", 60).execute()[0] for _ in range(5)]
    assert counts == [1, 2, 3, 4, 5]

def queue(r):
    for job in range(10):
        r.rpush("jobs", job)
    assert [int(r.lpop("jobs")) for _ in range(10)] == list(range(10))

def leaderboard(r):
    for player in range(20):
        r.zadd("scores", {f"player {player}": player})
    assert r.zrevrange("scores", 0, 0) == [b"player 19"]
    assert r.zrank("scores", "player 3") == 3 and r.zcard("scores") == 20

def test_typical(redis_client, n):
    (cache, session, rate_limit, queue, leaderboard)[n % 5](redis_client)
"""


def run_python(directory: Path, *args: str) -> str:
    """Run Python with a directory for its files, including Clustrio's, and return its output."""
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    environment["XDG_STATE_HOME"] = str(directory / "state")
    # Plugins that happen to be installed would slow all contenders down.
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    done = subprocess.run(
        [sys.executable, *args],
        cwd=directory,
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise StartError(f"python {args} exited with code {done.returncode}:\n{done.stdout}")
    return done.stdout


def _time_test_suite(directory: Path, fixture: str, tests: str) -> float:
    (directory / "conftest.py").write_text(_CONFTEST_SOURCE + fixture)
    repeated = f'import pytest\npytestmark = pytest.mark.parametrize("n", range({_TEST_COUNT}))\n'
    (directory / "test_suite.py").write_text(repeated + tests)
    run_python(directory, "-m", "pytest", "-q", "-p", "clustrio.tools.pytest_cluster.plugin")
    return float((directory / "seconds").read_text())


def _measure(startup: str, fixture: str = "", launch_s: float = 0.0) -> Mapping[str, float]:
    """Time a contender's code. `launch_s` is the startup time of an external server."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        script = _STARTUP_SCRIPT.format(startup)
        # The first run caches the bytecode.
        run_python(directory, "-c", script)
        start_s = float(run_python(directory, "-c", script))
        empty_s, ping_s, typical_s = (
            _time_test_suite(directory, fixture, tests)
            for tests in (_EMPTY_TEST_SOURCE, _PING_TEST_SOURCE, _TYPICAL_TEST_SOURCE)
        )
    return {
        "start_s": launch_s + start_s,
        "fixture_ms": (ping_s - empty_s) * 1000 / _TEST_COUNT,
        "suite_s": launch_s + typical_s,
    }


def _measure_redis(command: Sequence[str]) -> Mapping[str, float]:
    with ServerProcess(command) as server:
        return _measure(
            _REDIS_STARTUP.format(port=server.port),
            _REDIS_FIXTURE.format(port=server.port),
            server.measured_startup_s,
        )


def sample_test_suites(redis_command: Sequence[str] | None, rounds: int) -> list[Sample]:
    """Measure the contenders in turn."""
    fakeredis = f"fakeredis {version('fakeredis')}"
    contenders = {
        "Clustrio": partial(_measure, _CLUSTRIO_STARTUP),
        fakeredis: partial(_measure, _FAKEREDIS_STARTUP, _FAKEREDIS_FIXTURE),
    }
    if redis_command:
        contenders[server_version(REDIS, redis_command)] = partial(_measure_redis, redis_command)
    return sample_alternately(contenders, lambda measure: measure(), rounds)


def publish_test_speed(results: SectionResults) -> Iterator[Publication]:
    """Compare the contenders on the page about alternatives."""
    contenders = list(dict.fromkeys(each.server for each in results.cases[FAKEREDIS_CASE]))
    rows = [["Measurement", *contenders]]
    for label, metric, template in (
        ("Starting the first server in a process, including imports", "start_s", "{:.2f} s"),
        (
            "A test that uses the fixture and sends `PING`, minus the time of an empty test",
            "fixture_ms",
            "{:.1f} ms",
        ),
        (f"{_TEST_COUNT} typical tests, including the first startup", "suite_s", "{:.1f} s"),
    ):
        medians = (results.median(FAKEREDIS_CASE, each, metric) for each in contenders)
        rows.append([label, *map(template.format, medians)])
    yield Table("fakeredis", rows, LIMITATIONS_PAGE)
