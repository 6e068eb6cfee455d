# SPDX-License-Identifier: Apache-2.0
"""X.509 certificates of the authorities that farmd makes: the cluster's and each mirror's."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
    from cryptography.x509 import Certificate, ExtensionType, Name

YEARS = 10
_NAME_BYTES = 64
"""The longest common name (RFC 5280). Nobody checks one, so a longer name is cut."""


def certificate(
    name: str,
    issuer: Name | None,
    key: EllipticCurvePrivateKey,
    signer: EllipticCurvePrivateKey,
    *extensions: ExtensionType,
    days: int = 365 * YEARS,
) -> Certificate:
    """Return an X.509 certificate for `key` with the common name `name`, signed by `signer` and valid for `days`.

    `issuer` is the signing authority's name; with None the result is an authority's own certificate. `extensions` are
    added as not critical, such as the name that peers check.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes

    name = name.encode()[:_NAME_BYTES].decode(errors="ignore")
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    now = datetime.now(UTC)
    usage = x509.KeyUsage(True, False, False, False, False, issuer is None, issuer is None, False, False)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer or subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=issuer is None, path_length=0 if issuer is None else None), True)
        .add_extension(usage, True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), False)
    )
    for extension in extensions:
        builder = builder.add_extension(extension, False)
    return builder.sign(signer, hashes.SHA256())
