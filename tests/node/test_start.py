"""Tests of the modules that the server imports at startup. Each unnecessary import slows down every
start.
"""

import os
import subprocess
import sys
from typing import Final

import pytest

from clustrio.node.runtime.clients.containment import FATAL_BUGS_ENV_VAR

from ..support.platforms import IS_WINDOWS

#: See `node/cluster_mode.py` for how to use these from code that a standalone server loads.
_CLUSTER_PACKAGES: Final = (
    "clustrio.gossip",
    "clustrio.node.cluster",
    "clustrio.node.durable",
    "clustrio.node.migration.atomic",
    "clustrio.node.planner",
    "clustrio.node.runtime.cluster",
)
#: Large, and either for tools and tests, or for a feature that loads them when it is first used.
_LAZY_MODULES: Final = (
    "asyncio", "concurrent.futures", "email", "http", "hypothesis", "json", "lupa",
    "multiprocessing", "prompt_toolkit", "pytest", "rich", "sqlite3", "unittest",
    "urllib.request", "xml",
    "numpy", "orjson", "re2", "clustrio.extension", "clustrio.node.modules",
    "clustrio.tools", "clustrio.tests",
    *_CLUSTER_PACKAGES,
)  # fmt: skip
_LOADED_BY_TRIO: Final = ["asyncio", "concurrent.futures"] if IS_WINDOWS else []
_PROGRAM: Final = """
import sys
import clustrio.node.__main__, clustrio.node.runtime.main
from clustrio.node.commands import load_families
load_families()
print(*sys.modules)
"""


def test_server_startup_does_not_import_optional_heavy_modules() -> None:
    loaded = subprocess.run(
        [sys.executable, "-c", _PROGRAM], capture_output=True, text=True, check=True, timeout=60
    ).stdout.split()
    assert "clustrio.node.commands.strings" in loaded
    assert [name for name in _LAZY_MODULES if name in loaded] == _LOADED_BY_TRIO


_STANDALONE_PROGRAM: Final = """
import sys, clustrio
from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.local.ports import reserve_port

options = {"http-port": reserve_port().port, "appendonly": "yes"}
with clustrio.Server(options=options) as primary, clustrio.Server() as replica:
    call = LocalConnection(primary.port, 60).call
    call("SET", "key", 1)
    call("MIGRATE", "127.0.0.1", replica.port, "key", 0, 60_000)
    LocalConnection(replica.port, 60).call("REPLICAOF", "127.0.0.1", primary.port)
    call("SET", "key", 2)
    assert call("WAIT", 1, 0) == 1
    for request in ("INFO everything", "COMMAND DOCS", "SPUBLISH channel message", "CLUSTER INFO"):
        try:
            call(*request.split())
        except CallError as failure:
            assert "cluster support disabled" in str(failure), failure
    primary.advance_clock(60)
    primary.reset()
print(*sys.modules)
"""


@pytest.mark.slow
def test_standalone_server_does_not_import_cluster_code() -> None:
    # With fatal bugs, a node imports the event that reports a failed assertion.
    environment = {**os.environ, FATAL_BUGS_ENV_VAR: "0"}
    command = [sys.executable, "-c", _STANDALONE_PROGRAM]
    result = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    assert result.returncode == 0, result.stderr
    assert [name for name in _CLUSTER_PACKAGES if name in result.stdout.split()] == []
