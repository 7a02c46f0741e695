"""What dead processes leave is removed at the next start; what living ones write stays."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from .test_server import ask, connect, running

#: Every name under which a node writes something that is not finished.
NAMES = (
    "temp-{}.rdb",
    "temp-replica-{}.rdb",
    "temp-rewriteaof-bg-{}.aof",
    "nodes.conf.tmp-{}",
    "users.acl.tmp-{}",
)
OTHERS = {"temp-1x.rdb", "temp-.rdb", "my-temp-1.rdb", "notes.tmp-1", "temp-replica-.rdb"}


def dead_process() -> int:
    """A number that no process has any more."""
    process = subprocess.Popen([sys.executable, "-c", ""])
    process.wait()
    return process.pid


async def test_only_files_of_dead_processes_are_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "users.acl").touch()
    living = {name.format(psutil.Process().ppid()) for name in NAMES}
    dead = {name.format(pid) for name in NAMES for pid in (dead_process(), os.getpid())}
    for name in living | dead | OTHERS:
        (tmp_path / name).touch()
    async with running(tmp_path, f"aclfile {tmp_path}/users.acl") as server:
        async with await connect(tmp_path) as stream:
            assert await ask(stream, b"PING\r\n", 7) == b"+PONG\r\n"
        assert not dead & set(os.listdir(tmp_path))
        assert living | OTHERS <= set(os.listdir(tmp_path))
        server.request_stop()
