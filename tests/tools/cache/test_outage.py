"""Tests for cached functions while servers are slow or unavailable."""

import asyncio  # noqa: TID251
import subprocess
import sys
from typing import Any, cast

import anyio
import pytest
import trio
import trio.testing

from clustrio import Cache, Server
from clustrio.node.cluster_client.channel import Command, Reply
from clustrio.slots.address import Address
from clustrio.tools.cache.connections import links
from clustrio.tools.cache.connections.links import LinkLostError, ServerLink
from clustrio.tools.cache.connections.servers import ServerConnections
from clustrio.tools.cache.connections.tracking import KeyWatches
from clustrio.tools.cache.errors import ServerError, UnavailableError
from clustrio.tools.cache.functions.function import calls_of
from clustrio.tools.cache.storage import single_flight
from clustrio.tools.local.cluster import LocalCluster

from ...support.servers import client_of, start_clustrio
from .fake_wire import FakeWire
from .polling import identity, wait_for_source, wait_until

pytestmark = pytest.mark.slow


async def test_cached_function_bypasses_cache_until_server_restarts() -> None:
    may_finish = trio.Event()
    with LocalCluster(1, 0, seed=1) as cluster:
        cache = Cache(cluster.url, timeout="1s")

        @cache.of("k:{id}", ttl="1h")
        async def value(id: int) -> int:
            await may_finish.wait()
            return id

        async with cache:
            cluster.kill(1)
            async with trio.open_nursery() as nursery:
                for _ in range(100):
                    nursery.start_soon(value, 1)
                await wait_until(lambda: value.stats.unprotected_loads)
                may_finish.set()
            # One load was already running, and all later callers share a second one.
            assert value.stats.loads <= 2
            assert (await value.explain(1))[1] == "loaded without the cache, which is unavailable"
            with pytest.raises(UnavailableError):
                await value.invalidate(1)
            cluster.restart(1)
            await wait_for_source(value, 1, "fresh")


class SlowWire(FakeWire):
    """A connection to a server that needs five seconds for an answer."""

    def send(self, data: bytes) -> None:
        self.queue_reply(b"+OK\r\n" * data.count(b"*"), after_s=5)


async def test_cache_request_to_slow_server_succeeds_without_reconnect_loop(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    SlowWire.install(monkeypatch)
    async with anyio.create_task_group() as tasks:
        servers = ServerConnections(tasks, ["redis://slow"], 60.0, KeyWatches())
        assert await servers.call(b"k", ["GET", "k"]) == [b"OK"]
        servers.links.close()


class BusyWire(FakeWire):
    """A connection to a server that needs almost a second for each command."""

    free_at = 0.0

    def send(self, data: bytes) -> None:
        for _ in range(data.count(b"*")):
            self.free_at = max(self.free_at, trio.current_time()) + 0.9
            self.queue_reply(b"+OK\r\n", after_s=self.free_at - trio.current_time())


async def test_cache_does_not_mark_overloaded_server_down_while_it_still_replies(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    BusyWire.install(monkeypatch)
    async with anyio.create_task_group() as tasks:
        servers = ServerConnections(tasks, ["redis://busy"], 5.0, KeyWatches())
        await servers.call(b"k", ["GET", "k"])
        timed_out_at = []

        async def read() -> None:
            try:
                await servers.call(b"k", ["GET", "k"])
            except UnavailableError:
                timed_out_at.append(trio.current_time())

        async with anyio.create_task_group() as readers:
            for _ in range(9):
                readers.start_soon(read)
        assert 0 < len(timed_out_at) < 9
        await trio.sleep_until(trio.current_time() + 10)
        assert await servers.call(b"k", ["GET", "k"]) == [b"OK"]
        servers.links.close()


async def test_closing_server_link_fails_pending_call_with_link_lost_error(
    autojump_clock: trio.testing.MockClock,
) -> None:
    link = ServerLink(Address("slow", 6379), SlowWire(), KeyWatches(), max_ping_checks=99)

    async def end_soon() -> None:
        await trio.sleep_until(trio.current_time() + 1)
        link.close()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(link.run)
        tasks.start_soon(end_soon)
        with pytest.raises(LinkLostError):
            await link.call(["GET", "k"])


async def test_failure_of_parallel_cache_requests_raises_single_unavailable_error() -> None:
    async with Cache("redis://127.0.0.1:1", timeout="10ms") as cache:
        with pytest.raises(UnavailableError):
            await cache.counter("views", parts=3).get()


async def test_cached_function_returns_value_despite_busy_script_error() -> None:
    with LocalCluster(1, 0, seed=1) as cluster:
        cluster.inject_error("BUSY It is running a script", key="busy:1")
        async with Cache(cluster.url, timeout="1m") as cache:
            value = cache.of("busy:{id}", ttl="1h")(identity)
            assert await value(1) == 1


async def test_cached_function_returns_value_when_server_is_out_of_memory() -> None:
    with start_clustrio("--maxmemory", "1", "--maxmemory-policy", "noeviction") as server:
        async with Cache(f"redis://127.0.0.1:{server.port}") as cache:
            value = cache.of("k:{id}", ttl="1h")(identity)
            assert await value(1) == 1


async def test_cache_raises_server_error_for_wrong_password() -> None:
    with start_clustrio() as server:
        with client_of(server) as client:
            client.call("CONFIG", "SET", "requirepass", "right")
        async with Cache(f"redis://:wrong@127.0.0.1:{server.port}") as cache:
            value = cache.of("k:{id}", ttl="1h")(identity)
            with pytest.raises(ServerError, match="WRONGPASS"):
                await value(1)
        async with Cache(f"redis://:right@127.0.0.1:{server.port}") as cache:
            assert await cache.of("k:{id}", ttl="1h")(identity)(1) == 1


class DelayedWaitLink:
    """A fake connection on which WAIT doesn't return until `may_answer` is set."""

    def __init__(self) -> None:
        self.wait_command_lock = anyio.Lock()
        self.may_answer = trio.Event()

    async def call(self, command: Command) -> list[Reply]:
        await self.may_answer.wait()
        return [1]


async def test_cancelled_caller_does_not_abort_wait_command_shared_with_others() -> None:
    link = DelayedWaitLink()
    counts = []
    scopes = [trio.CancelScope() for _ in range(4)]
    async with anyio.create_task_group() as tasks:
        servers = ServerConnections(tasks, ["redis://shared"], 1.0, KeyWatches())

        async def ask(scope: trio.CancelScope) -> None:
            with scope:
                counts.append(await servers._replica_acks.wait(cast("ServerLink", link), 1))

        for scope in scopes:
            tasks.start_soon(ask, scope)
            await trio.testing.wait_all_tasks_blocked()
        # This caller is waiting for the first WAIT to finish, and would then send the next one on
        # behalf of the others.
        scopes[1].cancel()
        link.may_answer.set()
    assert counts == [1, 1, 1]


async def test_cache_switches_to_next_server_after_call_to_frozen_one_times_out(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    class Wire(FakeWire):
        is_frozen = False

        def send(self, data: bytes) -> None:
            if not self.is_frozen:
                self.queue_reply(b"+OK\r\n" * data.count(b"*"))

    async def connected(host: str, port: int, tls: object) -> Wire:
        wire = Wire()
        wire.is_frozen = host == "frozen"
        return wire

    monkeypatch.setattr(links, "connect_tcp", connected)
    async with anyio.create_task_group() as tasks:
        servers = ServerConnections(
            tasks, ["redis://frozen", "redis://successor"], 2.0, KeyWatches()
        )
        try:
            with pytest.raises(UnavailableError):
                await servers.call(b"k", ["DEL", "k"])
            await servers.failed_shards.wait_for_recovery(b"k")
            assert await servers.call(b"k", ["DEL", "k"]) == [b"OK"]
        finally:
            servers.links.close()


class FreezingWire(FakeWire):
    """A connection to a server that is frozen for the first ten seconds."""

    def send(self, data: bytes) -> None:
        self.queue_reply(b"+OK\r\n" * data.count(b"*"), after_s=max(0, 10 - trio.current_time()))


@pytest.mark.parametrize(("deadline_s", "total_wait_s"), [(60, 2), (0.5, 2.5)])
async def test_callers_only_wait_until_outage_is_detected(
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: trio.testing.MockClock,
    deadline_s: float,
    total_wait_s: float,
) -> None:
    FreezingWire.install(monkeypatch)
    async with Cache("redis://frozen") as cache:
        waited_s = 0.0
        while (started_at := trio.current_time()) < 9.9:
            with trio.move_on_after(deadline_s), pytest.raises(UnavailableError):
                await cache.invalidate("k")
            waited_s += trio.current_time() - started_at
            await trio.sleep_until(trio.current_time() + 0.15)
        assert 1.9 < waited_s <= total_wait_s
        await trio.sleep_until(10.5)
        assert not cache._cache_state.store._pending_invalidations.commands
        await cache.invalidate("k")


async def test_outage_only_remembers_a_limited_number_of_failed_loads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(single_flight, "_FAILING_KEYS_MAX", 5)
    async with Cache("redis://127.0.0.1:1", timeout="10ms") as cache:

        @cache.of("k:{id}")
        async def value(id: int) -> int:
            raise LookupError(id)

        for id in range(20):
            with pytest.raises(LookupError):
                await value(id)
        assert 0 < len(calls_of(value).fills.outage_failures._by_key) <= 5


async def test_outage_keeps_load_limit_and_leaves_no_task_per_failed_lock() -> None:
    started = list[int]()
    may_finish = trio.Event()
    async with Cache("redis://127.0.0.1:1", timeout="10ms") as cache:

        @cache.of("k:{id}", max_concurrent_loads=3)
        async def value(id: int) -> int:
            started.append(id)
            await may_finish.wait()
            return id

        async with trio.open_nursery() as nursery:
            nursery.start_soon(value.get_many, range(20))
            await wait_until(lambda: value.stats.loads == 20)
            await trio.testing.wait_all_tasks_blocked()
            assert len(started) == 3
            may_finish.set()
        for _ in range(200):
            with pytest.raises(UnavailableError):
                await cache.lock("job").__aenter__()
        assert trio.lowlevel.current_statistics().tasks_living < 100


async def test_retry_on_healthy_shard_avoids_frozen_node() -> None:
    with LocalCluster(3, 0, seed=1, node_timeout_ms=120_000) as cluster:
        async with Cache(cluster.url) as cache:
            await cache.set("a", 1)
            cluster.pause(cluster.primary_of("b"))
            assert await cache.get("b") is None
            # A new slot map makes the frozen node the first choice again.
            (servers,) = cache._cache_state.store._servers.values()
            await servers._poll_slot_map()
            with cluster.inject_error("LOADING", key="a"):
                assert await cache.get("a") == 1


async def test_call_to_failed_shard_lets_other_tasks_run() -> None:
    async with Cache("redis://127.0.0.1:1", timeout="10ms") as cache:
        await cache.get("k")
        with trio.testing.assert_checkpoints():
            await cache.get("k")
        with trio.testing.assert_checkpoints(), pytest.raises(UnavailableError):
            await cache.lock("job").__aenter__()


def test_hits_resume_in_loop_that_only_runs_during_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    with Server() as server, asyncio.Runner() as runner:
        cache = Cache(server.url)
        real_time = runner.get_loop().time
        paused_s = 0
        monkeypatch.setattr(runner.get_loop(), "time", lambda: real_time() + paused_s)
        runner.run(cache.set("k", 1))
        server.disconnect()
        assert runner.run(cache.get("k")) is None
        server.heal()
        while runner.run(cache.get("k")) is None:
            paused_s += 3
            assert paused_s < 600


FORK_DURING_OUTAGE = """
import os, sys, clustrio

cache = clustrio.Cache(sys.argv[1], timeout="1s")
value = cache.of("k:{id}")(lambda id: id)
assert "unavailable" in value.explain(1)[1]
if os.fork():
    # Exit with a probe that is still running.
    clustrio.Cache("redis://127.0.0.1:1", timeout="10ms").blocking.get("k")
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
print(value.explain(1)[1], flush=True)
while not value.stats.hits:
    value(1)
"""


@pytest.mark.posix
def test_child_forked_during_outage_resumes_hits_and_exits() -> None:
    with Server() as server:
        server.disconnect()
        command = [sys.executable, "-c", FORK_DURING_OUTAGE, server.url]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            origin = process.stdout.readline()
            server.heal()
            assert b"unavailable" in origin
            assert process.wait(120) == 0


def test_async_lock_and_rate_limit_point_synchronous_code_to_blocking_api() -> None:
    cache: Any = Cache("memory:")
    limit = cache.rate_limit("api", "1/h")
    with pytest.raises(TypeError, match=r"cache\.blocking\.rate_limit"):
        bool(limit("ann"))
    with pytest.raises(TypeError, match=r"cache\.blocking\.rate_limit"):
        _ = limit("ann").is_allowed
    with pytest.raises(TypeError, match=r"cache\.blocking\.lock"), cache.lock("job"):
        pytest.fail("the block ran without the lock")
    assert asyncio.run(limit("ann"))
    assert not trio.run(limit, "ann")
