"""Parses the URLs of servers."""

from typing import Final
from urllib.parse import parse_qs, unquote, urlsplit

from ....node.platforms import sockets
from ....slots.address import Address
from ...common.tls import TlsSettings
from ...common.urls import redact_credentials
from .links import ConnectionSettings

MEMORY_URL: Final = "memory:"
_DEFAULT_PORT: Final = 6379


def parse_url(url: str) -> tuple[Address, ConnectionSettings]:
    """Parse `redis://user:password@host:port/database`, `unix:///path?db=0` or `memory:`."""
    if not isinstance(url, str):
        raise TypeError(
            f"expected a URL, not a {type(url).__name__} object: the cache opens its own "
            'connections, so pass a string such as "redis://localhost:6379" or `server.url`'
        )
    if url == MEMORY_URL:
        return Address(url, 0), ConnectionSettings()
    parts = urlsplit(url)
    # The query may contain a password too.
    shown = repr(redact_credentials(url).partition("?")[0])
    path = unquote(parts.path) if parts.scheme == "unix" else None
    if not path and (parts.scheme not in ("redis", "rediss") or not parts.hostname):
        raise ValueError(
            f"invalid URL {shown}: use redis://HOST:PORT, rediss:// for TLS, or unix:///PATH"
        )
    if path and not sockets.HAS_UNIX_SOCKETS:
        raise ValueError(f"cannot use {shown}: this system has no Unix sockets, so use redis://")
    options = parse_qs(parts.query)
    if is_insecure := options.get("ssl_cert_reqs") == ["none"]:
        del options["ssl_cert_reqs"]
    if unknown := sorted(options.keys() - {"db"}):
        raise ValueError(
            f"the URL {shown} has unsupported options: remove {', '.join(unknown)}. Only `db` and "
            "`ssl_cert_reqs=none` are supported. To trust a private CA, set SSL_CERT_FILE to the "
            "path of its certificate"
        )
    # As in redis-py, the query takes precedence over the path.
    database = options.get("db", ["" if path else parts.path.strip("/")])[0]
    if database and not database.isdecimal():
        raise ValueError(f"invalid URL {shown}: the path must be a database number")
    tls = TlsSettings(verifies_certificate=not is_insecure)
    login = ConnectionSettings(
        unquote(parts.username) if parts.username else None,
        unquote(parts.password) if parts.password else None,
        int(database or 0),
        tls.context if parts.scheme == "rediss" else None,
        socket_path=path,
    )
    if path:
        return Address(path, 0), login
    return Address(parts.hostname or "", parts.port or _DEFAULT_PORT), login
