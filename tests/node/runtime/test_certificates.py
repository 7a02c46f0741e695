"""Compare the certificate details that INFO reports with the values that the cryptography library
reads.
"""

import datetime
from pathlib import Path

import pytest
import trustme
from cryptography import x509

from clustrio.node.config import Config
from clustrio.node.dispatch.request_stats import Certificate
from clustrio.node.runtime.system.certificates import certificates_in_use


def expected_certificate(pem: trustme.Blob) -> Certificate:
    read = x509.load_pem_x509_certificate(pem.bytes())
    digits = f"{read.serial_number:X}"
    serial = digits.zfill(len(digits) + len(digits) % 2)
    return Certificate(serial, int(read.not_valid_after_utc.timestamp()))


@pytest.mark.parametrize("year", [2030, 2049, 2050, 2300])
def test_certificate_serial_and_expiry_are_reported_for_each_tls_role(
    tmp_path: Path, year: int
) -> None:
    expires = datetime.datetime(year, 12, 31, 23, 59, 58, tzinfo=datetime.UTC)
    authority = trustme.CA()
    made = [authority.issue_cert(name, not_after=expires) for name in ("server", "client")]
    for name, issued in zip(("server", "client"), made, strict=True):
        issued.private_key_and_cert_chain_pem.write_to_path(tmp_path / name)
    authority.cert_pem.write_to_path(tmp_path / "ca")
    config = Config()
    config.load(f"tls-cert-file {tmp_path}/server\ntls-client-cert-file {tmp_path}/client")
    own = {
        "server": expected_certificate(made[0].cert_chain_pems[0]),
        "client": expected_certificate(made[1].cert_chain_pems[0]),
    }
    assert own["server"].expires_at_s == expires.timestamp()
    assert certificates_in_use(config) == own
    config.load(f"tls-ca-cert-file {tmp_path}/ca")
    assert certificates_in_use(config) == {**own, "ca": expected_certificate(authority.cert_pem)}


def test_ca_directory_reports_certificate_that_expires_first(tmp_path: Path) -> None:
    authority = trustme.CA()
    soon = datetime.datetime(2031, 1, 1, tzinfo=datetime.UTC)
    first = authority.issue_cert("first", not_after=soon).cert_chain_pems[0]
    (tmp_path / "directory").mkdir()
    (tmp_path / "noise").write_bytes(b"\xff\x00 no certificate")
    (tmp_path / "broken").write_text(
        "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n"
    )
    authority.cert_pem.write_to_path(tmp_path / "all")
    first.write_to_path(tmp_path / "all", append=True)
    config = Config()
    config.load(f"tls-ca-cert-dir {tmp_path}")
    assert certificates_in_use(config) == {"ca": expected_certificate(first)}
