"""Tests of the HTTP port with TLS."""

import contextlib
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from clustrio.tools.local.ports import reserve_port

from ...support.tls import Certificates, connect, running_tls_server
from ...support.trio_server import send_and_receive
from ...support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


async def test_tls_http_serves_https_and_rejects_plaintext(
    tmp_path: Path, certificates: Certificates
) -> None:
    http = reserve_port()
    tls = reserve_port()
    lines = (f"http-port {http.port}", "tls-http yes", "tls-auth-clients no")
    async with running_tls_server(tmp_path, certificates, tls.port, *lines):
        context = certificates.client_context()
        stream = await trio.open_ssl_over_tcp_stream(
            "127.0.0.1", http.port, ssl_context=context, https_compatible=True
        )
        async with stream:
            await stream.send_all(b"GET /cache/k HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 200 OK\r\n")
        plain = await trio.open_tcp_stream("127.0.0.1", http.port)
        async with plain:
            await plain.send_all(b"GET /cache/k HTTP/1.1\r\nHost: localhost\r\n\r\n")
            with contextlib.suppress(trio.BrokenResourceError):
                assert b"200" not in await plain.receive_some()
    http.release()
    tls.release()


async def test_http_request_for_other_node_is_forwarded_over_tls(
    tmp_path: Path, certificates: Certificates
) -> None:
    """The nodes have no plaintext port to which a password could be forwarded."""
    http, *ports = (reserve_port() for _ in range(3))
    context = certificates.client_context(certificates.client)
    views = []
    async with AsyncExitStack() as stack:
        for number, reserved in enumerate(ports):
            directory = tmp_path / str(number)
            directory.mkdir()
            lines = ["cluster-enabled yes", "tls-cluster yes", "user ann on >pw ~* +get +pttl"]
            lines += [f"cluster-config-file {directory / 'nodes.conf'}", "tls-auth-clients no"]
            lines += [f"http-port {http.port}"] * (number == 0)
            server = await stack.enter_async_context(
                running_tls_server(directory, certificates, reserved.port, *lines)
            )
            assert server.machine.cluster is not None
            views.append(server.machine.cluster.core.view)
        first, second = [
            await stack.enter_async_context(await connect(reserved.port, context))
            for reserved in ports
        ]
        assert (
            await send_and_receive(first, b"CLUSTER ADDSLOTSRANGE 8192 16383\r\n", 5) == b"+OK\r\n"
        )
        assert await send_and_receive(second, b"CLUSTER ADDSLOTSRANGE 0 8191\r\n", 5) == b"+OK\r\n"
        meet = b"CLUSTER MEET 127.0.0.1 %d\r\n" % ports[1].port
        assert await send_and_receive(first, meet, 5) == b"+OK\r\n"
        # foo2 is in slot 1044.
        request = b"GET /cache/foo2 HTTP/1.1\r\nHost: localhost\r\n"
        request += b"Authorization: Basic YW5uOnB3\r\n\r\n"  # ann:pw
        await wait_until(lambda: all(view.is_ok for view in views))
        async with await trio.open_tcp_stream("127.0.0.1", http.port) as stream:
            await stream.send_all(request)
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 200 OK\r\n")
    for reserved in (http, *ports):
        reserved.release()
