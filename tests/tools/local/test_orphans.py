"""A program that is killed leaves no server process or temporary directory behind."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from clustrio.node.platforms import children
from clustrio.tools.local.cluster import LocalCluster

from ...support.waiting import wait_for

pytestmark = pytest.mark.slow

_PROGRAM = """
import json, os, sys, time
import clustrio
from clustrio.node.platforms import children
from clustrio.tools.local.sentinel import LocalSentinel
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess
{}
print(json.dumps([os.getpid(), str(directory), pids]), flush=True)
time.sleep(600)
"""
_CLUSTER_SETUP_CODE = """
cluster = clustrio.LocalCluster(2, 0, mode="processes", node_timeout_ms=60_000, {}).start()
directory, pids = cluster.directory, [node.pid for node in cluster]
cluster.primary_of("key").call("SET", "key", "value")
cluster.pause(cluster.primary_of("key"))
"""
_SETUP_CODE_BY_KIND = {
    "server": "server = clustrio.Server().start(); directory, pids = server.directory, []",
    "cluster": _CLUSTER_SETUP_CODE.format(""),
    "process": """
server = ServerProcess(CLUSTRIO_SERVER_COMMAND)
directory, pids = server.directory, [server.pid]
children.pause(server.pid)
""",
    "sentinel": """
LocalSentinel.wait_until_ready = lambda *_: None
group = LocalSentinel(1, 1).start()
directory = group.nodes[0].directory.parent
pids = [node._process.process.pid for node in (*group.nodes, *group.sentinels)]
group.pause(group.nodes[0])
""",
}


@contextlib.contextmanager
def _run_and_kill_program(setup: str, *arguments: str) -> Iterator[Path]:
    """Run a program, kill it, wait until its servers are gone, and yield their directory."""
    command = [sys.executable, "-c", _PROGRAM.format(setup), *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        try:
            own_pid, directory, pids = json.loads(program.stdout.readline())
            assert os.path.isdir(directory)
            assert all(map(children.is_alive, pids))
            # On Windows, this terminates only that process, unlike `children.kill`.
            os.kill(own_pid, 9)
            program.wait()
        finally:
            program.kill()
    wait_for(lambda: not any(map(children.is_alive, pids)))
    yield Path(directory)


@pytest.mark.parametrize("kind", _SETUP_CODE_BY_KIND)
def test_killed_program_leaves_no_process_or_directory_even_if_server_paused(kind: str) -> None:
    with _run_and_kill_program(_SETUP_CODE_BY_KIND[kind]) as directory:
        wait_for(lambda: not directory.exists())


def test_persistent_local_cluster_resumes_after_its_program_is_killed(tmp_path: Path) -> None:
    with (
        _run_and_kill_program(_CLUSTER_SETUP_CODE.format("directory=sys.argv[1]"), str(tmp_path)),
        LocalCluster(directory=tmp_path) as cluster,
    ):
        assert cluster.primary_of("key").call("GET", "key") == b"value"


@pytest.mark.posix
def test_persistent_nodes_shut_down_gracefully_when_their_program_is_killed(tmp_path: Path) -> None:
    with _run_and_kill_program(_CLUSTER_SETUP_CODE.format("directory=sys.argv[1]"), str(tmp_path)):
        logs = [path.read_text() for path in tmp_path.glob("node-*/node.log")]
    assert ["ready to exit" in log for log in logs] == [True, True]


@pytest.mark.posix
def test_a_forked_child_does_not_keep_the_servers_alive() -> None:
    # The child exits when the directory is gone.
    fork = """
if os.fork() == 0:
    for _ in range(3000):
        time.sleep(0.05 * directory.exists())
    os._exit(0)
"""
    with _run_and_kill_program(_SETUP_CODE_BY_KIND["process"] + fork) as directory:
        wait_for(lambda: not directory.exists())
