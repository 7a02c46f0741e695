"""Helpers to build URLs, detect TLS URLs and redact credentials."""

import re
from typing import Final
from urllib.parse import quote

#: An address as in CLUSTER NODES, where "@" introduces the bus port.
_ADDRESS_WITH_BUS_PORT: Final = re.compile(r"[^@/]*:\d+@\d+(,[^@]*)?")
_SCHEME: Final = re.compile(r"[a-z]+://")


def has_tls_scheme(text: str) -> bool:
    """Return whether a URL or address has a TLS scheme."""
    return text.strip().lower().startswith(("rediss://", "valkeys://"))


def redact_credentials(text: str) -> str:
    """Return a URL or address with `***` in place of its user and password."""
    if "@" not in text or _ADDRESS_WITH_BUS_PORT.fullmatch(text):
        return text
    scheme = _SCHEME.match(text)
    return f"{scheme[0] if scheme else ''}***@{text.rpartition('@')[2]}"


def format_url(address: str, password: str | None) -> str:
    """Return the `redis://` URL for a `host:port` address."""
    return f"redis://:{quote(password, safe='')}@{address}" if password else f"redis://{address}"
