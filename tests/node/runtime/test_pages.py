"""A real server stays within maxmemory, returns freed memory, and survives when the operating
system refuses to allocate more.
"""

import re
from contextlib import suppress
from itertools import count, takewhile
from pathlib import Path

import psutil
import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND
from clustrio.tools.dev.workloads.memory import loads
from clustrio.tools.dev.workloads.memory.trial import MB, BenchmarkScale, TrialServer

from ...support.platforms import IS_LINUX
from ...support.servers import client_of, start_clustrio
from ...support.waiting import wait_for

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_LINUX, reason="reads /proc"),
    pytest.mark.skipif(not IS_COMPILED, reason="the pure-Python core has no pages"),
]

_LOADS = (
    *map(loads.string_load, (200, 1500, 9000, 300, 40_000)),
    loads.small_collection_load("RPUSH", loads.incompressible_value(600), 3),
    loads.small_collection_load("HSET", f"% {loads.incompressible_value(1500)}", 3),
    loads.small_collection_load("ZADD", f"% %{loads.incompressible_value(300)}", 8),
    loads.small_collection_load("XADD", f"* field {loads.incompressible_value(1500)}", 1),
    loads.large_collection_load(
        "SADD", loads.MEMBER_TEMPLATE + loads.incompressible_value(500), batches=10
    ),
    loads.string_load(20_000),
)


@pytest.mark.nightly
def test_rss_stays_near_maxmemory_when_value_sizes_and_types_change() -> None:
    limit_bytes = 100 * MB
    with TrialServer(CLUSTRIO_SERVER_COMMAND, BenchmarkScale(maxmemory_bytes=limit_bytes)) as trial:
        trial.configure("maxmemory-policy", "allkeys-random")
        trial.configure("maxmemory", limit_bytes)
        trial.open_load_writer(loads.string_load(5000)).send_bytes(limit_bytes)
        for load in _LOADS:
            writer = trial.open_load_writer(load)
            for _ in range(6):
                writer.send_bytes(5 * MB)
                assert trial.bytes_above_baseline() < 1.1 * limit_bytes, load.request_template[:40]
            writer.close()
        assert int(trial.info("memory")["used_memory"]) > 0.9 * limit_bytes
        trial.configure("maxmemory", limit_bytes // 2)
        wait_for(lambda: trial.bytes_above_baseline() < limit_bytes // 2 + 10 * MB)
        trial.call("FLUSHALL", "ASYNC")
        wait_for(lambda: trial.bytes_above_baseline() < 10 * MB)


def _limit_memory_growth(pid: int, more_bytes: int) -> None:
    found = re.search(r"VmData:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    assert found is not None
    limit = int(found[1]) * 1024 + more_bytes
    process = psutil.Process(pid)
    _, hard = process.rlimit(psutil.RLIMIT_DATA)
    process.rlimit(psutil.RLIMIT_DATA, (limit, hard))


def test_writes_get_oom_while_os_refuses_to_allocate_memory() -> None:
    with start_clustrio("--save", "") as server, client_of(server) as client:
        _limit_memory_growth(server.pid, 40 * MB)
        element = b"x" * 3000
        for number in count():
            reply = client.call("RPUSH", f"list{number // 10}", *[element] * 20)
            if reply.value != number % 10 * 20 + 20:
                break
        assert reply.value == b"OOM command not allowed when the system grants no more memory."
        assert server.log().count("The operating system cannot allocate more memory") == 1
        for request in (("SET", "a", 1), ("EVAL", "return redis.call('SET', 'a', 1)", 0)):
            assert "OOM" in str(client.call(*request).value)
        # No write was applied partially, and all data is still readable.
        lengths = [client.call("LLEN", f"list{each}").value for each in range(number // 10 + 1)]
        assert lengths == [200] * (number // 10) + [number % 10 * 20]
        assert number > 100
        assert client.call("LINDEX", "list0", -1).value == element
        client.call("DEL", *(f"list{each}" for each in range(10)))
        wait_for(lambda: client.call("SET", "a", 1).value == b"OK")


@pytest.mark.parametrize("maxmemory", ["0", "1gb"])
@pytest.mark.parametrize("name", ["SET", "RPUSH", "ARINSERT"])
def test_large_writes_get_oom_error_before_os_allocation_fails(name: str, maxmemory: str) -> None:
    value = b"x" * 500_000
    with start_clustrio("--maxmemory", maxmemory) as server, client_of(server) as client:
        client.call(name, "first", value)
        _limit_memory_growth(server.pid, 60 * MB)
        for number in count():
            if "OOM" in str(client.call(name, f"key{number}", value).value):
                break
        assert client.call("DBSIZE").value == 1 + number > 40
        client.call("FLUSHALL")
        wait_for(lambda: "OOM" not in str(client.call(name, "again", value).value))


def test_memory_freed_in_middle_of_heap_is_reused_under_os_limit() -> None:
    value = b"x" * 500_000
    with start_clustrio("--save", "") as server, client_of(server) as client:
        client.call("SET", "first", value)
        _limit_memory_growth(server.pid, 60 * MB)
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
def test_request_too_large_for_memory_affects_only_its_connection(appendonly: str) -> None:
    with start_clustrio("--appendonly", appendonly) as server, client_of(server) as other:
        _limit_memory_growth(server.pid, 100 * MB)
        with client_of(server) as client:
            assert client.call("RPUSH", "list", b"x" * 3 * MB).value == 1
            # The client may still be sending when its connection is closed.
            with suppress(ConnectionError):
                assert "OOM" in str(client.call("RPUSH", "list", b"x" * 60 * MB).value)
        assert other.call("RPUSH", "list", "x").value == 2
        assert "Out of memory while reading a request" in server.log()
