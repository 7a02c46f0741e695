"""A bug in code that serves one client ends that client's connection, and not the node."""

import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, NoReturn

import pytest
import trio

from clustrio.node.client.topology import Topology
from clustrio.node.config import Config
from clustrio.node.migration.transfers import KeyTransfers
from clustrio.node.runtime.clients.containment import FATAL_BUGS_VARIABLE
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.clients.tls_handshakes import Handshakes
from clustrio.node.runtime.cluster.key_transfer import KeySender
from clustrio.node.runtime.extensions.work import ExtensionWork
from clustrio.node.runtime.forwarding import forwarding
from clustrio.node.runtime.forwarding.relaying import Relay
from clustrio.node.runtime.http.connection import HttpConnection
from clustrio.node.runtime.server import Server
from clustrio.node.runtime.system.log import RedisLog
from clustrio.tools.admin.connection import Access
from clustrio.tools.local.cluster import THREADS, LocalCluster
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.proxy.pubsub import ChannelListener
from clustrio.tools.proxy.server import open_proxy

from ...support.raw import simple
from ...support.servers import client_of
from ...support.waiting import wait_for
from .test_server import open_server
from .test_tls import Certificates, first_hello

PLANTED = "ZeroDivisionError: planted"
#: The keys `a` and `b` belong to the second and the first of two nodes.
FORWARDED = ("SET", "a", 1)
MIGRATE = ("MIGRATE", "127.0.0.1", 1, "b", 0, 60_000)


def bug(*_: object, **__: object) -> NoReturn:
    raise ZeroDivisionError("planted")


@pytest.fixture(autouse=True)
def _as_in_production(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(FATAL_BUGS_VARIABLE)


def new_cluster() -> LocalCluster:
    options = {"cluster-forward": "yes"}
    return LocalCluster(2, 0, mode=THREADS, node_timeout_ms=60_000, options=options)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with new_cluster() as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("place", "name", "words"),
    [
        (forwarding.Forwarder, "_following", ("BITCOUNT", "{a}", 0, 1)),
        (forwarding.Forwarder, "_deliver", ("DBSIZE",)),
        (forwarding, "resume_client", ("MGET", "a", "b")),
        (Relay, "_send", FORWARDED),
        (Relay, "_note", FORWARDED),
        (ExtensionWork, "_call", ("TS.QUERYINDEX", "a=b")),
    ],
)
def test_a_bug_costs_one_connection(
    cluster: LocalCluster, place: object, name: str, words: tuple[Any, ...]
) -> None:
    node = cluster.nodes[0]
    logged = node.log().count(PLANTED)
    with closing(client_of(node)) as victim, closing(client_of(node)) as other:
        other.call(*FORWARDED)
        if place is Relay:
            victim.call(*FORWARDED)  # It only uses links that exist.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(place, name, bug)
            with pytest.raises(ConnectionError):
                victim.call(*words)
        assert other.call(*FORWARDED) == simple("OK")
        assert not other.call(*words).is_error
    assert node.log().count(PLANTED) > logged


def test_a_bug_in_a_transfer_leaves_no_key_locked(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(KeySender, "_attempt", bug)
    with closing(client_of(cluster.nodes[0])) as client:
        client.call("SET", "b", 1)
        assert client.call(*MIGRATE).text.startswith(b"IOERR")
        assert client.call("INCR", "b").number == 2


@pytest.mark.parametrize("case", ["deleting migrated keys", "a pass in a task", "in the tests"])
def test_other_bugs_end_the_node(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with new_cluster() as cluster, closing(client_of(cluster.nodes[0])) as client:
        client.call("SET", "b", 1)
        words: tuple[Any, ...] = ("DBSIZE",)
        if case == "deleting migrated keys":
            monkeypatch.setattr(KeyTransfers, "_settle", bug)
            words = MIGRATE
        elif case == "a pass in a task":
            serve = DataPlane.serve

            def serve_with_bug(plane: DataPlane, events: list[tuple[int, int]]) -> None:
                with pytest.MonkeyPatch.context() as patch:
                    patch.setattr(plane, "_complete", bug)
                    serve(plane, events)

            monkeypatch.setattr(DataPlane, "serve", serve_with_bug)
        else:
            monkeypatch.setenv(FATAL_BUGS_VARIABLE, "1")
            monkeypatch.setattr(forwarding, "resume_client", bug)
        client.send(*words)
        wait_for(lambda: "The node failed" in cluster.nodes[0].log())
        wait_for(lambda: PLANTED in cluster.nodes[0].log())


# --- other ports, and the proxy ------------------------------------------------------------------


@asynccontextmanager
async def running(server: Server) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        yield
        server.request_stop()


async def first_reply(port: int, request: bytes) -> bytes:
    """Empty if the server closes the connection."""
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(request)
        try:
            return bytes(await stream.receive_some())
        except trio.BrokenResourceError:
            return b""


async def check_survival(server: Server, port: int, request: bytes, place: type, name: str) -> None:
    async with running(server):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(place, name, bug)
            assert await first_reply(port, request) == b""
        assert await first_reply(port, request) != b""


@pytest.mark.parametrize(
    ("place", "name"),
    [(HttpConnection, "_answer"), (Handshakes, "_receive"), (ssl.SSLObject, "do_handshake")],
)
def test_bugs_at_other_ports(tmp_path: Path, place: type, name: str) -> None:
    reserved, certificates = reserve_port(), Certificates(tmp_path)
    directive, request = "tls-port", first_hello(certificates.client_context())
    if place is HttpConnection:
        directive, request = "http-port", b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n"
    config = Config()
    own = "port 0\nbind 127.0.0.1\nsave ''"
    config.load("\n".join((own, f"{directive} {reserved.port}", *certificates.lines())))
    server = open_server(config, RedisLog(str(tmp_path / "log")), tmp_path)
    trio.run(check_survival, server, reserved.port, request, place, name)
    reserved.release()
    assert PLANTED in (tmp_path / "log").read_text()


@pytest.mark.parametrize(
    ("place", "name", "line"),
    [
        (forwarding, "resume_client", b"GET a\r\n"),
        (ChannelListener, "_take", b"SUBSCRIBE news\r\n"),
    ],
)
def test_bugs_in_the_proxy(
    cluster: LocalCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    place: type,
    name: str,
    line: bytes,
) -> None:
    monkeypatch.chdir(tmp_path)
    topology = Topology([("127.0.0.1", cluster.nodes[0].port)])
    server = open_proxy(0, topology, 1, Access(), str(tmp_path), None)
    trio.run(check_survival, server, server.listeners[0].getsockname()[1], line, place, name)
