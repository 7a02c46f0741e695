"""Real servers stay within 1.15 times `maxmemory` plus 16 MB, as measured by the kernel."""

import os
from collections.abc import Sequence

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND
from clustrio.tools.dev.workloads.memory import overruns
from clustrio.tools.dev.workloads.memory.trial import (
    MB,
    BenchmarkCase,
    BenchmarkScale,
    TrialServer,
    peak_memory_bytes,
)

from ..support.platforms import IS_LINUX
from ..support.servers import client_of, start_clustrio
from ..support.waiting import wait_for
from .memory_workloads import FULL_CACHE_CASES

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not IS_LINUX, reason="reads /proc"),
    pytest.mark.skipif(not IS_COMPILED, reason="the pure-Python core only estimates its memory"),
]


@pytest.mark.ci_cases("A replica*", "*disconnects*", "Values of*")
@pytest.mark.parametrize("row", [*overruns.BENCHMARKS, *FULL_CACHE_CASES], ids=lambda row: row.name)
def test_peak_resident_memory_stays_within_maxmemory_bound(row: BenchmarkCase) -> None:
    with TrialServer(CLUSTRIO_SERVER_COMMAND, BenchmarkScale(maxmemory_bytes=32 * MB)) as trial:
        metrics = row.measure(trial)
    assert metrics["peak_mb"] <= metrics["bound_mb"]


@pytest.mark.ci_cases("SET key $")
@pytest.mark.parametrize(
    "requests",
    [["SET key $"], ["SET key $ EX 9999"], ["HSET key field $"], ["MULTI", "SET key $", "EXEC"]],
    ids=" ".join,
)
def test_large_write_needs_at_most_twice_its_size_in_extra_memory(requests: Sequence[str]) -> None:
    value = os.urandom(MB) * 24
    with TrialServer(CLUSTRIO_SERVER_COMMAND, BenchmarkScale()) as primary:
        primary.configure("appendonly", "yes")
        primary.configure("auto-aof-rewrite-percentage", 0)
        replica = primary.start_another_server()
        replica.replicate_from(primary)
        wait_for(lambda: replica.has_finished_full_sync() and primary.has_finished_saving())
        for request in requests:
            primary.call(*(value if arg == "$" else arg for arg in request.split()))
        assert primary.call("WAIT", 1, 0) == 1
        read = ("HGET", "key", "field") if requests[0].startswith("HSET") else ("GET", "key")
        assert primary.call(*read) == replica.call(*read) == value
        # One copy is the stored value.
        assert (
            peak_memory_bytes(primary.server.pid) - primary.baseline_bytes
            <= 3 * len(value) + 16 * MB
        )
        files = primary.server.directory.glob("appendonlydir/*.incr.aof")
        wait_for(lambda: primary.info("persistence")["aof_buffer_length"] == "0")
        assert any(value in each.read_bytes() for each in files)


def test_server_far_above_maxmemory_rejects_writes_until_memory_is_freed() -> None:
    options = ("--maxmemory", "32mb", "--repl-backlog-size", "80mb")
    with start_clustrio(*options) as server, client_of(server) as client:
        with client_of(server) as replica:
            replica.send("PSYNC", "?", "-1")
            wait_for(lambda: "repl_backlog_active:1" in str(client.call("INFO", "replication")))
        wait_for(lambda: client.call("SET", "key", bytes(MB)).type_byte == b"-", poll_s=0.005)
        assert "OOM" in str(client.call("SET", "key", "value"))
        wait_for(lambda: "other than data is: replication backlog." in server.log())
        client.call("CONFIG", "SET", "repl-backlog-size", "1mb")
        wait_for(lambda: client.call("SET", "key", "value").value == b"OK")
