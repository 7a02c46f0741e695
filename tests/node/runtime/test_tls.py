"""Tests of TLS: certificate checks, data transfer, and the effect of bad handshakes on other
clients.
"""

import contextlib
import datetime
import shutil
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import redis
import trio
import trio.testing

from clustrio.node.config import Config
from clustrio.node.config.syntax import ConfigError
from clustrio.node.dispatch.request_stats import RequestStats
from clustrio.node.runtime.clients import tls_handshakes, tls_listener
from clustrio.node.runtime.server import Server
from clustrio.node.runtime.system.clock import update_clock
from clustrio.node.runtime.system.log import RedisLog
from clustrio.node.runtime.system.tls import TlsSetupError, make_contexts
from clustrio.tools.local.ports import reserve_port

from ...support import trio_server
from ...support.tls import Certificates, connect, running_tls_server
from ...support.trio_server import send_and_receive
from ...support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture
def port() -> Iterator[int]:
    reserved = reserve_port()
    yield reserved.port
    reserved.release()


def make_tls_config(certificates: Certificates, *lines: str) -> Config:
    config = Config()
    config.load("\n".join((*certificates.lines(), "tls-port 1", *lines)))
    return config


async def can_ping(port: int, context: ssl.SSLContext) -> bool:
    try:
        async with await connect(port, context) as stream:
            return await send_and_receive(stream, b"PING\r\n", 7) == b"+PONG\r\n"
    except trio.BrokenResourceError, OSError:
        return False


def make_client_hello(context: ssl.SSLContext) -> bytes:
    """Return the ClientHello message that starts a handshake."""
    outgoing = ssl.MemoryBIO()
    tls = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="127.0.0.1")
    with pytest.raises(ssl.SSLWantReadError):
        tls.do_handshake()
    return outgoing.read()


# --- data transfer --------------------------------------------------------------------------------


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_server_serves_tls_and_plaintext_clients(
    tmp_path: Path, certificates: Certificates, port: int, version: ssl.TLSVersion
) -> None:
    context = certificates.client_context(certificates.client)
    context.minimum_version = version
    context.maximum_version = version
    async with running_tls_server(tmp_path, certificates, port) as server:
        async with await connect(port, context) as stream:
            assert (
                await send_and_receive(stream, b"SET k v\r\nGET k\r\n", 12) == b"+OK\r\n$1\r\nv\r\n"
            )
            assert await send_and_receive(stream, b"QUIT\r\nPING\r\n", 100) == b"+OK\r\n"
        async with await trio_server.connect(tmp_path) as plain:
            assert await send_and_receive(plain, b"GET k\r\n", 7) == b"$1\r\nv\r\n"
        assert len(server.tls.handshake_queue) == 0


@pytest.mark.posix
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("last_request", [b"INCR n\r\n", b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n"])
async def test_close_notify_that_arrives_with_a_request_closes_the_connection(
    tmp_path: Path,
    certificates: Certificates,
    port: int,
    version: ssl.TLSVersion,
    last_request: bytes,
) -> None:
    context = certificates.client_context(certificates.client)
    context.minimum_version = version
    context.maximum_version = version
    async with (
        running_tls_server(tmp_path, certificates, port),
        await connect(port, context) as stream,
    ):
        assert isinstance(stream, trio.SSLStream)
        assert await send_and_receive(stream, b"PING\r\n", 7) == b"+PONG\r\n"
        tls = stream._ssl_object
        transport = stream.transport_stream
        tls.write(last_request)
        with contextlib.suppress(ssl.SSLWantReadError):
            tls.unwrap()
        await transport.send_all(stream._outgoing.read())
        with trio.fail_after(20):
            async for ciphertext in transport:
                stream._incoming.write(ciphertext)
        assert tls.read() == b":1\r\n"


async def test_new_tls_client_can_kill_a_busy_script(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    context = certificates.client_context(certificates.client)

    async def run_and_kill_script() -> None:
        async with await connect(port, context) as busy, await connect(port, context) as spare:
            assert await send_and_receive(spare, b"PING\r\n", 7) == b"+PONG\r\n"
            await busy.send_all(b'EVAL "while true do end" 0\r\n')
            try:
                with trio.fail_after(20):
                    while await send_and_receive(spare, b"PING\r\n", 7) == b"+PONG\r\n":
                        pass
                    async with await connect(port, context) as new:
                        assert await send_and_receive(new, b"SCRIPT KILL\r\n", 5) == b"+OK\r\n"
            finally:
                await spare.send_all(b"SCRIPT KILL\r\n")  # A failure must not hang the test.
                assert b"Script killed" in await busy.receive_some()

    async with running_tls_server(tmp_path, certificates, port, "busy-reply-threshold 1"):
        # The script blocks this thread's event loop.
        await trio.to_thread.run_sync(lambda: trio.run(run_and_kill_script))


async def test_large_value_round_trips_over_tls(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    value = bytes(range(256)) * 20_000
    expected = b"$%d\r\n%b\r\n" % (len(value), value)
    context = certificates.client_context(certificates.client)
    async with (
        running_tls_server(tmp_path, certificates, port),
        await connect(port, context) as stream,
    ):
        assert (
            await send_and_receive(stream, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n" + expected, 5)
            == b"+OK\r\n"
        )
        # The client isn't reading, so the replies queue up in the kernel and in the server.
        await stream.send_all(b"GET k\r\n" * 6)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert await send_and_receive(stream, b"", 6 * len(expected)) == 6 * expected
        assert await send_and_receive(stream, b"PING\r\n", 7) == b"+PONG\r\n"


async def test_request_sent_with_last_tls_handshake_message_is_answered(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    context = certificates.client_context(certificates.client)
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
    async with running_tls_server(tmp_path, certificates, port):
        stream = await trio.open_tcp_stream("127.0.0.1", port)
        while True:
            try:
                tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                await stream.send_all(outgoing.read())
                incoming.write(await stream.receive_some())
        tls.write(b"PING\r\n")
        await stream.send_all(outgoing.read())
        reply = b""
        with trio.fail_after(120):
            while not reply:
                incoming.write(await stream.receive_some())
                with contextlib.suppress(ssl.SSLWantReadError):
                    reply = tls.read(100)
        assert reply == b"+PONG\r\n"
        await stream.aclose()


async def test_redis_py_works_over_tls(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    def use() -> None:
        identity = str(certificates.client)
        with redis.Redis(
            host="127.0.0.1",
            port=port,
            ssl=True,
            ssl_ca_certs=str(certificates.ca),
            ssl_certfile=identity,
            ssl_keyfile=identity,
        ) as client:
            assert client.set("k", "v" * 100_000)
            assert client.get("k") == b"v" * 100_000
            with client.pipeline(transaction=True) as pipeline:
                for _ in range(500):
                    pipeline.incr("n")
                assert pipeline.execute() == list(range(1, 501))

    async with running_tls_server(tmp_path, certificates, port):
        await trio.to_thread.run_sync(use)


async def test_redis_cli_works_over_tls(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    cli = shutil.which("redis-cli")
    if cli is None:
        pytest.skip("no redis-cli on PATH")
    identity = str(certificates.client)
    args = [cli, "-p", str(port), "--tls", "--cacert", str(certificates.ca), "--cert", identity]
    args += ["--key", identity, "PING"]
    async with running_tls_server(tmp_path, certificates, port):
        found = await trio.run_process(args, capture_stdout=True, capture_stderr=True, check=False)
    if b"Unrecognized option" in found.stderr:
        pytest.skip("this redis-cli was built without TLS")
    assert found.stdout == b"PONG\n", found.stderr


# --- authentication and configuration -------------------------------------------------------------


async def test_tls_auth_clients_controls_which_certificates_are_accepted(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    other_authority = Certificates(tmp_path)
    long_ago = datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC)
    expired = certificates.issue("expired", long_ago)
    good = certificates.client_context(certificates.client)
    without = certificates.client_context()
    unknown = certificates.client_context(other_authority.client)
    expired_context = certificates.client_context(expired)
    async with running_tls_server(tmp_path, certificates, port) as server:
        served = [await can_ping(port, each) for each in (good, without, unknown, expired_context)]
        assert served == [True, False, False, False]
        server.config.set([("tls-auth-clients", "optional")])
        served = [await can_ping(port, each) for each in (good, without, unknown, expired_context)]
        assert served == [True, True, False, False]
        server.config.set([("tls-auth-clients", "no")])
        served = [await can_ping(port, each) for each in (good, without, unknown, expired_context)]
        assert served == [True, True, True, True]


async def test_tls_client_rejects_server_certificate_from_unknown_ca(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    other_authority = Certificates(tmp_path)
    async with running_tls_server(tmp_path, certificates, port):
        with pytest.raises(trio.BrokenResourceError):
            await connect(port, other_authority.client_context(other_authority.client))


async def test_tls_version_not_in_tls_protocols_is_rejected(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    old = certificates.client_context(certificates.client)
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    async with running_tls_server(tmp_path, certificates, port, "tls-protocols TLSv1.3") as server:
        assert not await can_ping(port, old)
        server.config.set([("tls-protocols", "TLSv1.2 tlsv1.3")])
        assert await can_ping(port, old)


async def test_config_set_reloads_tls_certificates_and_keeps_connections(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    other = Certificates(tmp_path)
    context = other.client_context(other.client)
    async with running_tls_server(tmp_path, certificates, port) as server:
        kept = await connect(port, certificates.client_context(certificates.client))
        assert not await can_ping(port, context)
        refused = [("tls-cert-file", "/nowhere"), ("tls-key-file", "/nowhere")]
        with pytest.raises(Exception, match="Unable to update TLS configuration"):
            server.config.set(refused)
        assert await can_ping(port, certificates.client_context(certificates.client))
        shown = server.machine.parts[RequestStats].certificates
        assert shown.keys() == {"server", "ca"}
        names = ("tls-cert-file", "tls-key-file", "tls-ca-cert-file")
        paths = map(str, (other.server, other.server, other.ca))
        server.config.set(list(zip(names, paths, strict=True)))
        assert await can_ping(port, context)
        renewed = server.machine.parts[RequestStats].certificates
        assert renewed["server"].serial != shown["server"].serial
        assert await send_and_receive(kept, b"PING\r\n", 7) == b"+PONG\r\n"
        await kept.aclose()


async def test_tls_port_can_be_changed_at_runtime(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    context = certificates.client_context(certificates.client)
    reserved = reserve_port()
    async with running_tls_server(tmp_path, certificates, port) as server:
        server.config.set([("tls-port", str(reserved.port))])
        assert not await can_ping(port, context)
        assert await can_ping(reserved.port, context)
        server.config.set([("tls-port", "0")])
        assert not await can_ping(reserved.port, context)
    reserved.release()


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        (["tls-cert-file ''"], "No tls-cert-file configured!"),
        (["tls-key-file ''"], "No tls-key-file configured!"),
        (["tls-ca-cert-file ''"], "Either tls-ca-cert-file or tls-ca-cert-dir must be"),
        (["tls-protocols SSLv3"], "Invalid tls-protocols specified."),
        (["tls-ciphers nonsense"], "Failed to configure tls-ciphers 'nonsense'"),
        (["tls-cert-file /nowhere"], "Failed to load certificate or key: /nowhere"),
        (["tls-ca-cert-file /nowhere"], "Failed to load CA certificates"),
        (["tls-dh-params-file /nowhere"], "Failed to configure DH parameters"),
    ],
)
def test_invalid_tls_config_raises_setup_error(
    certificates: Certificates, lines: list[str], reason: str
) -> None:
    with pytest.raises(TlsSetupError) as refusal:
        make_contexts(make_tls_config(certificates, *lines))
    assert str(refusal.value).startswith(reason)


def test_tls_settings_are_applied_to_ssl_contexts(certificates: Certificates) -> None:
    lines = ("tls-session-caching no", "tls-prefer-server-ciphers yes", "tls-auth-clients optional")
    server = make_contexts(make_tls_config(certificates, *lines)).incoming_clients
    assert server.options & ssl.OP_NO_TICKET
    assert server.options & ssl.OP_CIPHER_SERVER_PREFERENCE
    assert server.verify_mode is ssl.CERT_OPTIONAL
    assert make_contexts(make_tls_config(certificates)).outgoing.verify_mode is ssl.CERT_REQUIRED


def test_server_fails_to_start_if_certificate_file_is_missing(
    tmp_path: Path, certificates: Certificates
) -> None:
    config = make_tls_config(certificates, "port 0", "tls-cert-file /nowhere")
    server = Server(config, RedisLog(str(tmp_path / "log")))
    with pytest.raises(ConfigError, match="Failed to configure TLS"):
        server.open_listeners()
    server.plane.close_all()


# --- bad handshakes --------------------------------------------------------------------------


async def test_stalled_tls_handshakes_do_not_block_other_clients(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    context = certificates.client_context(certificates.client)
    hello = make_client_hello(context)
    async with running_tls_server(tmp_path, certificates, port) as server:
        stream = await connect(port, context)
        stalled_sockets = [socket.create_connection(("127.0.0.1", port)) for _ in range(60)]
        for number, each in enumerate(stalled_sockets):
            each.send((hello, b"", hello[:40])[number % 3])
        with trio.fail_after(120):
            for _ in range(50):
                assert await send_and_receive(stream, b"PING\r\n", 7) == b"+PONG\r\n"
        assert await can_ping(port, context)
        assert len(server.tls.handshake_queue) == 60
        for each in stalled_sockets:
            each.close()
        await wait_until(lambda: len(server.tls.handshake_queue) == 0)
        await stream.aclose()


async def test_tls_port_disconnects_client_that_sends_invalid_handshake(
    tmp_path: Path, certificates: Certificates, port: int
) -> None:
    async with running_tls_server(tmp_path, certificates, port):
        for payload in (b"PING\r\n", b"\x16\x03\x01\x00\x05hello"):
            async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
                alert = await send_and_receive(stream, payload, 1000)
                assert b"PONG" not in alert


async def test_pending_tls_handshakes_count_toward_maxclients(
    tmp_path: Path, certificates: Certificates, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_handshakes, "REPLACEABLE_AFTER_MS", 600_000)
    context = certificates.client_context(certificates.client)
    async with running_tls_server(tmp_path, certificates, port, "maxclients 1") as server:
        with socket.create_connection(("127.0.0.1", port)):
            await wait_until(lambda: len(server.tls.handshake_queue) == 1)
            assert not await can_ping(port, context)
        await wait_until(lambda: len(server.tls.handshake_queue) == 0)
        assert await can_ping(port, context)


async def test_stalled_tls_handshake_is_evicted_for_new_client_at_maxclients(
    tmp_path: Path, certificates: Certificates, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_handshakes, "REPLACEABLE_AFTER_MS", 0)
    async with running_tls_server(tmp_path, certificates, port, "maxclients 1") as server:
        with socket.create_connection(("127.0.0.1", port)):
            await wait_until(lambda: len(server.tls.handshake_queue) == 1)
            assert await can_ping(port, certificates.client_context(certificates.client))


async def test_tls_handshake_above_limit_waits_for_its_turn_without_timing_out(
    tmp_path: Path, certificates: Certificates, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 0.0
    monkeypatch.setattr(tls_handshakes, "clocks", SimpleNamespace(monotonic=lambda: now_s))
    monkeypatch.setattr(tls_listener, "pending_tls_limit", lambda _: 1)
    monkeypatch.setattr(tls_handshakes, "REPLACEABLE_AFTER_MS", 600_000)
    context = certificates.client_context(certificates.client)

    async def ping() -> None:
        assert await can_ping(port, context)

    async with (
        running_tls_server(tmp_path, certificates, port) as server,
        await trio.open_tcp_stream("127.0.0.1", port) as silent,
        await trio.open_tcp_stream("127.0.0.1", port) as stalled,
    ):
        assert await send_and_receive(stalled, make_client_hello(context), 1)
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(ping)
            await wait_until(lambda: server.machine.chores["tls_handshakes"].measure_backlog() == 3)
            assert len(server.tls.handshake_queue) == 5
            now_s = 2 * tls_handshakes.HANDSHAKE_TIMEOUT_S
        assert await silent.receive_some() == b""
        assert len(server.tls.handshake_queue) == 0


async def test_tls_client_connected_before_first_tick_has_time_to_authenticate(
    tmp_path: Path, certificates: Certificates, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("clustrio.node.data.timers.Timers.next_tick_ms", lambda *_, **__: 1 << 62)
    context = certificates.client_context(certificates.client)
    async with (
        running_tls_server(tmp_path, certificates, port, "requirepass secret") as server,
        await connect(port, context) as stream,
    ):
        await wait_until(lambda: bool(server.machine.clients.sessions))
        update_clock(server.machine.clock)
        server.machine.tick(lambda: True)
        server.plane.flush_woken_clients()
        assert await send_and_receive(stream, b"AUTH secret\r\n", 5) == b"+OK\r\n"
