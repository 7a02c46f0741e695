"""A node that runs out of memory must report that in its log."""

from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest
import trio

from clustrio.node.core import IS_COMPILED
from clustrio.node.runtime.system.crashes import exit_on_out_of_memory
from clustrio.node.runtime.system.log import RedisLog

from ...support.platforms import IS_LINUX
from ...support.raw import integer
from ...support.servers import client_of, start_clustrio
from ...support.waiting import wait_for


async def fail_in_task(failure: Exception) -> None:
    async with trio.open_nursery():
        raise failure


def test_memory_error_is_logged_as_out_of_memory_and_exits(tmp_path: Path) -> None:
    log = RedisLog(str(tmp_path / "log"))
    with pytest.raises(SystemExit, match="1"), exit_on_out_of_memory(log):
        trio.run(fail_in_task, MemoryError())
    assert (tmp_path / "log").read_text().count("out of memory") == 1
    with pytest.raises(ExceptionGroup), exit_on_out_of_memory(log):
        trio.run(fail_in_task, ValueError())
    assert (tmp_path / "log").read_text().count("out of memory") == 1


@pytest.mark.slow
@pytest.mark.skipif(not IS_LINUX, reason="limits the address space of another process")
@pytest.mark.skipif(
    not IS_COMPILED, reason="the pure-Python core does not ask for memory in advance"
)
@pytest.mark.parametrize(
    ("client_count", "size"), [(1, 400_000_000), (200, 1_000_000), (600, 60_000)]
)
def test_out_of_memory_while_reading_request_is_logged_and_survived(
    client_count: int, size: int
) -> None:
    with start_clustrio() as server, ExitStack() as stack:
        clients = [stack.enter_context(server.connect()) for _ in range(client_count)]
        limit = psutil.Process(server.pid).memory_info().vms + 20_000_000
        psutil.Process(server.pid).rlimit(psutil.RLIMIT_AS, (limit, limit))
        for client in clients:
            with suppress(OSError):
                client.sendall(b"*2\r\n$4\r\nECHO\r\n$%d\r\n" % size)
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
