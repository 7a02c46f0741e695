"""Load and reload the TLS files, and read the serial numbers and expiration times for INFO.

Python's ssl module only exposes the peer's certificate, so this module extracts the two fields from
the X.509 encoding directly.
"""

import re
import ssl
from collections.abc import Callable
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import PurePath
from typing import Final

from ...config import Config
from ...dispatch.request_stats import Certificate, RequestStats
from ...platforms import files
from .reloading import CredentialError
from .tls import TlsContexts, TlsSetupError, is_tls_enabled, make_contexts

_PEM_CERTIFICATE_PATTERN: Final = re.compile(
    r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL
)
#: The tag of the version field, which old certificates don't have.
_X509_VERSION_DER_TAG: Final = 0xA0
#: The tag of times with a two-digit year. Other times have a four-digit year.
_UTC_TIME_DER_TAG: Final = 0x17


class TlsFiles:
    """The TLS contexts of a node, and the files from which they are created."""

    kind = "tls"

    def __init__(self, config: Config, stats: RequestStats) -> None:
        self._config = config
        self._stats = stats
        self._file_digests: dict[PurePath, bytes] = {}
        #: The contexts for new handshakes; None if TLS is not used.
        self.contexts: TlsContexts | None = None

    def load(self) -> None:
        """Create the contexts immediately, or raise CredentialError."""
        self.make_applier(self.read())()

    def loaded_contents(self) -> dict[PurePath, bytes]:
        """Return the digests that the files had when the contexts were created."""
        return self._file_digests

    def read(self) -> dict[PurePath, bytes]:
        """Return the digest of each file."""
        config = self._config
        if not is_tls_enabled(config):
            return {}
        names = (
            config.tls_cert_file,
            config.tls_key_file,
            config.tls_dh_params_file,
            config.tls_client_cert_file,
            config.tls_client_key_file,
        )
        paths = [*(PurePath(name) for name in names if name), *_ca_certificate_paths(config)]
        return {path: _file_digest(path) for path in paths}

    def make_applier(self, contents: dict[PurePath, bytes]) -> Callable[[], None]:
        """Create the contexts, and return a function that uses them for new connections."""
        is_enabled = is_tls_enabled(self._config)
        try:
            contexts = make_contexts(self._config) if is_enabled else None
        except TlsSetupError as failure:
            raise CredentialError(str(failure)) from None
        certificates = certificates_in_use(self._config) if is_enabled else {}

        def apply() -> None:
            self._file_digests = contents
            self.contexts = contexts
            self._stats.set_certificates(certificates)

        return apply


def _file_digest(path: PurePath) -> bytes:
    try:
        return sha256(files.read_bytes(path)).digest()
    except OSError:
        # If the file is required, creating the contexts reports the error.
        return b""


def _ca_certificate_paths(config: Config) -> list[PurePath]:
    """Return the files that may contain CA certificates."""
    paths = [PurePath(config.tls_ca_cert_file)] if config.tls_ca_cert_file else []
    if directory := config.tls_ca_cert_dir:
        try:
            paths += (PurePath(directory, name) for name in files.list_directory(directory))
        except OSError as failure:
            raise CredentialError(f"Failed to load CA certificates: {failure}") from None
    return paths


def certificates_in_use(config: Config) -> dict[str, Certificate]:
    """Return the configured certificates, keyed by their names in INFO.

    If there are several CA certificates, return the one that expires first.
    """
    found = {
        "server": _read_certificates(config.tls_cert_file)[:1],
        "client": _read_certificates(config.tls_client_cert_file)[:1],
        "ca": sorted(
            (each for path in _ca_certificate_paths(config) for each in _read_certificates(path)),
            key=lambda each: each.expires_at_s,
        ),
    }
    return {name: certificates[0] for name, certificates in found.items() if certificates}


def _read_certificates(path: str | PurePath | None) -> list[Certificate]:
    """Return the certificates in a file in order, or an empty list if it can't be parsed."""
    if not path:
        return []
    try:
        texts: list[str] = _PEM_CERTIFICATE_PATTERN.findall(
            files.read_bytes(path).decode("latin-1")
        )
        return [parse_certificate(ssl.PEM_cert_to_DER_cert(text)) for text in texts]
    except OSError, ValueError, IndexError:
        # The CA directory may contain unrelated files, which don't affect TLS.
        return []


def parse_certificate(encoded: bytes) -> Certificate:
    """Find the serial number and the expiry time in a valid certificate."""
    offset, _ = _der_element_span(encoded, 0)
    offset, _ = _der_element_span(encoded, offset)
    if encoded[offset] == _X509_VERSION_DER_TAG:
        _, offset = _der_element_span(encoded, offset)
    start, offset = _der_element_span(encoded, offset)
    serial = encoded[start:offset].lstrip(b"\0").hex().upper()
    for _ in ("algorithm", "issuer"):
        _, offset = _der_element_span(encoded, offset)
    offset, _ = _der_element_span(encoded, offset)
    _, offset = _der_element_span(encoded, offset)
    start, end = _der_element_span(encoded, offset)
    year = "%y" if encoded[offset] == _UTC_TIME_DER_TAG else "%Y"
    expires = datetime.strptime(encoded[start:end].decode("ascii"), f"{year}%m%d%H%M%SZ")
    return Certificate(serial, int(expires.replace(tzinfo=UTC).timestamp()))


def _der_element_span(encoded: bytes, offset: int) -> tuple[int, int]:
    """Return the start and end offsets of the contents of the DER element at `offset`."""
    size = encoded[offset + 1]
    start = offset + 2
    if size >= 0x80:
        width = size - 0x80
        size = int.from_bytes(encoded[start : start + width])
        start = start + width
    return start, start + size
