"""Tests of the cache's guarantees, with several processes and thousands of races."""

import json
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
import redis
import trio

from clustrio import Cache
from clustrio.node.cluster_client.channel import Command
from clustrio.tools.cache.storage import leases
from clustrio.tools.cache.storage.entries import Entry
from clustrio.tools.cache.storage.leases import Lease, ScriptLeaseCommands
from clustrio.tools.cache.storage.single_flight import try_acquire_lease
from clustrio.tools.dev.server_process import ServerProcess

from ...support.servers import start_clustrio, start_redis
from .client_processes import ClientProcess, running_client_processes
from .polling import identity, wait_until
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


@pytest.mark.ci_cases("raises")
@pytest.mark.parametrize("first_call", ["returns", "raises", "is canceled"])
async def test_ten_thousand_concurrent_callers_trigger_one_successful_load(first_call: str) -> None:
    async def load(_scope: trio.CancelScope) -> int:
        if value.stats.loads == 1 and first_call != "returns":
            await wait_until(lambda: value.stats.waits == 9_999)
            if first_call == "raises":
                raise KeyError
            _scope.cancel()
        await trio.lowlevel.checkpoint()
        return 1

    async def call() -> None:
        with trio.CancelScope() as scope, suppress(KeyError):
            await value(scope)

    async with Cache("memory:", timeout="1m") as cache, trio.open_nursery() as nursery:
        value = cache.of("k", hard_timeout="1h")(load)
        for _ in range(10_000):
            nursery.start_soon(call)
    assert value.stats.loads == (1 if first_call == "returns" else 2)


@pytest.mark.ci_cases("cluster*", "redis-processes")
@pytest.mark.parametrize("callers", ["threads", "processes"])
def test_synchronous_callers_do_not_wait_for_each_other_after_two_failed_loads(
    url: str, callers: str
) -> None:
    everybody_is_loading = threading.Barrier(3, timeout=60)

    def load(_is_concurrent: bool) -> int:
        if not _is_concurrent:
            raise KeyError
        everybody_is_loading.wait()
        return 1

    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        # Each cache stands for a process, and only the server has seen both failures.
        caches = [stack.enter_context(Cache(url, timeout="1m")) for _ in range(5)]
        functions = [cache.of(f"failing in {callers}")(load) for cache in caches]
        if callers == "threads":
            functions = functions[:1] * 5
        for function in functions[:2]:
            with pytest.raises(KeyError):
                function(_is_concurrent=False)
        calls = [pool.submit(function, _is_concurrent=True) for function in functions[2:]]
        assert [call.result() for call in calls] == [1, 1, 1]
        assert functions[0](_is_concurrent=False) == 1


@pytest.mark.ci_cases("cluster", "redis")
async def test_caller_waits_for_at_most_two_loads_whose_values_are_rejected(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = cache._cache_state.store
    wait_until_loaded = store.wait_until_loaded

    async def start_load_in_another_process() -> None:
        await store.invalidate(b"rejected:1")
        assert await try_acquire_lease(cache._cache_state, b"rejected:1", None, is_refresh=False)

    async def lose_the_race(key: bytes, load: Entry) -> None:
        await start_load_in_another_process()
        await wait_until_loaded(key, load)

    monkeypatch.setattr(leases, "LOAD_LEASE_MS", 3_600_000)
    monkeypatch.setattr(store, "wait_until_loaded", lose_the_race)
    value = cache.of("rejected:{id}")(identity)
    assert await cache.get("rejected:1") is None
    await start_load_in_another_process()
    assert await value.explain(1) == (1, "loaded after other loads had failed")


@pytest.mark.ci_cases("50-start_clustrio")
@pytest.mark.parametrize(
    "start", [start_clustrio, pytest.param(start_redis, marks=pytest.mark.redis_server)]
)
@pytest.mark.parametrize("clients", [50, 250])
def test_callers_of_a_failing_function_send_a_few_requests_each(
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
    assert answers == [clients] * 4
    # If every failure woke all callers, each would send hundreds.
    assert commands < 20 * 4 * clients


# --- races ---------------------------------------------------------------------------------------


class UncheckedLeases(ScriptLeaseCommands):
    """Stores a loaded value even if it was invalidated during the load, as most libraries do."""

    def store_value_command(self, lease: Lease, value: bytes, lasts_ms: int) -> Command:
        return ["SET", lease.key, value, "PX", lasts_ms]


async def old_values(url: str, name: str, leases: ScriptLeaseCommands, reads: int) -> int:
    async with (
        Cache(url, timeout="1m") as first,
        Cache(url, timeout="1m") as second,
    ):
        for cache in (first, second):
            cache._cache_state.store.lease_commands = leases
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
