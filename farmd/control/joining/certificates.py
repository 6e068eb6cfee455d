# SPDX-License-Identifier: Apache-2.0
"""The cluster's authority and its servers' certificates, as PEM. A server is known by its address."""

from __future__ import annotations

import base64
import json
from contextlib import suppress
from datetime import UTC, datetime
from ipaddress import ip_address
from typing import TYPE_CHECKING

from farmd.base.net.certificates import certificate

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
    from cryptography.x509 import Certificate

RENEWED_DAYS = 90
"""A server renews its own certificate this many days before it expires."""
_SERVER_DAYS = 820
"""Apple's systems refuse a server's certificate that is valid for more than 825 days, or lacks `serverAuth`."""

_SUCCESSION = "2.25.307651683293850469860094408668663377970"
"""The extension of an authority's certificate that lists its predecessors. A UUID as an OID needs no registry."""
_REMEMBERED = 64


def make_authority(farm: str, former: tuple[str, str] | None = None) -> tuple[str, str]:
    """Create a certificate authority for the cluster `farm`, and return its certificate and key as PEM.

    `former` is the certificate and key of the authority that it replaces.

    The former authority signs the new key. So a server that was away, and knows only the former authority, can tell the
    successor from an impostor.

    A successor has two certificates, with one name and one key. The first lists the succession, where other nodes look
    for it. Go cannot parse an OID with so large a number, so that certificate has the older label "X509
    CERTIFICATE", which OpenSSL reads and Go skips. The second is a plain one.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = f"farmd cluster {farm}"
    made = _certificate_pem(certificate(name, None, key, key))
    if former is not None:
        signature = _load_private_key(former[1]).sign(_public_der(key), ec.ECDSA(hashes.SHA256()))
        before = _succession(x509.load_pem_x509_certificate(former[0].encode()))
        successors = [*before, (_public_der(key), signature)][-_REMEMBERED:]
        text = json.dumps([[base64.b64encode(part).decode() for part in successor] for successor in successors])
        succession = x509.UnrecognizedExtension(x509.ObjectIdentifier(_SUCCESSION), text.encode())
        made = (
            _certificate_pem(certificate(name, None, key, key, succession)).replace(" CERTIFICATE", " X509 CERTIFICATE")
            + made
        )
    return made, _pem(key)


def make_server(authority_pem: str, authority_key_pem: str, name: str, address: str) -> tuple[str, str]:
    """Issue a certificate for the server `name` at `address`, and return it and its new key as PEM."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

    issuer = x509.load_pem_x509_certificate(authority_pem.encode()).subject
    key = ec.generate_private_key(ec.SECP256R1())
    known_as = x509.SubjectAlternativeName([x509.IPAddress(ip_address(address))])
    usage = x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH, x509.OID_CLIENT_AUTH])
    made = certificate(name, issuer, key, _load_private_key(authority_key_pem), known_as, usage, days=_SERVER_DAYS)
    return _certificate_pem(made), _pem(key)


def is_later_authority(theirs_pem: str, ours_pem: str) -> bool:
    """Return whether the authority `theirs_pem` has succeeded `ours_pem`, through a chain of signed successors.

    ValueError if one of them is not a certificate.
    """
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import load_der_public_key

    theirs, ours = (x509.load_pem_x509_certificate(pem.encode()) for pem in (theirs_pem, ours_pem))
    trusted_key: object = ours.public_key()
    for successor, signature in _succession(theirs):
        assert isinstance(trusted_key, ec.EllipticCurvePublicKey)
        with suppress(InvalidSignature):
            trusted_key.verify(signature, successor, ec.ECDSA(hashes.SHA256()))
            trusted_key = load_der_public_key(successor)
    return trusted_key != ours.public_key() and trusted_key == theirs.public_key()


def _succession(authority: Certificate) -> list[tuple[bytes, bytes]]:
    """Return each successor's public key with its predecessor's signature, from the certificate `authority`.

    Raises ValueError if the extension is malformed.
    """
    from cryptography import x509

    try:
        extension = authority.extensions.get_extension_for_oid(x509.ObjectIdentifier(_SUCCESSION)).value
    except x509.ExtensionNotFound:
        return []  # The first authority of its cluster.
    assert isinstance(extension, x509.UnrecognizedExtension)
    try:
        return [
            (base64.b64decode(successor), base64.b64decode(signature))
            for successor, signature in json.loads(extension.value)
        ]
    except TypeError as error:
        raise ValueError("the succession is not a list of pairs") from error


def days_left(certificate_pem: str) -> float:
    """Return the whole days until `certificate_pem` expires. Raises ValueError if it is no certificate."""
    from cryptography import x509

    return (x509.load_pem_x509_certificate(certificate_pem.encode()).not_valid_after_utc - datetime.now(UTC)).days


def belong_together(chain_pem: str, key_pem: str) -> bool:
    """Return whether `key_pem` is the key of the first certificate in `chain_pem`. Raises ValueError for bad PEM."""
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    try:
        key = load_pem_private_key(key_pem.encode(), None)
    except (TypeError, UnsupportedAlgorithm) as error:  # The key has a password, or is of an unsupported kind.
        raise ValueError(str(error)) from error
    return x509.load_pem_x509_certificates(chain_pem.encode())[0].public_key() == key.public_key()


def is_good(certificate_pem: str, authority_pem: str, address: str) -> bool:
    """Return whether `certificate_pem` was issued by `authority_pem` for `address`, and is not yet due for renewal.

    One that a wrong clock has dated ahead is due. A time before the authority's own shows that the clock is wrong now.
    """
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature

    try:
        parsed = x509.load_pem_x509_certificate(certificate_pem.encode())
        authority = x509.load_pem_x509_certificate(authority_pem.encode())
        parsed.verify_directly_issued_by(authority)
        if authority.not_valid_before_utc <= datetime.now(UTC) < parsed.not_valid_before_utc:
            return False
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        parsed.extensions.get_extension_for_class(x509.ExtendedKeyUsage)  # Those of release 80bd2e1d have none.
        addresses = names.get_values_for_type(x509.IPAddress)
        return addresses == [ip_address(address)] and days_left(certificate_pem) > RENEWED_DAYS
    except (ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound):
        return False


def _load_private_key(pem: str) -> EllipticCurvePrivateKey:
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    key = load_pem_private_key(pem.encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key


def _public_der(key: EllipticCurvePrivateKey) -> bytes:
    from cryptography.hazmat.primitives import serialization as form

    return key.public_key().public_bytes(form.Encoding.DER, form.PublicFormat.SubjectPublicKeyInfo)


def _pem(key: EllipticCurvePrivateKey) -> str:
    from cryptography.hazmat.primitives import serialization as form

    return key.private_bytes(form.Encoding.PEM, form.PrivateFormat.PKCS8, form.NoEncryption()).decode()


def _certificate_pem(made: Certificate) -> str:
    from cryptography.hazmat.primitives.serialization import Encoding

    return made.public_bytes(Encoding.PEM).decode()
