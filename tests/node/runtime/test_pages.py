"""A real server keeps to its limit, returns memory, and survives if the system grants no more."""

import re
from contextlib import suppress
from itertools import count, takewhile
from pathlib import Path

import psutil
import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.tools.dev.bench.limit import loads
from clustrio.tools.dev.bench.limit.trial import MB, Scale, Trial
from clustrio.tools.local.server_process import CLUSTRIO

from ...support.platforms import IS_LINUX
from ...support.servers import client_of, start_clustrio
from ...support.waiting import wait_for

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_LINUX, reason="reads /proc"),
    pytest.mark.skipif(not IS_COMPILED, reason="the plain core has no pages"),
]

_LOADS = (
    *map(loads.strings, (200, 1500, 9000, 300, 40_000)),
    loads.small("RPUSH", loads.text(600), 3),
    loads.small("HSET", f"% {loads.text(1500)}", 3),
    loads.small("ZADD", f"% %{loads.text(300)}", 8),
    loads.small("XADD", f"* field {loads.text(1500)}", 1),
    loads.large("SADD", loads.MEMBER + loads.text(500), batches=10),
    loads.strings(20_000),
)


def test_the_limit_holds_when_sizes_and_types_change() -> None:
    limit_bytes = 100 * MB
    with Trial(CLUSTRIO, Scale(limit_bytes=limit_bytes)) as trial:
        trial.configure("maxmemory-policy", "allkeys-random")
        trial.configure("maxmemory", limit_bytes)
        trial.writer(loads.strings(5000)).send_bytes(limit_bytes)
        for load in _LOADS:
            writer = trial.writer(load)
            for _ in range(6):
                writer.send_bytes(5 * MB)
                assert trial.grown_bytes() < 1.1 * limit_bytes, load.request[:40]
            writer.close()
        assert int(trial.info("memory")["used_memory"]) > 0.9 * limit_bytes
        trial.configure("maxmemory", limit_bytes // 2)
        wait_for(lambda: trial.grown_bytes() < limit_bytes // 2 + 10 * MB)
        trial.call("FLUSHALL", "ASYNC")
        wait_for(lambda: trial.grown_bytes() < 10 * MB)


def _grant_only(pid: int, more_bytes: int) -> None:
    found = re.search(r"VmData:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    assert found is not None
    limit = int(found[1]) * 1024 + more_bytes
    process = psutil.Process(pid)
    _, hard = process.rlimit(psutil.RLIMIT_DATA)
    process.rlimit(psutil.RLIMIT_DATA, (limit, hard))


def test_writes_are_refused_while_the_system_grants_no_memory() -> None:
    with start_clustrio("--save", "") as server, client_of(server) as client:
        _grant_only(server.pid, 40 * MB)
        element = b"x" * 3000
        for number in count():
            reply = client.call("RPUSH", f"list{number // 10}", *[element] * 20)
            if reply.value != number % 10 * 20 + 20:
                break
        assert reply.value == b"OOM command not allowed when the system grants no more memory."
        assert server.log().count("The operating system cannot allocate more memory") == 1
        for request in (("SET", "a", 1), ("EVAL", "return redis.call('SET', 'a', 1)", 0)):
            assert "OOM" in str(client.call(*request).value)
        # No write has happened in part, and all can be read.
        lengths = [client.call("LLEN", f"list{each}").value for each in range(number // 10 + 1)]
        assert lengths == [200] * (number // 10) + [number % 10 * 20]
        assert number > 100
        assert client.call("LINDEX", "list0", -1).value == element
        client.call("DEL", *(f"list{each}" for each in range(10)))
        wait_for(lambda: client.call("SET", "a", 1).value == b"OK")


@pytest.mark.parametrize("maxmemory", ["0", "1gb"])
@pytest.mark.parametrize("name", ["SET", "RPUSH", "ARINSERT"])
def test_large_values_are_refused_in_time_too(name: str, maxmemory: str) -> None:
    value = b"x" * 500_000
    with start_clustrio("--maxmemory", maxmemory) as server, client_of(server) as client:
        client.call(name, "first", value)
        _grant_only(server.pid, 60 * MB)
        for number in count():
            if "OOM" in str(client.call(name, f"key{number}", value).value):
                break
        assert client.call("DBSIZE").value == 1 + number > 40
        client.call("FLUSHALL")
        wait_for(lambda: "OOM" not in str(client.call(name, "again", value).value))


def test_memory_freed_in_the_middle_of_the_heap_can_be_used_again() -> None:
    value = b"x" * 500_000
    with start_clustrio("--save", "") as server, client_of(server) as client:
        client.call("SET", "first", value)
        _grant_only(server.pid, 60 * MB)
        keys = list(
            takewhile(
                lambda key: client.call("SET", key, value).value == b"OK",
                (f"key{number}" for number in count()),
            )
        )
        # The last value stays, so the C library can't return the rest to the operating system.
        client.call("DEL", *keys[:-1])
        wait_for(lambda: client.call("SET", "again", value).value == b"OK")
        # These need more pages than the operating system will still grant.
        elements = [b"%03d" % number * 1000 for number in range(200)]
        for number in range(15):
            assert client.call("RPUSH", f"list{number}", *elements).value == len(elements)
            for length in range(1000, 4000, 1000):
                assert client.call("APPEND", f"text{number}", b"y" * 1000).value == length
        for index, element in enumerate(elements):
            assert client.call("LINDEX", "list14", index).value == element
        assert client.call("GET", "text14").value == b"y" * 3000


@pytest.mark.parametrize("appendonly", ["no", "yes"])
def test_a_huge_request_costs_only_its_connection(appendonly: str) -> None:
    with start_clustrio("--appendonly", appendonly) as server, client_of(server) as other:
        _grant_only(server.pid, 100 * MB)
        with client_of(server) as client:
            assert client.call("RPUSH", "list", b"x" * 3 * MB).value == 1
            # The client may still be sending when its connection is closed.
            with suppress(ConnectionError):
                assert "OOM" in str(client.call("RPUSH", "list", b"x" * 60 * MB).value)
        assert other.call("RPUSH", "list", "x").value == 2
        assert "Out of memory while reading a request" in server.log()
