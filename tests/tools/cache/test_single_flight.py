"""Tests of the cache's guarantees, with several processes and thousands of races."""

import json
import time
from collections.abc import Callable
from itertools import pairwise

import pytest
import redis
import trio

from clustrio import Cache
from clustrio.node.cluster_client.channel import Command
from clustrio.tools.cache.storage.leases import Lease, ScriptLeaseCommands
from clustrio.tools.local.server_process import ServerProcess

from ...support.servers import start_clustrio, start_redis
from .client_processes import ClientProcess, running_client_processes
from .polling import identity
from .races import count_stale_reads

pytestmark = pytest.mark.slow

CLIENTS_PER_PROCESS = 500


@pytest.mark.ci_cases("cluster")
def test_thousand_cache_clients_in_two_processes_trigger_one_load(url: str) -> None:
    with running_client_processes(
        *(ClientProcess(url, "k", CLIENTS_PER_PROCESS) for _ in range(2))
    ) as crowds:
        for crowd in crowds:
            crowd.start_requests()
        answers = [crowd.read_result() for crowd in crowds]
    assert [correct for correct, _ in answers] == [CLIENTS_PER_PROCESS, CLIENTS_PER_PROCESS]
    assert sum(loads for _, loads in answers) == 1


@pytest.mark.ci_cases("cluster")
def test_waiting_process_takes_over_load_when_loading_process_is_killed(url: str) -> None:
    loader = ClientProcess(url, "killed", 1, "hangs")
    others = ClientProcess(url, "killed", 50)
    with running_client_processes(loader, others):
        loader.start_requests()
        assert loader.read_output_line() == "loading"
        others.start_requests()
        loader.process.kill()
        killed_at = time.perf_counter()
        correct, loads = others.read_result()
        # Clustrio detects the dead loader immediately, and other servers after two seconds. The
        # rest is a margin for busy machines.
        assert time.perf_counter() - killed_at < 25
    assert (correct, loads) == (50, 1)


async def test_ten_thousand_concurrent_callers_trigger_one_load() -> None:
    async with Cache("memory:", timeout="1m") as cache:
        value = cache.of("k:{id}", hard_timeout="1h")(identity)
        async with trio.open_nursery() as nursery:
            for _ in range(10_000):
                nursery.start_soon(value, 1)
    assert value.stats.loads == 1


@pytest.mark.ci_cases("50-start_clustrio")
@pytest.mark.parametrize(
    "start", [start_clustrio, pytest.param(start_redis, marks=pytest.mark.redis_server)]
)
@pytest.mark.parametrize("clients", [50, 250])
def test_callers_of_a_failing_function_take_turns_with_a_few_requests_each(
    clients: int, start: Callable[[], ServerProcess]
) -> None:
    with start() as server, redis.Redis(port=server.port) as client:
        url = f"redis://127.0.0.1:{server.port}"
        crowds = [ClientProcess(url, "k", clients, "raises") for _ in range(4)]
        with running_client_processes(*crowds):
            for crowd in crowds:
                crowd.start_requests()
            answers = [json.loads(crowd.read_output_line()) for crowd in crowds]
        commands = client.info("stats")["total_commands_processed"]
    assert [correct for correct, _ in answers] == [clients] * 4
    calls = sorted(call for _, own in answers for call in own)
    assert all(end <= next_start for (_, end), (next_start, _) in pairwise(calls))
    # Each call takes about 25. If every failure woke all callers, it would be hundreds.
    assert commands < 60 * len(calls)


# --- races ---------------------------------------------------------------------------------------


class UncheckedLeases(ScriptLeaseCommands):
    """Stores a loaded value even if it was invalidated during the load, as most libraries do."""

    def store_value_command(self, lease: Lease, value: bytes, lasts_ms: int) -> Command:
        return ["SET", lease.key, value, "PX", lasts_ms]


async def old_values(url: str, name: str, leases: ScriptLeaseCommands, reads: int) -> int:
    async with (
        Cache(url, timeout="1m", _leases=leases) as first,
        Cache(url, timeout="1m", _leases=leases) as second,
    ):
        return await count_stale_reads([first, second], name, reads)


@pytest.mark.ci_cases("cluster", "redis")
async def test_cache_read_never_returns_value_invalidated_before_it_started(
    url: str, seed: int
) -> None:
    assert await old_values(url, f"careful{seed}", ScriptLeaseCommands(), 2_400) == 0


@pytest.mark.nightly
async def test_race_harness_detects_stale_reads_when_leases_are_not_checked(
    url: str, seed: int
) -> None:
    for attempt in range(20):
        if await old_values(url, f"careless{seed}.{attempt}", UncheckedLeases(), 400):
            return
    pytest.fail("the races prove nothing")
