# SPDX-License-Identifier: Apache-2.0
"""Reads a proxy's certificates, chooses those that it serves, and tells which of them expire. Reading blocks."""

from __future__ import annotations

import hashlib
import os
import re
import shlex
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue.own_certificates import OWN_CERTIFICATE_EXPIRED, OWN_CERTIFICATE_EXPIRES
from farmd.base.findings.catalogue.proxy import PROXY_CERTIFICATE_EXPIRED, PROXY_CERTIFICATE_EXPIRES
from farmd.base.findings.finding import Finding
from farmd.config.module.values import CertificateSource

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_SERVER_NAME = re.compile(r"(\*\.)?[\w.-]+", re.ASCII)
_DAY_S = 86400
_WARNED_S = 30 * _DAY_S
_WARNED_PART = 1 / 6
"""Of a short lifetime. certbot renews when a third is left, so it has failed several times by then."""


@dataclass(frozen=True, slots=True)
class ProxyCertificate:
    """A certificate on this node's disk. One that cannot be read counts as valid, so that HAProxy names its fault."""

    chain: Path
    key: Path | None
    """None if the key is in `chain`."""
    digest: bytes
    """Of the contents of both files."""
    names: tuple[str, ...] = ()
    begins_s: float = -inf
    ends_s: float = inf
    is_own: bool = False
    """Whether a person has given it to a host name, which is then the only one in `names`."""

    def is_valid(self, now_s: float) -> bool:
        """Return whether the Unix time `now_s` is within the certificate's lifetime."""
        return self.begins_s <= now_s < self.ends_s

    def needs_renewal(self, now_s: float) -> bool:
        """Return whether the certificate has expired at the Unix time `now_s`, or soon will."""
        return now_s >= self.ends_s - min(_WARNED_S, _WARNED_PART * (self.ends_s - self.begins_s))

    def days_left(self, now_s: float) -> int:
        """Return in about how many days after the Unix time `now_s` the certificate expires; 0 if it has."""
        return max(round((self.ends_s - now_s) / _DAY_S), 1) if self.ends_s > now_s else 0


def read_certificate(source: CertificateSource) -> ProxyCertificate:
    """Read the certificate in the PEM file or certbot folder that `source` names, and find its key.

    An unreadable certificate is no error: it has no names and counts as valid, so that HAProxy names its fault.
    """
    place = Path(source.path)
    chain = place / "fullchain.pem" if os.path.isdir(place) else place
    usual_keys = (place / "privkey.pem", Path(f"{place}.key"), place.with_suffix(".key"))
    key = Path(source.key_path) if source.key_path else next(filter(os.path.isfile, usual_keys), None)
    try:
        return _parse(chain, key, (_fingerprint(chain), _fingerprint(key) if key else None))
    except OSError:
        return ProxyCertificate(chain, key, b"")


def served_certificates(certificates: Sequence[ProxyCertificate], now_s: float) -> Sequence[ProxyCertificate]:
    """Return the `certificates` that are valid at the Unix time `now_s`, or all if none is valid.

    Sorting them would not do: HAProxy chooses by the type of the key and by the name, whatever the dates.
    """
    return [certificate for certificate in certificates if certificate.is_valid(now_s)] or certificates


def with_name_filters(certificates: Sequence[ProxyCertificate]) -> list[tuple[ProxyCertificate, list[str]]]:
    """Return `certificates`, each with the filters for HAProxy's list that leave a name to its own certificate.

    HAProxy would prefer any ECDSA certificate, even a wildcard, to one with RSA. Without filters, a certificate serves
    all its names. One that is left without a name is dropped.
    """
    own_names = {certificate.names[0] for certificate in certificates if certificate.is_own}
    filtered: list[tuple[ProxyCertificate, list[str]]] = []
    for certificate in certificates:
        names = list(certificate.names) if certificate.is_own else _names_outside(certificate, own_names)
        excluded = [f"!{name}" for name in sorted(own_names.difference(names)) if is_among(name, names)]
        if not (certificate.is_own or excluded) and len(names) == len(certificate.names):
            filtered.append((certificate, []))
        elif names := list(filter(_SERVER_NAME.fullmatch, names)):
            filtered.append((certificate, names + excluded))
    return filtered


def covered_hosts(hosts: Iterable[str], certificates: Iterable[ProxyCertificate]) -> frozenset[str]:
    """Return those of `hosts` that one of `certificates` has, as they are or by a wildcard, whatever its dates."""
    names = {name for certificate in certificates for name in certificate.names}
    return frozenset(host for host in hosts if is_among(host, names))


def expiry_findings(
    module: str, certificates: Sequence[ProxyCertificate], now_s: float, *, are_named: bool
) -> list[Finding]:
    """Return a finding about the certificates that have expired, one about those that soon will, and one for each own.

    A certificate is left out if better ones have all its names. Unless the certificates `are_named` in the module,
    an expired one may belong to a former site, so that is only a warning while another is valid.
    """
    valid_names: set[str] = set()
    lasting_names: set[str] = set()
    expired = []
    expiring = []
    findings = []
    for certificate in certificates:
        if certificate.is_own:  # It speaks for its name, whatever other certificates have that.
            valid_names.update(certificate.names)
            lasting_names.update(certificate.names)
            if certificate.needs_renewal(now_s):
                findings.append(_own_expiry_finding(module, certificate, now_s))
        elif certificate.is_valid(now_s):
            valid_names.update(certificate.names)
            if certificate.needs_renewal(now_s):
                expiring.append(certificate)
            else:
                lasting_names.update(certificate.names)
        elif certificate.ends_s <= now_s:
            expired.append(certificate)

    expired_kind = PROXY_CERTIFICATE_EXPIRED if are_named or not valid_names else PROXY_CERTIFICATE_EXPIRES
    for kind, ending, covered in (
        (expired_kind, expired, valid_names),
        (PROXY_CERTIFICATE_EXPIRES, expiring, lasting_names),
    ):
        if needed := [certificate for certificate in ending if _names_outside(certificate, covered)]:
            first = min(needed, key=lambda certificate: certificate.ends_s)
            days = first.days_left(now_s)
            site = _names_outside(first, covered)[0]
            more = len(needed) - 1
            findings.append(kind(module=module, path=first.chain, site=site, days=days, has_ended=not days, more=more))
    return findings


def _own_expiry_finding(module: str, certificate: ProxyCertificate, now_s: float) -> Finding:
    host, days = certificate.names[0], certificate.days_left(now_s)
    kind = OWN_CERTIFICATE_EXPIRES if days else OWN_CERTIFICATE_EXPIRED
    return kind(module=module, site=host, option=shlex.quote(host), days=days, has_ended=not days)


def _names_outside(certificate: ProxyCertificate, covered: set[str]) -> list[str]:
    """Return the certificate's names that `covered` has neither as they are nor by a wildcard."""
    return [name for name in certificate.names if not is_among(name, covered)]


def is_among(name: str, names: Collection[str]) -> bool:
    """Return whether `names` has `name`, as it is or by a wildcard."""
    return name in names or f"*.{name.partition('.')[2]}" in names


def names_of(leaf: Certificate) -> list[str]:
    """Return the host names and wildcards of the certificate `leaf`, in lower case. Raises ValueError."""
    from cryptography import x509  # Slow to import.

    names = [str(name.value) for name in leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
    try:
        with suppress(x509.ExtensionNotFound):
            alternatives = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            names = alternatives.get_values_for_type(x509.DNSName) or names
    except (x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(error) from error
    return [name.lower() for name in names]


def _fingerprint(file: Path) -> tuple[int, ...]:
    """Return the inode, size and times of `file`, which differ after any change of it. Raises OSError."""
    status = file.stat()
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


@lru_cache(maxsize=8192)
def _parse(chain: Path, key: Path | None, _fingerprints: object) -> ProxyCertificate:
    """Parse the PEM certificate in the file `chain`, and hash it together with the file `key`. Raises OSError.

    A certificate that cannot be parsed gets no names and no dates. `_fingerprints` only keys the cache.
    """
    from cryptography import x509  # Slow to import.

    chain_pem = chain.read_bytes()
    digest = hashlib.sha256(chain_pem + (key.read_bytes() if key else b"")).digest()
    try:
        leaf = x509.load_pem_x509_certificate(chain_pem)
        names = names_of(leaf)
    except (ValueError, x509.InvalidVersion):
        return ProxyCertificate(chain, key, digest)
    lifetime = leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp()
    return ProxyCertificate(chain, key, digest, tuple(names or ["any name"]), *lifetime)
