"""The conformance runner for Redis' own test suites: how it sets them up and parses their
output.
"""

import re
import stat
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from clustrio.tools.dev.conformance import multi_server
from clustrio.tools.dev.conformance.__main__ import main
from clustrio.tools.dev.conformance.exclusions import Exclusions, read_exclusions
from clustrio.tools.dev.conformance.suite import parse_runner_output

from ..support.waiting import wait_for

#: Imitates the output of Redis' test runner, and runs the server from the same path as the real
#: runner does.
FAKE_TCL_RUNNER = """#!/bin/sh
case "$*" in
    *--list-tests*) echo unit/one; echo unit/two; exit;;
    *sentinel/run.tcl*/12-master-reboot.tcl)
        grep -q "port 2000" tests/instances.tcl &&
        grep -q "port 2000" tests/sentinel/tests/12-master-reboot.tcl &&
        grep -q "127.0.0.1 1 2" tests/sentinel/tests/includes/sentinel.conf &&
        echo "12:00:01> Failover works: OK"; exit;;
    *cluster/run.tcl*/3-three.tcl)
        ! grep -q secret tests/cluster/cluster.tcl tests/support/cluster_util.tcl &&
        echo "12:00:01> Nodes are reachable: OK"; exit;;
esac
echo "[ok]: $(src/redis-server --version | cut -c1-12) (5 ms)"
case "$*" in *unit/two*)
    printf '[err]: Says nothing in %s\\nExpected 1\\n*** [err]: Says nothing\\n' "$1"; exit 1;;
esac
"""

#: Imitates redis-py's conftest, which first queries the server's INFO.
FAKE_REDIS_PY_CONFTEST = """
def pytest_addoption(parser):
    parser.addoption("--redis-url")
    parser.addoption("--redis-mod-url")
    parser.addoption("--redis-cluster-nodes")

def pytest_sessionstart(session):
    session.config.REDIS_INFO = {"cluster_enabled": True}
"""
FAKE_REDIS_PY_TESTS = """
import redis

def test_mget(request):
    assert not request.config.REDIS_INFO["cluster_enabled"]
    with redis.Redis.from_url(request.config.getoption("--redis-url")) as client:
        assert client.mset({"a": 1, "b": 2, "c": 3})
        assert client.mget("c", "b", "a") == [b"3", b"2", b"1"]

def test_rename():
    raise AssertionError
"""


def test_conformance_parser_counts_repeated_failure_once() -> None:
    output = (
        "[ok]: INCR (3 ms)\n[skip]: slow\n[ignore]: tls: no\n[err]: SET in tests/a.tcl\nwhy\n"
        "!!! WARNING The following tests failed:\n\n*** [err]: SET in tests/a.tcl\nwhy\n"
    )
    result = parse_runner_output("unit/a", output, exit_status=1, seconds=2)
    assert (result.passed, result.left_out) == (1, 2)
    assert result.failures == ["SET in tests/a.tcl"]


def test_conformance_parser_reports_early_runner_exit_as_failure() -> None:
    result = parse_runner_output(
        "unit/a", "[ok]: a (1 ms)\nno such file\n", exit_status=2, seconds=0
    )
    assert result.failures == ["the runner ended with status 2: no such file"]


def test_conformance_parser_handles_output_before_cluster_test_results() -> None:
    output = (
        "Testing unit: 04-resharding.tcl\n12:00:01> Cluster is up: OK\n--- Iteration 2 ---\n"
        "12:00:02> Moving slots: WW[OK] All 16384 slots covered.\nOK\n"
        "12:00:03> Key 1: as written: ...FAILED: Key 1 is empty\n(Jumping to next unit)\n"
        "12:00:04> Restarting: WARNING: Aborting the test.\n>>>>>>>> Problems starting redis #2\n"
    )
    result = parse_runner_output("cluster/04-resharding", output, exit_status=1, seconds=2)
    assert result.passed == 2
    assert result.failures == [
        "Key 1: as written: ...: Key 1 is empty",
        "Restarting: WARNING: Aborting the test.: Problems starting redis #2",
    ]


def test_conformance_parser_reports_skipped_cluster_test_and_error_between_tests() -> None:
    output = (
        "12:00:01> Secrets match: SKIPPED\n12:00:02> Cluster is up: FAILED: down\n"
        "12:00:03> Nodes are reachable: OK\nFAILED: caught an error in the test I/O error\n"
    )
    result = parse_runner_output("cluster/00-base", output, exit_status=1, seconds=2)
    assert (result.passed, result.left_out) == (1, 1)
    assert result.failures == ["Cluster is up: down", "caught an error in the test I/O error"]


@pytest.mark.parametrize(
    ("unit", "count"),
    [("cluster/18-info", 2), ("cluster/12.1-replicas", 15), ("sentinel/18-unknown", None)],
)
def test_conformance_server_count_depends_on_group_and_number(unit: str, count: int | None) -> None:
    assert multi_server.server_count(unit) == count


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.posix
def test_conformance_forks_requested_server_and_kills_it_at_the_end(tmp_path: Path) -> None:
    (tmp_path / "redis_0").mkdir()
    (tmp_path / "redis_0" / "redis.conf").write_text("port 0\nunixsocket socket\npidfile pid\n")
    pid_file = tmp_path / "pid"
    with multi_server.forking_servers(tmp_path) as pipes:
        Path(pipes, "requests").write_text("redis_0/redis.conf\n")
        with Path(pipes, "replies").open() as replies:
            pid = replies.readline()
        wait_for(lambda: pid_file.exists() and pid_file.read_text() == pid)
    assert not psutil.pid_exists(int(pid))


def test_conformance_exclusion_list_has_reason_for_skipped_unit() -> None:
    left_out = read_exclusions()
    assert left_out.reason_for_unit("unit/moduleapi/basics")
    assert left_out.reason_for_unit("unit/type/list") is None


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A fake Redis source tree, with fake programs on PATH to run its tests."""
    start = "if {[server_is_up 127.0.0.1 $port 100] == 0} {"
    for group, name in (("cluster", "3-three.tcl"), ("sentinel", "12-master-reboot.tcl")):
        directory = tmp_path / "redis" / "tests" / group / "tests"
        directory.mkdir(parents=True)
        (directory / name).write_text(start)
    (tmp_path / "redis" / "tests" / "test_helper.tcl").touch()
    (tmp_path / "redis" / "tests" / "instances.tcl").write_text(start)
    for name in ("support/cluster_util", "cluster/cluster", "integration/aof", "unit/scripting"):
        path = tmp_path / "redis" / "tests" / f"{name}.tcl"
        path.parent.mkdir(exist_ok=True)
        path.write_text("[R $j debug internal_secret]")
    includes = tmp_path / "redis" / "tests" / "sentinel" / "tests" / "includes"
    includes.mkdir()
    (includes / "sentinel.conf").write_text("sentinel monitor setmaster 10.0.0.1 30000 2")
    for name in ("tclsh", "redis-cli", "redis-benchmark", "redis-check-aof", "redis-check-rdb"):
        program = tmp_path / name
        program.write_text(FAKE_TCL_RUNNER)
        program.chmod(program.stat().st_mode | stat.S_IXUSR)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    return tmp_path / "redis"


@pytest.mark.nightly
@pytest.mark.slow
def test_conformance_runner_runs_redis_test_units_against_clustrio(
    source: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    logs = source.parent / "logs"
    assert main([str(source), "--logs", str(logs), "unit/one"]) == 0
    assert (logs / "unit-one.log").read_text().startswith("[ok]: Redis server")
    assert main([str(source)]) == 1
    shown = capsys.readouterr().err
    assert "unit/two" in shown
    assert re.search(r"cluster/3-three +1 passed", shown)
    assert re.search(r"sentinel/12-master-reboot +1 passed", shown)
    assert "1 FAILED" in shown
    assert "Says nothing in tests/test_helper.tcl" in shown
    monkeypatch.setattr(
        "clustrio.tools.dev.conformance.__main__.read_exclusions",
        lambda: Exclusions({"unit/two": "why"}),
    )
    assert main([str(source)]) == 0
    assert "left out: why" in capsys.readouterr().err


def test_conformance_runner_rejects_directory_without_redis_source(
    source: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([str(source.parent)]) == 2
    assert "give the source of Redis" in capsys.readouterr().err


@pytest.mark.nightly
@pytest.mark.slow
def test_redis_py_conformance_presents_one_node_as_standalone_server(tmp_path: Path) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "conftest.py").write_text(FAKE_REDIS_PY_CONFTEST)
    (tmp_path / "tests" / "test_both.py").write_text(FAKE_REDIS_PY_TESTS)
    args = ("-m", "clustrio.tools.dev.conformance.redis_py", "--source", tmp_path, "-rs", "tests/")
    completed = subprocess.run([sys.executable, *args], capture_output=True, text=True, check=False)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    assert "1 passed, 1 skipped" in completed.stdout
    assert "could lose data" in completed.stdout


FAKE_FRAMEWORK_TESTS = """
import redis
from testcontainers.redis import RedisContainer

def test_container():
    with RedisContainer("redis:8") as container:
        client = redis.Redis(container.get_container_host_ip(), container.get_exposed_port(6379))
        assert client.execute_command("FT.CREATE", "i", "SCHEMA", "t", "TEXT")

def test_deserialization_error_recovery():
    assert False
"""


@pytest.mark.nightly
@pytest.mark.slow
def test_framework_conformance_replaces_redis_container_with_clustrio_node(tmp_path: Path) -> None:
    (tmp_path / "test_both.py").write_text(FAKE_FRAMEWORK_TESTS)
    module = "clustrio.tools.dev.conformance.frameworks"
    args = ("-m", module, tmp_path, sys.executable, "--single", "-rs")
    completed = subprocess.run([sys.executable, *args], capture_output=True, text=True, check=False)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    assert "1 passed, 1 skipped" in completed.stdout
    assert "logs a warning" in completed.stdout
