# SPDX-License-Identifier: Apache-2.0
"""Certificates in a folder that stands for certbot's."""

from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from farmd.modules.proxy import files


@pytest.fixture
def issue(tmp_path, monkeypatch):
    """Return a function that gives certbot a certificate with so many days left, and returns its serial number."""
    monkeypatch.setattr(files, "CERTBOT_FOLDER", str(tmp_path))

    def issue(lineage, days, *names, is_rsa=False, lifetime_days=90):
        key = rsa.generate_private_key(65537, 2048) if is_rsa else ec.generate_private_key(ec.SECP256R1())
        end = datetime.now(UTC) + timedelta(days)
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, names[0])])
        serial = x509.random_serial_number()
        draft = x509.CertificateBuilder(subject, subject, key.public_key(), serial, end - timedelta(lifetime_days), end)
        draft = draft.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
        folder = tmp_path / "live" / lineage
        folder.mkdir(parents=True, exist_ok=True)
        pem = serialization.Encoding.PEM
        key_pem = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        (folder / "privkey.pem").write_bytes(key_pem)
        (folder / "fullchain.pem").write_bytes(draft.sign(key, hashes.SHA256()).public_bytes(pem))
        return serial

    return issue
