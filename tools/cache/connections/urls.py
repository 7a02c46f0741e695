"""Turns a server's URL into connection settings, with the extensions that only the cache has."""

from typing import Final
from urllib.parse import parse_qs, unquote, urlsplit

from ....node.platforms import sockets
from ....slots.address import Address
from ...common.tls import TlsSettings
from ...common.urls import AddressError, ServerUrl, parse_url, redact_credentials
from .links import ConnectionSettings

MEMORY_URL: Final = "memory:"


def settings_for_url(url: str) -> tuple[Address, ConnectionSettings]:
    """Parse `redis://user:password@host:port/database`, `unix:///path?db=0` or `memory:`."""
    if not isinstance(url, str):
        raise TypeError(
            f"expected a URL, not a {type(url).__name__} object: the cache opens its own "
            'connections, so pass a string such as "redis://localhost:6379" or `server.url`'
        )
    if url == MEMORY_URL:
        return Address(url, 0), ConnectionSettings()
    # The query may contain a password too.
    shown = repr(redact_credentials(url).partition("?")[0])
    base, _, query = url.strip().partition("?")
    server = _parse_server(base)
    # Before an "@", the question mark may be part of a password, which no message may show.
    if server is None or "@" in query:
        raise ValueError(
            f"invalid URL {shown}: use redis://[USER:PASSWORD@]HOST:PORT[/DATABASE], rediss:// for "
            "TLS, or unix:///PATH"
        )
    path = None if server.address.port else server.address.host
    if path and not sockets.HAS_UNIX_SOCKETS:
        raise ValueError(f"cannot use {shown}: this system has no Unix sockets, so use redis://")
    options = parse_qs(query)
    if is_insecure := options.get("ssl_cert_reqs") == ["none"]:
        del options["ssl_cert_reqs"]
    if unknown := sorted(options.keys() - {"db"}):
        raise ValueError(
            f"the URL {shown} has unsupported options: remove {', '.join(unknown)}. Only `db` and "
            "`ssl_cert_reqs=none` are supported. To trust a private CA, set SSL_CERT_FILE to the "
            "path of its certificate"
        )
    # As in redis-py, the query takes precedence over the path.
    database = options.get("db", [str(server.database)])[0]
    if not database.isdecimal():
        raise ValueError(f"invalid URL {shown}: `db` must be a database number")
    tls = TlsSettings(verifies_certificate=not is_insecure).context if server.uses_tls else None
    settings = ConnectionSettings(
        server.user, server.password, int(database), tls, socket_path=path
    )
    return server.address, settings


def _parse_server(url: str) -> ServerUrl | None:
    """Parse a URL without a query, or return None. A Unix socket has its path and port 0."""
    if url.lower().startswith("unix:"):
        parts = urlsplit(url)
        user = unquote(parts.username or "") or None
        password = unquote(parts.password or "") or None
        return ServerUrl(Address(unquote(parts.path), 0), user, password) if parts.path else None
    try:
        return parse_url(url) if "://" in url else None
    except AddressError:
        return None
