# SPDX-License-Identifier: Apache-2.0
"""The certificates that people give to host names: checks their PEM texts, and keeps them as files for HAProxy."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from farmd.base.clock import utc_of_s
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue import own_certificates as catalogue
from farmd.base.phrases import some_of
from farmd.config.module.values import CertificateSource
from farmd.modules.proxy.certificates import ProxyCertificate, is_among, names_of, read_certificate

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
    from cryptography.x509 import Certificate

_LABEL = r"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"
HOST = re.compile(rf"(?=.{{1,230}}$)(?:\*\.)?{_LABEL}(?:\.{_LABEL})*")
"""A host name or a wildcard. It is short enough to name a file."""
_LEAST_RSA_BITS = 2048
_CURVES = ("secp256r1", "secp384r1", "secp521r1")


@dataclass(frozen=True, slots=True)
class GivenCertificate:
    """A certificate that has passed all checks."""

    pem: str = field(repr=False)
    """The certificate, those of its issuers, and its key, as HAProxy reads them."""
    ends_s: float
    fingerprint: str
    lacks_issuer: bool
    """Whether it came without the certificate of the authority that has signed it."""


def parse_host(text: object) -> str:
    """Return the host name or wildcard `text` as sites and certificates write it. Raises BadRequest."""
    with suppress(UnicodeError):
        if isinstance(text, str) and HOST.fullmatch(host := text.encode("idna").decode().lower().removesuffix(".")):
            return host
    raise catalogue.NOT_A_CERTIFICATE_HOST.error(text=repr(text)[:80])


def check_certificate(chain_text: str, key_text: str, hosts: Sequence[str], now_s: float) -> GivenCertificate:
    """Return the certificate in two PEM texts if it can serve `hosts` at the Unix time `now_s`. Raises BadRequest.

    Either text may have the key and any of the certificates, in any order, and other lines between them.
    """
    from cryptography.hazmat.primitives import hashes, serialization  # Slow to import.

    certificates = _load_certificates(f"{chain_text}\n{key_text}")
    key = _load_key(key_text if "PRIVATE KEY" in key_text else chain_text)
    chain = _chain_of(key, certificates)
    for certificate in chain:
        _refuse_weak(certificate)
    leaf = chain[0]
    begins_s, ends_s = leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp()
    if ends_s <= now_s:
        raise catalogue.CERTIFICATE_HAS_EXPIRED.error(at=utc_of_s(ends_s, "seconds"))
    if now_s < begins_s:
        raise catalogue.CERTIFICATE_NOT_VALID_YET.error(at=utc_of_s(begins_s, "seconds"))
    try:
        names = names_of(leaf)
    except ValueError:
        raise catalogue.NO_CERTIFICATE_GIVEN.error() from None
    for host in hosts:
        if not is_among(host, names):
            raise catalogue.CERTIFICATE_LACKS_HOST.error(names=some_of(names) or "no name", host=host)
    encoding = serialization.Encoding.PEM
    blocks = [certificate.public_bytes(encoding) for certificate in chain]
    blocks.append(key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
    lacks_issuer = len(chain) == 1 and leaf.issuer != leaf.subject
    return GivenCertificate(b"".join(blocks).decode(), ends_s, leaf.fingerprint(hashes.SHA256()).hex(), lacks_issuer)


def _load_certificates(text: str) -> list[Certificate]:
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm

    try:
        certificates = x509.load_pem_x509_certificates(text.encode())
        for certificate in certificates:  # These parts are parsed only when they are used.
            _ = certificate.public_key(), certificate.signature_hash_algorithm, certificate.subject, certificate.issuer
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
        raise catalogue.NO_CERTIFICATE_GIVEN.error() from None  # The cause may quote the key.
    return certificates


def _load_key(text: str) -> PrivateKeyTypes:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    try:
        return load_pem_private_key(text.encode(), None)
    except TypeError:
        raise catalogue.KEY_ENCRYPTED.error() from None
    except (ValueError, UnsupportedAlgorithm):
        raise catalogue.NO_KEY_GIVEN.error() from None


def _chain_of(key: PrivateKeyTypes, certificates: Sequence[Certificate]) -> list[Certificate]:
    """Return the certificate of `key`, followed by its issuer's and so on, as far as `certificates` has them."""
    fitting = [certificate for certificate in certificates if certificate.public_key() == key.public_key()]
    if not fitting:
        raise catalogue.KEY_OF_OTHER_CERTIFICATE.error()
    chain = [max(fitting, key=lambda certificate: certificate.not_valid_after_utc)]  # A renewal may keep the key.
    for signed in chain:  # The list grows meanwhile. A cross-signed issuer has several certificates.
        for certificate in certificates:
            if certificate.subject == signed.issuer and certificate not in (*chain, *fitting):
                chain.append(certificate)
    return chain


def _refuse_weak(certificate: Certificate) -> None:
    """Raise BadRequest if OpenSSL or browsers would refuse `certificate`. HAProxy does not start with such a one."""
    from cryptography.hazmat.primitives.asymmetric import ec, rsa

    key, digest = certificate.public_key(), certificate.signature_hash_algorithm
    subject = certificate.subject.rfc4514_string() or "the certificate"
    is_good_rsa = isinstance(key, rsa.RSAPublicKey) and key.key_size >= _LEAST_RSA_BITS
    is_good_curve = isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in _CURVES
    if not (is_good_rsa or is_good_curve):
        raise catalogue.CERTIFICATE_WEAK.error(part="key", subject=subject)
    # Nobody checks the signature of a root, and old ones have SHA-1.
    if digest and digest.name in ("md5", "sha1") and certificate.issuer != certificate.subject:
        raise catalogue.CERTIFICATE_WEAK.error(part="signature", subject=subject)


def own_hosts(folder: Path) -> set[str]:
    """Return the host names and wildcards that have a certificate in `folder`. Blocks."""
    return {file.stem for file in folder.glob("*.pem")}


def read_own_certificates(folder: Path) -> list[ProxyCertificate]:
    """Return the certificates in `folder`, each with only the name that it was given for. Blocks."""
    return [
        replace(read_certificate(CertificateSource(str(folder / f"{host}.pem"))), names=(host,), is_own=True)
        for host in sorted(own_hosts(folder))
    ]


def write_own_certificates(folder: Path, pems: Mapping[str, str]) -> bool:
    """Make `folder` have exactly the certificates `pems`, by host name, for root only. Return whether it has changed.

    Blocks, and raises OSError.
    """
    present = {host: (folder / f"{host}.pem").read_bytes() for host in own_hosts(folder)}
    wanted = {host: pem.encode() for host, pem in pems.items()}
    for host, data in wanted.items():
        if data != present.get(host):
            folder.mkdir(0o700, exist_ok=True)
            replace_file(folder / f"{host}.pem", data)
    for host in present.keys() - wanted.keys():
        (folder / f"{host}.pem").unlink()
    return present != wanted
