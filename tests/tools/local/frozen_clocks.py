"""Embedded servers under freezegun and time-machine. `test_frozen_clocks.py` runs these tests."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import freezegun
import pytest
import time_machine

from clustrio import Cache, LocalCluster, Server
from clustrio.node.platforms import clocks
from clustrio.node.runtime.system import clock
from clustrio.tests.support.waiting import GENEROUS_TIMEOUT_S
from clustrio.tools.common.polling import poll_until
from clustrio.tools.local.suite_server import set_following_frozen_time, suite_server

PAST_S: Final = 1_577_836_800
FUTURE_S: Final = 4_102_444_800

#: Freezes the clock at a Unix time, and provides a function that moves it by some seconds.
Freeze = Callable[[int], AbstractContextManager[Callable[[float], object]]]


@contextmanager
def freeze_with_freezegun(at_s: int) -> Iterator[Callable[[float], object]]:
    with freezegun.freeze_time(datetime.fromtimestamp(at_s, UTC)) as frozen:
        yield frozen.tick


@contextmanager
def freeze_with_time_machine(at_s: int) -> Iterator[Callable[[float], object]]:
    with time_machine.travel(at_s, tick=False) as traveller:
        yield traveller.shift


@pytest.fixture(
    params=[freeze_with_freezegun, freeze_with_time_machine], ids=["freezegun", "time-machine"]
)
def freeze(request: pytest.FixtureRequest) -> Freeze:
    chosen: Freeze = request.param
    return chosen


@pytest.fixture
def server() -> Iterator[Server]:
    with Server() as server:
        yield server


def wait_for(condition: Callable[[], object]) -> None:
    """Wait for a condition, with a timeout that also works while time is frozen."""

    def check_timeout(reason: str, elapsed_s: float) -> None:
        assert elapsed_s < GENEROUS_TIMEOUT_S, reason

    poll_until(lambda: "" if condition() else "still not true", check_timeout)


@pytest.mark.parametrize("at_s", [PAST_S, FUTURE_S])
def test_keys_expire_by_the_frozen_clock(server: Server, freeze: Freeze, at_s: int) -> None:
    client = server.client(socket_timeout=GENEROUS_TIMEOUT_S)
    with freeze(at_s) as tick:
        assert client.time() == (at_s, 0)
        assert client.xadd("stream", {"a": 1}) == b"%d-0" % (at_s * 1000)
        client.set("code", 1, ex=60)
        client.set("unread", 1, ex=60)
        client.set("session", 1)
        client.expireat("session", at_s + 3600)
        tick(59.999)
        assert client.pttl("code") == 1
        tick(1.001)
        assert client.get("code") is None
        assert client.ttl("session") == 3600 - 61
        wait_for(lambda: client.dbsize() == 2)
        server.advance_clock(3600)
        assert client.get("session") is None


@pytest.mark.parametrize("at_s", [PAST_S, FUTURE_S])
def test_server_timeouts_fire_while_clock_is_frozen_and_afterward(
    server: Server, freeze: Freeze, at_s: int
) -> None:
    client = server.client(socket_timeout=GENEROUS_TIMEOUT_S)

    def wait_in_every_way() -> None:
        assert client.blpop(["queue"], timeout=0.01) is None
        assert client.wait(1, 10) == 0
        client.client_pause(10)
        assert client.set("key", 1)
        assert 0 <= client.info("server")["uptime_in_seconds"] < 3600

    with freeze(at_s):
        wait_in_every_way()
    wait_in_every_way()


def test_clock_jump_does_not_time_out_idle_or_blocked_clients(
    server: Server, freeze: Freeze
) -> None:
    client, idle, blocked = (server.client(socket_timeout=GENEROUS_TIMEOUT_S) for _ in range(3))
    client.config_set("timeout", 3600)
    idle_id = idle.client_id()
    connection = blocked.connection_pool.get_connection()
    connection.send_command("BLPOP", "queue", 3600)  # type: ignore[no-untyped-call]
    wait_for(lambda: client.info("clients")["blocked_clients"])
    with freeze(FUTURE_S):
        # This timeout proves that the server's timer has run since the jump.
        assert client.blpop(["other"], timeout=0.01) is None
        client.rpush("queue", "job")
        assert connection.read_response() == [b"queue", b"job"]
        assert idle.client_id() == idle_id


def test_ttl_survives_server_restart_under_frozen_clock(freeze: Freeze, tmp_path: Path) -> None:
    with freeze(PAST_S):
        with Server(tmp_path) as server:
            server.client().set("code", 1, ex=60)
        with Server(tmp_path) as server:
            assert server.client().ttl("code") == 60


def test_cluster_replicates_and_fails_over_under_frozen_clock(freeze: Freeze) -> None:
    cluster = LocalCluster(primaries=3, replicas=1, mode="threads", node_timeout_ms=5000)
    with freeze(PAST_S) as tick, cluster:
        primary = cluster.primary_of("code")
        tick(86_400)
        primary.call("SET", "code", 1, "EX", 60)
        wait_for(lambda: sum(node.call("DBSIZE") == 1 for node in cluster.nodes) == 2)
        cluster.wait_for_failover(primary.kill(), GENEROUS_TIMEOUT_S)
        cluster.wait_for_ok(GENEROUS_TIMEOUT_S)
        assert cluster.primary_of("code").call("EXPIRETIME", "code") == PAST_S + 86_460


def test_suite_wide_server_ignores_frozen_clock(freeze: Freeze) -> None:
    with suite_server(0, {}) as server:
        set_following_frozen_time(server, is_on=False)
        client = server.client(socket_timeout=GENEROUS_TIMEOUT_S)
        with freeze(PAST_S):
            assert client.blpop(["queue"], timeout=0.01) is None
            assert client.time()[0] > PAST_S


@pytest.fixture(params=["server", "memory"])
def cache(request: pytest.FixtureRequest) -> Iterator[Cache]:
    url = "memory:" if request.param == "memory" else request.getfixturevalue("server").url
    with Cache(url, timeout=GENEROUS_TIMEOUT_S) as cache:
        yield cache


def test_cached_values_expire_by_the_frozen_clock(cache: Cache, freeze: Freeze) -> None:
    @cache.of(ttl=60, early_refresh=0)
    def now(id: int) -> float:
        return time.time()

    now(0)
    with freeze(PAST_S) as tick:
        assert now(1) == PAST_S
        tick(30)
        assert now(1) == PAST_S
        tick(31)
        assert now(1) == PAST_S + 61


def test_tagged_values_are_cached_again_after_invalidation_under_frozen_clock(
    cache: Cache, freeze: Freeze
) -> None:
    @cache.of(ttl=60, tags=["tag"], early_refresh=0)
    def count() -> int:
        if count.stats.loads == 1:
            cache.blocking.invalidate_tag("tag")
        return count.stats.loads

    with freeze(PAST_S):
        assert [count(), count(), count()] == [1, 2, 2]
        cache.blocking.invalidate_tag("tag")
        assert [count(), count()] == [3, 3]


def test_cache_timeouts_fire_under_frozen_clock(freeze: Freeze) -> None:
    with Cache("unix:///nonexistent/socket", timeout="10ms") as cache, freeze(PAST_S):

        @cache.of
        def price(id: int) -> int:
            return id

        price.load_many(lambda ids: dict.fromkeys(ids, 5))
        assert price.get_many([1, 2]) == {1: 5, 2: 5}


def test_server_clock_tolerates_index_error_while_time_freeze_is_ending(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def half_stopped() -> int:
        raise IndexError

    before_us = clock.unix_time_us()
    monkeypatch.setattr(clocks, "unix_time_ns", half_stopped)
    assert before_us <= clock.unix_time_us() <= time.time_ns() // 1000 + 1


def test_clustrio_works_if_imported_while_freezegun_is_active() -> None:
    program = """if True:
        import freezegun
        with freezegun.freeze_time("2020-01-01"):
            import clustrio
            client = clustrio.Server().start().client(socket_timeout=120)
            assert client.time() == (1577836800, 0)
            assert client.blpop("queue", 0.01) is None
        assert client.time()[0] > 1577836800
        assert client.blpop("queue", 0.01) is None
    """
    subprocess.run([sys.executable, "-c", program], check=True)


def test_injected_faults_can_be_undone_under_frozen_clock(server: Server, freeze: Freeze) -> None:
    client = server.client(socket_timeout=GENEROUS_TIMEOUT_S, retry=None)
    with freeze(PAST_S):
        with server.slow(5):
            assert client.ping()
        with server.disconnect(), server.pause():
            pass
        server.restart()
        # Use a new connection, because the relay may still be closing the old one.
        assert server.client(socket_timeout=GENEROUS_TIMEOUT_S, retry=None).time()[0] == PAST_S
