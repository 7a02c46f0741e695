"""A node that lacks memory says so."""

from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import trio

from clustrio.node.core import IS_COMPILED
from clustrio.node.runtime.system.crashes import reporting_lack_of_memory
from clustrio.node.runtime.system.log import RedisLog

from ...support.platforms import IS_LINUX
from ...support.servers import start_clustrio
from ...support.waiting import wait_for


async def fail_in_task(failure: Exception) -> None:
    async with trio.open_nursery():
        raise failure


def test_the_log_names_the_reason(tmp_path: Path) -> None:
    log = RedisLog(str(tmp_path / "log"))
    with pytest.raises(SystemExit, match="1"), reporting_lack_of_memory(log):
        trio.run(fail_in_task, MemoryError())
    assert (tmp_path / "log").read_text().count("out of memory") == 1
    with pytest.raises(ExceptionGroup), reporting_lack_of_memory(log):
        trio.run(fail_in_task, ValueError())
    assert (tmp_path / "log").read_text().count("out of memory") == 1


@pytest.mark.slow
@pytest.mark.skipif(not IS_LINUX, reason="limits the address space of another process")
@pytest.mark.skipif(not IS_COMPILED, reason="the plain core does not ask for memory in advance")
def test_a_server_that_cannot_read_a_request_says_so_and_goes_on() -> None:
    with start_clustrio() as server, server.connect() as client:
        limit = psutil.Process(server.pid).memory_info().vms + 20_000_000
        psutil.Process(server.pid).rlimit(psutil.RLIMIT_AS, (limit, limit))
        with suppress(OSError):
            client.sendall(b"*2\r\n$4\r\nECHO\r\n$400000000\r\n")
            for _ in range(400):
                client.sendall(bytes(1_000_000))
        wait_for(lambda: "Out of memory while reading a request" in server.log())
        with server.connect() as other:
            other.sendall(b"PING\r\n")
            assert other.recv(100) == b"+PONG\r\n"
        assert "file a bug" not in server.log()
