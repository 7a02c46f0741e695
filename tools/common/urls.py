"""Parses the addresses and URLs that users give to any tool, and redacts their credentials."""

import re
from typing import Final
from urllib.parse import quote, unquote

from attrs import field, frozen

from ...slots.address import Address

DEFAULT_PORT: Final = 6379
_URL_PATTERN: Final = re.compile(
    r"(?P<scheme>(?:redis|valkey)s?://)?+(?![^:]*://)(?:(?P<login>[^:]*:.*)@)?"
    r"(?P<host>\[[^]]*\]|[^:@/?]*|[\da-f:.]+(?=:))"
    r"(?::(?P<port>\d{1,5}))?(?:/(?P<database>\d{,9}))?",
    re.ASCII | re.DOTALL | re.IGNORECASE,
)
#: An address as in CLUSTER NODES, where "@" introduces the bus port.
_ADDRESS_WITH_BUS_PORT: Final = re.compile(r"[^@/]*:\d+@\d+(,[^@]*)?")
_SCHEME: Final = re.compile(r"[a-z]+://")
_TLS_SCHEMES: Final = ("rediss://", "valkeys://")


class AddressError(ValueError):
    """An address or URL is malformed."""


@frozen
class ServerUrl:
    """A server's address, with the connection settings that a URL can contain."""

    address: Address
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    uses_tls: bool = False
    database: int = 0


def parse_url(text: str) -> ServerUrl:
    """Parse `HOST:PORT`, `[IPv6]:PORT` or `redis[s]://[USER:PASSWORD@]HOST[:PORT][/DATABASE]`.

    `valkey[s]://` means the same as `redis[s]://`. Raise AddressError for anything else.
    """
    shown = redact_credentials(text)
    # Without credentials, "@" introduces the bus port, as in CLUSTER NODES.
    found = _URL_PATTERN.fullmatch(text.partition("@")[0] if shown == text else text)
    port = int(found["port"] or (DEFAULT_PORT if found["scheme"] else 0)) if found else 0
    if found is None or not 0 < port < 65_536:
        # Some clients accept the password as a query parameter.
        shown = re.sub(r"\?.*", "?***", shown, flags=re.DOTALL)
        raise AddressError(
            f"{shown!r} is not an address: expected HOST:PORT, such as 127.0.0.1:7000, or "
            "redis[s]://[USER:PASSWORD@]HOST:PORT"
        )
    user, _, password = (found["login"] or "").partition(":")
    return ServerUrl(
        Address(found["host"].strip("[]") or "127.0.0.1", port),
        unquote(user) or None,
        unquote(password) or None,
        (found["scheme"] or "").lower() in _TLS_SCHEMES,
        int(found["database"] or 0),
    )


def parse_address(text: str) -> Address:
    """Return the address in any form that `parse_url()` accepts."""
    return parse_url(text).address


def redact_credentials(text: str) -> str:
    """Return a URL or address with `***` in place of its user and password."""
    if "@" not in text or _ADDRESS_WITH_BUS_PORT.fullmatch(text):
        return text
    scheme = _SCHEME.match(text)
    return f"{scheme[0] if scheme else ''}***@{text.rpartition('@')[2]}"


def format_url(address: str, password: str | None) -> str:
    """Return the `redis://` URL for a `host:port` address."""
    return f"redis://:{quote(password, safe='')}@{address}" if password else f"redis://{address}"
