"""At startup, a node removes the temporary files of dead processes, but keeps those of running
processes.
"""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from ...support.trio_server import connect, running_server, send_and_receive

#: The names of all temporary files that a node writes.
TEMP_FILE_TEMPLATES = (
    "temp-{}.rdb",
    "temp-replica-{}.rdb",
    "temp-rewriteaof-bg-{}.aof",
    "nodes.conf.tmp-{}",
    "users.acl.tmp-{}",
)
UNRELATED_FILE_NAMES = {
    "temp-1x.rdb",
    "temp-.rdb",
    "my-temp-1.rdb",
    "notes.tmp-1",
    "temp-replica-.rdb",
}


def dead_process_id() -> int:
    """Return the ID of a process that has exited."""
    process = subprocess.Popen([sys.executable, "-c", ""])
    process.wait()
    return process.pid


async def test_startup_removes_only_temp_files_of_dead_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "users.acl").touch()
    living = {name.format(psutil.Process().ppid()) for name in TEMP_FILE_TEMPLATES}
    dead = {
        name.format(pid) for name in TEMP_FILE_TEMPLATES for pid in (dead_process_id(), os.getpid())
    }
    for name in living | dead | UNRELATED_FILE_NAMES:
        (tmp_path / name).touch()
    async with running_server(tmp_path, f"aclfile {tmp_path}/users.acl") as server:
        async with await connect(tmp_path) as stream:
            assert await send_and_receive(stream, b"PING\r\n", 7) == b"+PONG\r\n"
        assert not dead & set(os.listdir(tmp_path))
        assert living | UNRELATED_FILE_NAMES <= set(os.listdir(tmp_path))
        server.request_stop()
