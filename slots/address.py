"""Network addresses of nodes, and the limits on their names."""

import re
import string
from typing import Final, NamedTuple

#: Enough for the longest IPv6 address and a final NUL.
IP_FIELD_BYTES: Final = 46
#: Maximum length of hostnames and human-readable node names. This is the DNS limit.
MAX_NAME_CHARS: Final = 255
HOSTNAME_ALPHABET: Final = (string.digits + string.ascii_letters + "-.").encode()
#: Allows IPv4 addresses, IPv6 addresses with a zone, and hostnames announced in place of an IP.
IP_ALPHABET: Final = HOSTNAME_ALPHABET + b":_%"
#: Characters allowed in auxiliary names and values, so that they can't corrupt a nodes.conf line.
AUX_FIELD_ALPHABET: Final = HOSTNAME_ALPHABET + b"_/"
#: Labels that are separated by dots. Underscores aren't standard, but Docker's names contain them.
_HOSTNAME_PATTERN: Final = re.compile(r"(\w[\w-]{0,62}(\.|\Z))+", re.ASCII)
_LOOPBACK_HOST_PATTERN: Final = re.compile(r"127(?:\.\d++)++|::1|(?i:localhost)")


class Address(NamedTuple):
    """A host and port, formatted as `host:port` (with brackets for an IPv6 address)."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def is_hostname(text: str) -> bool:
    """Return whether `text` is a well-formed hostname, and not an IP address."""
    return (
        len(text) <= MAX_NAME_CHARS
        and _HOSTNAME_PATTERN.fullmatch(text) is not None
        and not text.replace(".", "").isdigit()
    )


def is_loopback_host(host: str) -> bool:
    """Return whether a host refers to whichever machine uses it."""
    return _LOOPBACK_HOST_PATTERN.fullmatch(host) is not None
