"""Certificates, and a TLS server that runs in the test's own trio event loop."""

import datetime
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path

import trio
import trio.testing
import trustme

from clustrio.node.config import Config
from clustrio.node.platforms import sockets
from clustrio.node.runtime.server import Server
from clustrio.node.runtime.system.log import RedisLog
from clustrio.node.runtime.system.tls import TlsSocket, continue_handshake

from .trio_server import open_server

Stream = trio.SSLStream[trio.SocketStream]


class Certificates:
    """A certificate authority and the certificate files that it has issued."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.authority = trustme.CA()
        self.ca = directory / "ca.pem"
        self.authority.cert_pem.write_to_path(self.ca)
        self.server = self.issue("server")
        self.client = self.issue("client")

    def issue(self, name: str, expires: datetime.datetime | None = None) -> Path:
        """Issue a certificate, and return the path of a file that contains it and its key."""
        path = self.directory / f"{name}.pem"
        certificate = self.authority.issue_cert("127.0.0.1", "localhost", not_after=expires)
        certificate.private_key_and_cert_chain_pem.write_to_path(path)
        return path

    def lines(self) -> list[str]:
        """Return the TLS configuration directives for a server."""
        return [
            f"tls-cert-file {self.server}",
            f"tls-key-file {self.server}",
            f"tls-ca-cert-file {self.ca}",
        ]

    def client_context(self, identity: Path | None = None) -> ssl.SSLContext:
        """Return a client's SSL context. Without `identity`, the client presents no certificate."""
        context = ssl.create_default_context(cafile=str(self.ca))
        context.check_hostname = False
        if identity is not None:
            context.load_cert_chain(identity)
        return context


@asynccontextmanager
async def running_tls_server(
    tmp_path: Path, certificates: Certificates, port: int, *lines: str
) -> AsyncIterator[Server]:
    config = Config()
    own = (f"port 0\nbind 127.0.0.1\ntls-port {port}\nsave ''",)
    config.load("\n".join((*own, *certificates.lines(), *lines)))
    server = open_server(config, RedisLog(str(tmp_path / "log"), level="verbose"), tmp_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        yield server
        server.request_stop()


async def connect(port: int, context: ssl.SSLContext) -> Stream:
    """Connect and complete the handshake. With TLS 1.3, the server may still reject the client
    afterward.
    """
    transport = await trio.open_tcp_stream("127.0.0.1", port)
    stream = trio.SSLStream(transport, context, https_compatible=True)
    try:
        await stream.do_handshake()
    except trio.BrokenResourceError:
        await transport.aclose()
        raise
    return stream


@cache
def _pair_contexts() -> tuple[ssl.SSLContext, ssl.SSLContext]:
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trustme.CA().issue_cert("localhost").configure_cert(server)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    return server, client


def open_tls_pair() -> tuple[TlsSocket, TlsSocket]:
    """Return the server's and the client's end of a connection whose handshake is complete."""
    server_in, server_out, client_in, client_out = (ssl.MemoryBIO() for _ in range(4))
    server = _pair_contexts()[0].wrap_bio(server_in, server_out, server_side=True)
    client = _pair_contexts()[1].wrap_bio(client_in, client_out)
    while not all([continue_handshake(client), continue_handshake(server)]):
        server_in.write(client_out.read())
        client_in.write(server_out.read())
    one, other = sockets.open_pair()
    return (
        TlsSocket(one.detach(), server, server_in, server_out),
        TlsSocket(other.detach(), client, client_in, client_out),
    )
