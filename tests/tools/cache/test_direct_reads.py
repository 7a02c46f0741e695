"""Tests for hits that are served in the calling thread, and for batches."""

import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from clustrio import Cache, LocalCluster, Server, UnavailableError
from clustrio.slots.hashing import key_slot
from clustrio.tools.cache.backends.object_store import ObjectStore
from clustrio.tools.cache.connections import direct_reads
from clustrio.tools.cache.connections.links import ServerLink
from clustrio.tools.cache.functions.background_loop import BackgroundLoop
from clustrio.tools.local.ports import reserve_port

from ...support.servers import start_clustrio
from ...support.tls import Certificates
from ...support.waiting import LONG_NODE_TIMEOUT_MS, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.ci_cases("cluster*", "redis*")]

#: Takes a call and its expected result, and repeats it until the event loop isn't involved.
UntilDirect = Callable[[Callable[[], object], object], None]


@pytest.fixture
def until_direct(monkeypatch: pytest.MonkeyPatch) -> UntilDirect:
    calls = list[object]()
    call = BackgroundLoop.call

    def record(*args: Any, **options: Any) -> object:
        calls.append(args)
        return call(*args, **options)

    def is_direct(read: Callable[[], object], expected: object) -> bool:
        calls.clear()
        assert read() == expected
        return not calls

    monkeypatch.setattr(BackgroundLoop, "call", record)
    return lambda read, expected: wait_for(partial(is_direct, read, expected))


@pytest.fixture
def server_url() -> Iterator[str]:
    with start_clustrio() as server:
        yield f"redis://127.0.0.1:{server.port}"


def connections_to(url: str) -> int:
    port = int(url.rpartition(":")[2])
    return sum(each.raddr[1:] == (port,) for each in psutil.Process().net_connections())


def test_hits_are_served_in_the_calling_thread_and_see_every_invalidation(
    url: str, until_direct: UntilDirect
) -> None:
    rows = dict.fromkeys(range(20), 0)
    with Cache(url, timeout="1m") as cache, Cache(url, timeout="1m") as other:
        value = cache.of("direct:{id}", tags=["direct", "direct {id}"])(lambda id: rows[id])
        for invalidate, key in (
            (other.blocking.invalidate, "direct:7"),
            (other.blocking.invalidate_tag, "direct 7"),
            (other.blocking.invalidate_tag, "direct"),
        ):
            until_direct(lambda: value(7), rows[7])
            until_direct(lambda: value.get_many(rows), rows)
            rows[7] += 1
            invalidate(key)
        # A load that closely follows a tag's invalidation isn't stored if the server replies late.
        until_direct(lambda: value(7), 3)
        hits = value.stats.hits
        until_direct(lambda: value.explain(7)[1][:5], "fresh")
        assert value.stats.hits > hits
        cache.blocking.set("direct plain", None)
        until_direct(lambda: cache.blocking.get("direct plain", "missing"), None)
        cache.enabled = False
        assert "disabled" in value.explain(7)[1]
        assert cache.blocking.get("direct plain", "missing") == "missing"


def test_direct_hits_work_with_tls_password_and_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, until_direct: UntilDirect
) -> None:
    certificates = Certificates(tmp_path)
    reserved = reserve_port()
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates.ca))
    options = dict(line.split(" ", 1) for line in certificates.lines())
    options |= {"tls-port": str(reserved.port), "tls-auth-clients": "no", "requirepass": "secret"}
    try:
        with (
            Server(options=options),
            Cache(f"rediss://:secret@localhost:{reserved.port}/3", timeout="1m") as cache,
        ):
            value = cache.of("k:{size}")(lambda size: "x" * size)
            until_direct(lambda: value(200_000), "x" * 200_000)
    finally:
        reserved.release()


def test_direct_hit_starts_early_refresh_with_callers_context_and_never_serves_stale_value(
    server_url: str,
) -> None:
    language = ContextVar("language", default="none")
    loads = list[tuple[str, int]]()

    def load(id: int) -> int:
        loads.append((language.get(), threading.get_ident()))
        # An instant load is never refreshed early.
        ends_at = time.monotonic() + 0.002
        wait_for(lambda: time.monotonic() > ends_at)
        return len(loads)

    with Cache(server_url, timeout="1m") as cache:
        early = cache.of("early:{id}", early_refresh=1e12)(load)
        early(1)
        language.set("de")
        wait_for(lambda: early(1) > 1)
        assert loads[1][0] == "de"
        assert loads[1][1] != threading.get_ident()
        stale = cache.of("stale:{id}", ttl=0, stale="1h", soft_timeout="1m")(load)
        assert stale(1) < stale(1)


def test_threads_get_their_own_replies_and_connections_are_bounded_and_closed(
    server_url: str, until_direct: UntilDirect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct_reads, "_CONNECTIONS_MAX", 3)
    with Cache(server_url, timeout="1m") as cache, ThreadPoolExecutor(20) as pool:
        value = cache.of("k:{id}")(lambda id: id)
        ids = [*range(50)] * 20
        assert [*pool.map(value, ids)] == ids
        until_direct(lambda: value(1), 1)
        assert 2 <= connections_to(server_url) <= 4
    assert connections_to(server_url) == 0


def test_interrupted_read_does_not_leave_its_reply_for_the_next_one(
    server_url: str, until_direct: UntilDirect, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with Cache(server_url, timeout="1m") as cache:
        value = cache.of("k:{id}")(lambda id: id)
        value(2)
        until_direct(lambda: value(1), 1)
        with monkeypatch.context() as patch:
            patch.setattr(direct_reads._Connection, "receive", interrupt)
            with pytest.raises(KeyboardInterrupt):
                wait_for(lambda: not value(1))
        until_direct(lambda: value(2), 2)


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_connection_that_an_interrupted_read_has_lost_is_replaced(
    server_url: str, until_direct: UntilDirect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct_reads, "_CONNECTIONS_MAX", 1)
    with Cache(server_url, timeout="1m") as cache:
        value = cache.of("k:{id}")(lambda id: id)
        until_direct(lambda: value(1), 1)
        with monkeypatch.context() as patch:
            patch.setattr(direct_reads.DirectConnections, "release", lambda *_: None)
            value(1)
        until_direct(lambda: value(1), 1)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.posix
def test_forked_child_closes_inherited_direct_connections_and_opens_its_own(
    server_url: str, until_direct: UntilDirect
) -> None:
    with Cache(server_url, timeout="1m") as cache:
        value = cache.of("k:{id}")(lambda id: id)
        until_direct(lambda: value(1), 1)
        inherited = connections_to(server_url)
        if not (child := os.fork()):
            try:
                assert connections_to(server_url) == inherited - 1
                assert {value(2) for _ in range(300)} == {2}
                os._exit(0)
            finally:
                os._exit(1)
        assert {value(1) for _ in range(300)} == {1}
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize("is_batch", [False, True])
def test_hung_server_costs_each_thread_one_slow_call(
    until_direct: UntilDirect, is_batch: bool
) -> None:
    def count_slow_calls(_: object) -> int:
        count = 0
        for _ in range(10):
            with pytest.raises(UnavailableError) as raised:
                read()
            count += "no server responded within" in str(raised.value)
        return count

    with Server() as server, ThreadPoolExecutor(4) as pool:
        store = ObjectStore([server.url], "test", "secret", timeout_s=1)
        read = partial(store.get_many, ["a", "b"] if is_batch else ["a"])
        until_direct(read, {})
        with server.pause():
            assert max(pool.map(count_slow_calls, range(4))) == 1
        store._loop.stop()


def test_batches_take_one_request_per_node_and_follow_redirects(
    until_direct: UntilDirect, monkeypatch: pytest.MonkeyPatch
) -> None:
    batches = list[int]()
    call = ServerLink.call

    async def record(link: ServerLink, *commands: Any) -> Any:
        batches.extend([len(commands)] * (commands[0][0] == "SET"))
        return await call(link, *commands)

    def takes_three_batches() -> bool:
        batches.clear()
        store.set_many(objects, None)
        return len(batches) == 3 and sum(batches) == 100

    monkeypatch.setattr(ServerLink, "call", record)
    objects = {f"k{number}": number for number in range(100)}
    with LocalCluster(3, 0, seed=1, node_timeout_ms=LONG_NODE_TIMEOUT_MS) as cluster:
        store = ObjectStore([cluster.url], "test", "secret", timeout_s=60)
        wait_for(takes_three_batches)
        until_direct(lambda: store.get_many([*objects]), objects)
        slots = {key_slot(f"test:k{number}".encode()) for number in range(10)}
        cluster.migrate(slots, to=1)
        until_direct(lambda: store.get_many([*objects]), objects)
        cluster.migrate(slots, to=2)
        store.delete_many(objects)
        assert store.get_many([*objects]) == {}
        store._loop.stop()
