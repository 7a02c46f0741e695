"""The process that runs the sources of a real node."""

from pathlib import Path

import pytest

from clustrio.node.platforms import children

from ...support.platforms import kill_process
from ...support.servers import start_clustrio
from ...support.waiting import wait_for

pytestmark = pytest.mark.slow

#: The child hangs while it loads the extension, so it never reads from its connections.
_HANGING_EXTENSION = """
import os, pathlib, sys, time
from clustrio.extension import source

@source("user:{id}", ttl="1m")
def load(id: int) -> str:
    return "Ann"

if sys.argv[0].endswith("source_worker.py"):
    pathlib.Path(__file__).with_name("pid").write_text(f"{os.getpid()}.")
    time.sleep(300)
"""


def test_hung_source_worker_exits_when_node_is_killed(tmp_path: Path) -> None:
    extension = tmp_path / "hanging.py"
    pid_file = tmp_path / "pid"
    extension.write_text(_HANGING_EXTENSION)
    with start_clustrio("--extension", str(extension)) as server:
        wait_for(lambda: pid_file.exists() and pid_file.read_text().endswith("."))
        child = int(pid_file.read_text()[:-1])
        kill_process(server.pid)
        wait_for(lambda: not children.is_alive(child))
