# SPDX-License-Identifier: Apache-2.0
"""Certificates as an authority sends them to its customers."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


@dataclass
class Bought:
    leaf: str
    issuer: str
    private_key: object
    serial: int

    @property
    def chain(self):
        return self.leaf + self.issuer

    @property
    def key(self):
        return self.key_as(PrivateFormat.PKCS8, NoEncryption())

    def key_as(self, form, encryption):
        return self.private_key.private_bytes(Encoding.PEM, form, encryption).decode()


def buy(*names, days=200, rsa_bits=2048):
    """Return a certificate of one year with so many `days` left. It has RSA, to which HAProxy prefers ECDSA."""
    key, signer = rsa.generate_private_key(65537, rsa_bits), ec.generate_private_key(ec.SECP256R1())
    end, serial = datetime.now(UTC) + timedelta(days), x509.random_serial_number()
    subject, authority = (x509.Name.from_rfc4514_string(f"CN={name}") for name in (names[0], "Authority"))
    leaf = x509.CertificateBuilder(authority, subject, key.public_key(), serial, end - timedelta(365), end)
    leaf = leaf.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
    issuer = x509.CertificateBuilder(authority, authority, signer.public_key(), 1, end - timedelta(365), end)
    pems = [draft.sign(signer, hashes.SHA256()).public_bytes(Encoding.PEM).decode() for draft in (leaf, issuer)]
    return Bought(*pems, key, serial)
