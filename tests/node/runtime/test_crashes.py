"""A node that runs out of memory must report that in its log."""

import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.node.runtime.system.crashes import run_or_exit_without_memory
from clustrio.node.runtime.system.log import RedisLog

from ...support.platforms import IS_LINUX
from ...support.raw import encode_command, integer
from ...support.servers import client_of, start_clustrio
from ...support.waiting import wait_for

#: Its argument is the last statement of the main task, which runs when no memory is left.
EXHAUSTING_PROGRAM = """
import contextlib, resource, sys, threading, psutil, trio.testing
from clustrio.node.platforms import threads
from clustrio.node.runtime.system.crashes import run_or_exit_without_memory
from clustrio.node.runtime.system.log import RedisLog

blocks = []
original_limits = resource.getrlimit(resource.RLIMIT_AS)
has_thread_started = threading.Event()
has_failed = threading.Event()
last_statement = compile(sys.argv[1], "argument", "exec")

class LiftLimit(trio.abc.Instrument):
    def task_exited(self, task):
        resource.setrlimit(resource.RLIMIT_AS, original_limits)

def wait_for_failure():
    has_thread_started.set()
    has_failed.wait()

async def fill_memory():
    await trio.testing.wait_all_tasks_blocked()
    has_thread_started.wait()
    limit = psutil.Process().memory_info().vms
    resource.setrlimit(resource.RLIMIT_AS, (limit, original_limits[1]))
    with contextlib.suppress(MemoryError):
        while True:
            blocks.append(bytes(50_000))
    try:
        exec(last_statement)
        await trio.sleep_forever()
    finally:
        # A thread that ended earlier could free enough memory to prevent the failure.
        has_failed.set()

async def main():
    async with trio.open_nursery() as nursery:
        # This wait can't be canceled, and needs a task of trio to end.
        nursery.start_soon(threads.run_in_thread, wait_for_failure)
        nursery.start_soon(fill_memory)

run_or_exit_without_memory(main, RedisLog(""))
"""
#: Wakes trio's callback task, which then allocates a 64 KB buffer.
WAKE_TRIO = "trio.lowlevel.current_trio_token().run_sync_soon(int)"


@pytest.mark.skipif(not IS_LINUX, reason="limits the address space")
@pytest.mark.parametrize(
    "last_statement",
    ["bytes(50_000)", WAKE_TRIO, f"trio.lowlevel.add_instrument(LiftLimit()); {WAKE_TRIO}"],
    ids=["in our task", "in a task of trio", "only for a moment"],
)
def test_process_without_memory_logs_that_and_exits(last_statement: str) -> None:
    command = [sys.executable, "-c", EXHAUSTING_PROGRAM, last_statement]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode, result.stderr) == (1, "")
    assert result.stdout.count("out of memory") == 1


def test_other_failure_is_not_reported_as_out_of_memory(tmp_path: Path) -> None:
    async def fail() -> int:
        raise ValueError("a bug")

    with pytest.raises(ValueError, match="a bug"):
        run_or_exit_without_memory(fail, RedisLog(str(tmp_path / "log")))
    assert not (tmp_path / "log").exists()


@pytest.mark.slow
@pytest.mark.skipif(not IS_LINUX, reason="limits the address space of another process")
@pytest.mark.skipif(
    not IS_COMPILED, reason="the pure-Python core does not ask for memory in advance"
)
@pytest.mark.parametrize(
    ("client_count", "size", "earlier_request"),
    [
        pytest.param(1, 400_000_000, b"", id="one huge request"),
        pytest.param(200, 1_000_000, b"", id="large requests"),
        pytest.param(600, 60_000, b"", id="small requests"),
        pytest.param(600, 60_000, encode_command([b"BLPOP", b"list", b"0"]), id="waiting clients"),
    ],
)
def test_out_of_memory_while_reading_request_is_logged_and_survived(
    client_count: int, size: int, earlier_request: bytes
) -> None:
    with start_clustrio() as server, ExitStack() as stack:
        clients = [stack.enter_context(server.connect()) for _ in range(client_count)]
        limit = psutil.Process(server.pid).memory_info().vms + 20_000_000
        psutil.Process(server.pid).rlimit(psutil.RLIMIT_AS, (limit, limit))
        for client in clients:
            with suppress(OSError):
                client.sendall(earlier_request + b"*2\r\n$4\r\nECHO\r\n$%d\r\n" % size)
                for _ in range(size // 20_000):
                    client.sendall(bytes(20_000))
        wait_for(lambda: "Out of memory while reading a request" in server.log())
        with server.connect() as other:
            other.sendall(b"PING\r\n")
            assert other.recv(100) == b"+PONG\r\n"
        assert "file a bug" not in server.log()


@pytest.mark.slow
@pytest.mark.skipif(not IS_LINUX, reason="limits the address space of another process")
def test_replica_without_memory_for_write_exits_instead_of_skipping_it() -> None:
    with (
        start_clustrio("--repl-diskless-sync-delay", "0") as primary,
        start_clustrio("--replicaof", "127.0.0.1", str(primary.port)) as replica,
        client_of(primary) as client,
    ):
        client.call("SET", "key", "")
        assert client.call("WAIT", "1", "0") == integer(1)
        limit = psutil.Process(replica.pid).memory_info().vms + 20_000_000
        psutil.Process(replica.pid).rlimit(psutil.RLIMIT_AS, (limit, limit))
        client.call("SETRANGE", "key", "100000000", "x")
        while "out of memory" not in replica.log():
            assert client.call("WAIT", "1", "100") == integer(0)
