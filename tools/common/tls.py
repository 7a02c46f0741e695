"""The TLS settings of every tool that connects to a server.

Anyone can get a certificate from a public certificate authority, so a valid chain alone proves
nothing. The hostname is therefore verified too, unless the user specifies a single CA to trust.
"""

import ipaddress
import ssl
from functools import cached_property

from attrs import evolve, frozen


@frozen
class TlsSettings:
    """Decides which certificates a tool accepts, and which one it presents."""

    ca_file: str | None = None
    ca_directory: str | None = None
    certificate_file: str | None = None
    key_file: str | None = None
    #: `--sni`: the name that the certificates of all nodes must have.
    server_name: str | None = None
    #: False with `--insecure`.
    verifies_certificate: bool = True
    #: The hostname by which the user addressed the cluster; see `with_seed_hostname`.
    seed_hostname: str | None = None

    @cached_property
    def context(self) -> ssl.SSLContext:
        """The client context. Raises OSError if a file can't be loaded."""
        context = ssl.create_default_context(cafile=self.ca_file, capath=self.ca_directory)
        if self.certificate_file:
            context.load_cert_chain(self.certificate_file, self.key_file)
        # With a private CA, the nodes often share a certificate that doesn't list their addresses.
        trusts_any_name = bool(self.ca_file) and not self.server_name
        context.check_hostname = self.verifies_certificate and not trusts_any_name
        if not self.verifies_certificate:
            context.verify_mode = ssl.CERT_NONE
        return context

    def with_seed_hostname(self, host: str) -> TlsSettings:
        """Return the settings for all nodes of the cluster that the user addressed as `host`.

        Nodes usually announce IP addresses, which certificates rarely contain. Such nodes must
        present a certificate for the name that the user typed.
        """
        return self if self.seed_hostname or _is_ip(host) else evolve(self, seed_hostname=host)

    def expected_hostname(self, host: str) -> str:
        """Return the name that the certificate of the server at `host` must have."""
        return self.server_name or (self.seed_hostname if _is_ip(host) else None) or host


def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
