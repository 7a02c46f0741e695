"""Compare `clustrio.Server` with fakeredis in tests.

Each result is the median of several new Python processes, alternating between the two. Python's
bytecode is cached, as it is after `pip install`.
"""

import argparse
import importlib.util
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

_TEST_COUNT: Final = 500
_TIMEOUT_S: Final = 300

#: Times the first reply. The import of redis-py is excluded, since both contenders need it.
_STARTUP_SCRIPT: Final = """
import time, redis
began = time.perf_counter()
{}
client.get("key")
print(time.perf_counter() - began)
"""
_STARTUP_CODE_BY_LIBRARY: Final = {
    "Clustrio": "import clustrio; client = clustrio.Server().start().client()",
    "fakeredis": "import fakeredis; client = fakeredis.FakeRedis()",
}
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
_FIXTURE_SOURCE_BY_LIBRARY: Final = {
    "Clustrio": "",
    "fakeredis": """
@pytest.fixture
def redis_client():
    import fakeredis
    with fakeredis.FakeRedis(server=fakeredis.FakeServer()) as client:
        yield client
""",
}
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


def _run_python(directory: Path, *args: str) -> str:
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    # Plugins that happen to be installed would slow both contenders down.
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
        sys.exit(done.stdout)
    return done.stdout


def _time_test_suite(directory: Path, contender: str, tests: str) -> float:
    (directory / "conftest.py").write_text(_CONFTEST_SOURCE + _FIXTURE_SOURCE_BY_LIBRARY[contender])
    repeated = f'import pytest\npytestmark = pytest.mark.parametrize("n", range({_TEST_COUNT}))\n'
    (directory / "test_suite.py").write_text(repeated + tests)
    _run_python(directory, "-m", "pytest", "-q", "-p", "clustrio.tools.pytest_cluster.plugin")
    return float((directory / "seconds").read_text())


def _measure(contender: str) -> Mapping[str, float]:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        start_s = float(
            _run_python(
                directory, "-c", _STARTUP_SCRIPT.format(_STARTUP_CODE_BY_LIBRARY[contender])
            )
        )
        empty_s, ping_s, typical_s = (
            _time_test_suite(directory, contender, tests)
            for tests in (_EMPTY_TEST_SOURCE, _PING_TEST_SOURCE, _TYPICAL_TEST_SOURCE)
        )
    return {
        "the first server, with imports, in s (goal: 0.5)": start_s,
        "a test with the fixture and a PING, more than an empty one, in ms (goal: 10)": (
            (ping_s - empty_s) * 1000 / _TEST_COUNT
        ),
        f"{_TEST_COUNT} typical tests, with the first start, in s (goal: as fakeredis)": typical_s,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="one round instead of five")
    rounds = 1 if parser.parse_args().quick else 5
    if importlib.util.find_spec("fakeredis") is None:
        sys.exit("this comparison needs fakeredis: pip install fakeredis")
    for code in _STARTUP_CODE_BY_LIBRARY.values():
        _run_python(Path(tempfile.gettempdir()), "-c", _STARTUP_SCRIPT.format(code))
    results: dict[str, dict[str, list[float]]] = {}
    for number in range(rounds):
        print(f"round {number + 1} of {rounds}", file=sys.stderr)
        for contender in _STARTUP_CODE_BY_LIBRARY:
            for row, value in _measure(contender).items():
                results.setdefault(row, {}).setdefault(contender, []).append(value)
    print(f"| | {' | '.join(_STARTUP_CODE_BY_LIBRARY)} |\n|---|---:|---:|")
    for row, stats in results.items():
        cells = (f"{statistics.median(each):.2f}" for each in stats.values())
        print(f"| {row} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
