"""A bug in code that serves one client must close that client's connection without crashing the
node.
"""

import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, NoReturn

import pytest
import trio

from clustrio.node.cluster_client.topology import Topology
from clustrio.node.config import Config
from clustrio.node.migration.key_by_key.transfers import KeyTransfers
from clustrio.node.runtime.clients.containment import FATAL_BUGS_ENV_VAR
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.clients.tls_handshakes import TlsHandshakeQueue
from clustrio.node.runtime.extensions.work import ExtensionJobRunner
from clustrio.node.runtime.forwarding import forwarding
from clustrio.node.runtime.forwarding.relaying import Relay
from clustrio.node.runtime.http.connection import HttpConnection
from clustrio.node.runtime.migration.key_transfer import KeySender
from clustrio.node.runtime.server import Server
from clustrio.node.runtime.system.log import RedisLog
from clustrio.tools.admin.connection import ConnectionOptions
from clustrio.tools.local.cluster import THREADS_MODE, LocalCluster
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.reuse import find_crash
from clustrio.tools.local.shape import NO_FAST_FAILOVER
from clustrio.tools.proxy.pubsub import ChannelListener
from clustrio.tools.proxy.server import open_proxy

from ...support.raw import simple
from ...support.servers import client_of
from ...support.tls import Certificates
from ...support.trio_server import open_server
from ...support.waiting import wait_for
from .test_tls import make_client_hello

INJECTED_ERROR = "ZeroDivisionError: planted"
#: The keys `a` and `b` belong to the second and the first of two nodes.
FORWARDED_COMMAND = ("SET", "a", 1)
MIGRATE = ("MIGRATE", "127.0.0.1", 1, "b", 0, 60_000)


def raise_injected_error(*_: object, **__: object) -> NoReturn:
    raise ZeroDivisionError("planted")


@pytest.fixture(autouse=True)
def _disable_fatal_bugs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(FATAL_BUGS_ENV_VAR)


def new_cluster() -> LocalCluster:
    options = {"cluster-forward": "yes"}
    return LocalCluster(
        2,
        0,
        mode=THREADS_MODE,
        node_timeout_ms=60_000,
        like_redis=False,
        options={**NO_FAST_FAILOVER, **options},
    )


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with new_cluster() as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("place", "name", "words"),
    [
        (forwarding.Forwarder, "_next_remote_requests", ("BITCOUNT", "{a}", 0, 1)),
        (forwarding.Forwarder, "_send_until_answered", ("DBSIZE",)),
        (forwarding, "resume_client", ("MGET", "a", "b")),
        (Relay, "_send_batch_to_node", FORWARDED_COMMAND),
        (Relay, "_record_replies", FORWARDED_COMMAND),
        (ExtensionJobRunner, "_call_node", ("TS.QUERYINDEX", "a=b")),
    ],
)
def test_bug_in_forwarding_closes_only_affected_connection(
    cluster: LocalCluster, place: object, name: str, words: tuple[Any, ...]
) -> None:
    node = cluster.nodes[0]
    logged = node.log().count(INJECTED_ERROR)
    with closing(client_of(node)) as victim, closing(client_of(node)) as other:
        other.call(*FORWARDED_COMMAND)
        if place is Relay:
            victim.call(*FORWARDED_COMMAND)  # It only uses links that exist.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(place, name, raise_injected_error)
            with pytest.raises(ConnectionError):
                victim.call(*words)
        assert other.call(*FORWARDED_COMMAND) == simple("OK")
        assert not other.call(*words).is_error
    assert node.log().count(INJECTED_ERROR) > logged


def test_bug_during_migrate_leaves_no_key_locked(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(KeySender, "_attempt_transfer", raise_injected_error)
    with closing(client_of(cluster.nodes[0])) as client:
        client.call("SET", "b", 1)
        assert client.call(*MIGRATE).text.startswith(b"IOERR")
        assert client.call("INCR", "b").number == 2


@pytest.mark.slow
@pytest.mark.parametrize("case", ["deleting migrated keys", "a pass in a task", "in the tests"])
def test_uncontained_bugs_crash_node_with_logged_error(
    case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(new_cluster().start()) as cluster, closing(client_of(cluster.nodes[0])) as client:
        client.call("SET", "b", 1)
        args: tuple[Any, ...] = ("DBSIZE",)
        if case == "deleting migrated keys":
            monkeypatch.setattr(KeyTransfers, "_delete_confirmed_and_reply", raise_injected_error)
            args = MIGRATE
        elif case == "a pass in a task":
            serve = DataPlane.run_one_pass

            def serve_with_bug(plane: DataPlane, events: list[tuple[int, int]]) -> None:
                with pytest.MonkeyPatch.context() as patch:
                    patch.setattr(plane, "_finish_pass_in_python", raise_injected_error)
                    serve(plane, events)

            monkeypatch.setattr(DataPlane, "run_one_pass", serve_with_bug)
        else:
            monkeypatch.setenv(FATAL_BUGS_ENV_VAR, "1")
            monkeypatch.setattr(forwarding, "resume_client", raise_injected_error)
        client.send(*args)
        wait_for(lambda: find_crash(cluster))
        assert "The node failed" in cluster.nodes[0].log()
        assert INJECTED_ERROR in cluster.nodes[0].log()


# --- other ports, and the proxy ------------------------------------------------------------------


@asynccontextmanager
async def running(server: Server) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        yield
        server.request_stop()


async def first_reply(port: int, request: bytes) -> bytes:
    """Send a request and return the first bytes of the reply, which are empty if the server closes
    the connection.
    """
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(request)
        try:
            return bytes(await stream.receive_some())
        except trio.BrokenResourceError:
            return b""


async def assert_bug_closes_only_connection(
    server: Server, port: int, request: bytes, patch_target: type, name: str
) -> None:
    async with running(server):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(patch_target, name, raise_injected_error)
            assert await first_reply(port, request) == b""
        assert await first_reply(port, request) != b""


@pytest.mark.parametrize(
    ("place", "name"),
    [
        (HttpConnection, "_answer"),
        (TlsHandshakeQueue, "_start_step"),
        (ssl.SSLObject, "do_handshake"),
    ],
)
def test_bug_on_http_or_tls_port_closes_only_that_connection(
    tmp_path: Path, place: type, name: str
) -> None:
    reserved = reserve_port()
    certificates = Certificates(tmp_path)
    directive = "tls-port"
    request = make_client_hello(certificates.client_context())
    if place is HttpConnection:
        directive = "http-port"
        request = b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n"
    config = Config()
    own = "port 0\nbind 127.0.0.1\nsave ''"
    config.load("\n".join((own, f"{directive} {reserved.port}", *certificates.lines())))
    server = open_server(config, RedisLog(str(tmp_path / "log")), tmp_path)
    trio.run(assert_bug_closes_only_connection, server, reserved.port, request, place, name)
    reserved.release()
    assert INJECTED_ERROR in (tmp_path / "log").read_text()


@pytest.mark.parametrize(
    ("place", "name", "line"),
    [
        (forwarding, "resume_client", b"GET a\r\n"),
        (ChannelListener, "_handle_push", b"SUBSCRIBE news\r\n"),
    ],
)
def test_bug_in_proxy_closes_only_that_connection(
    cluster: LocalCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    place: type,
    name: str,
    line: bytes,
) -> None:
    monkeypatch.chdir(tmp_path)
    topology = Topology([("127.0.0.1", cluster.nodes[0].port)])
    server = open_proxy(0, topology, 1, ConnectionOptions(), str(tmp_path), None)
    trio.run(
        assert_bug_closes_only_connection,
        server,
        server.listeners[0].getsockname()[1],
        line,
        place,
        name,
    )
