# SPDX-License-Identifier: Apache-2.0
"""The certificates by which the nodes of a mirror authenticate each other. The mirror's own authority signs them."""

from __future__ import annotations

import os
import shutil
import ssl
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from farmd.base.errors import reason
from farmd.base.files.durable import sync_tree
from farmd.base.findings.catalogue.agent import (
    KEYS_OF_ANOTHER_NODE,
    MIRROR_CERTIFICATE_UNSIGNED,
    MIRROR_KEY_FILE_UNUSABLE,
    MIRROR_KEY_MISMATCH,
    PEER_CERTIFICATE_MISNAMED,
)
from farmd.base.findings.catalogue.tools import FOLDER_EXISTS
from farmd.base.net.certificates import certificate
from farmd.base.net.tls import mutual
from farmd.config.mirror.reader import MirrorConfig

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

WITNESS = "mirror-witness"
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""The order of the curve P-256. A private key is a number above 0 and below this one."""
AUTHORITY, CERTIFICATE, KEY = _FILES = "ca.pem", "node.pem", "node.key"


def node_name(node: int) -> str:
    """Return the DNS name in the certificate of the mirror's node number `node`."""
    return f"mirror-node-{node}"


@dataclass(frozen=True, slots=True)
class Keys:
    """A folder of keys: `ca.pem`, `node.pem` and `node.key`."""

    folder: Path

    def check(self, node: int) -> None:
        """Raise BadRequest if a key file cannot be used, or the certificate is not that of the mirror's node `node`.

        Only farmd calls this. In an agent the import of `cryptography` would cost 50 ms at each start, and 11 MB.
        """
        for path in (self.folder / name for name in (CERTIFICATE, KEY, AUTHORITY)):
            if cause := _why_unusable(path):
                raise MIRROR_KEY_FILE_UNUSABLE.error(path=path, cause=cause, number=node, files=_FILES)
        try:
            self.client()
        except OSError as error:
            raise MIRROR_KEY_MISMATCH.error(
                path=self.folder / KEY, certificate=CERTIFICATE, cause=reason(error)
            ) from error
        if not self._is_signed():
            raise MIRROR_CERTIFICATE_UNSIGNED.error(path=self.folder / AUTHORITY, certificate=CERTIFICATE)
        names, wanted = self.names(), node_name(node)
        if wanted not in names:
            raise KEYS_OF_ANOTHER_NODE.error(folder=self.folder, names=names or ["nobody"], wanted=wanted, number=node)

    def _is_signed(self) -> bool:
        """Return whether an authority in `ca.pem` has signed this node's certificate. TLS checks only the peer's."""
        from cryptography import x509
        from cryptography.exceptions import InvalidSignature

        certificate = x509.load_pem_x509_certificate((self.folder / CERTIFICATE).read_bytes())
        for authority in x509.load_pem_x509_certificates((self.folder / AUTHORITY).read_bytes()):
            with suppress(ValueError, TypeError, InvalidSignature):
                certificate.verify_directly_issued_by(authority)
                return True
        return False

    def names(self) -> list[str]:
        """Return the DNS names in this node's certificate. Raises OSError or ValueError."""
        from cryptography import x509

        certificate = x509.load_pem_x509_certificate((self.folder / CERTIFICATE).read_bytes())
        try:
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        except x509.ExtensionNotFound:
            return []
        return names.value.get_values_for_type(x509.DNSName)

    def written_ns(self) -> int:
        """Return when the certificate was written, in nanoseconds since 1970; 0 while the folder is being replaced."""
        try:
            return (self.folder / CERTIFICATE).stat().st_mtime_ns
        except FileNotFoundError:
            return 0

    def client(self) -> ssl.SSLContext:
        """Return the TLS context for outgoing connections. Pass the peer's name to it as `server_hostname`."""
        return mutual(self.folder / CERTIFICATE, self.folder / KEY, self.folder / AUTHORITY, is_server=False)

    def server(self) -> ssl.SSLContext:
        """Return the TLS context for incoming connections, whose clients need a certificate of the same authority.

        Unauthenticated clients may call, and reading the keys is slow. So all callers share one context, until a file
        changes.
        """
        statuses = [(self.folder / name).stat() for name in _FILES]
        return _server(self.folder, tuple((status.st_ino, status.st_ctime_ns, status.st_size) for status in statuses))

    def for_data_path(self, peer: int) -> dict[str, str]:
        """Return the key files' paths and the name of `peer`, as fields of a command to the data
        path or the receiver.
        """
        files = {"certificate": CERTIFICATE, "key": KEY, "authority": AUTHORITY}
        return {field: str(self.folder / file) for field, file in files.items()} | {"peer_name": node_name(peer)}


@lru_cache(maxsize=1)
def _server(folder: Path, _versions: object) -> ssl.SSLContext:
    """Return the cached server TLS context for the keys in `folder`.

    `_versions` is only a part of the cache's key: when a file changes, the context is made again.
    """
    return mutual(folder / CERTIFICATE, folder / KEY, folder / AUTHORITY, is_server=True)


def _why_unusable(path: Path) -> str:
    """Return why the key or certificate file `path` cannot be read or parsed; "" if it is usable."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    try:
        text = path.read_text()
    except FileNotFoundError:
        inside = sorted(subfolder.name for subfolder in path.parent.glob("node-*/")) if path.parent.is_dir() else []
        hint = f"there is no such file; the folder has {', '.join(inside)}: give the one for this node"
        return hint if inside else "no such file"
    except PermissionError as error:
        return f"it cannot be read ({error.strerror}); under systemd farmd may read nothing below /root or /home"
    except (OSError, ValueError) as error:
        return f"it cannot be read ({getattr(error, 'strerror', None) or 'it is not text'})"
    if "-----BEGIN " not in text:
        return "it is not a PEM file"
    try:
        if path.name == KEY:
            load_pem_private_key(text.encode(), None)
        else:
            x509.load_pem_x509_certificates(text.encode())
    except TypeError:
        return "it needs a password"
    except ValueError:
        return f"it is cut short or damaged, or holds no {'key' if path.name == KEY else 'certificate'}"
    return ""


def check_name(tls: ssl.SSLObject | ssl.SSLSocket, *wanted: str) -> None:
    """Raise PeerError if the other side's certificate is for none of `wanted`."""
    alternative_names: Any = (tls.getpeercert() or {}).get("subjectAltName", ())
    names = [value for kind, value in alternative_names if kind == "DNS"]
    if not set(wanted) & set(names):
        raise PEER_CERTIFICATE_MISNAMED.error(names=names or ["nobody"], wanted=" or ".join(wanted))


def make_from_farm(folder: Path, farm: str, secrets: Sequence[bytes]) -> None:
    """Make the keys for all mirrors of the cluster named `farm` in `folder`, replacing what is there. Raises OSError.

    Does nothing if the folder was made from the same `secrets`. Every node has the cluster's secrets, and derives the
    same authorities from them without asking the others. The first secret's authority signs the certificates. Nodes
    trust the authorities of all secrets, so they still accept each other while the cluster's key changes.
    """
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    def derive(secret: bytes, info: bytes) -> bytes:
        """Derive 48 bytes from a cluster `secret` by HKDF, for the purpose `info`."""
        return HKDF(hashes.SHA256(), 48, farm.encode(), info).derive(secret)

    # 384 bits modulo a number of 256 bits: every key is practically equally likely.
    authority_keys = [
        ec.derive_private_key(int.from_bytes(derive(secret, b"authority")) % (_ORDER - 1) + 1, ec.SECP256R1())
        for secret in secrets
    ]
    # The file `origin` has a fingerprint of each secret from which the keys in `folder` were made.
    origin, fingerprint = folder / "origin", "\n".join(derive(secret, b"mark").hex() for secret in secrets)
    if origin.exists() and origin.read_text() == fingerprint:
        return
    new = folder.with_name(f"{folder.name}.new")
    shutil.rmtree(new, ignore_errors=True)
    for made in make(new, farm, authority_keys[0]):
        with (made / AUTHORITY).open("ab") as trusted:
            for authority_key in authority_keys[1:]:
                also = certificate(f"farmd mirror {farm}", None, authority_key, authority_key)
                trusted.write(also.public_bytes(serialization.Encoding.PEM))
    (new / origin.name).write_text(fingerprint)
    sync_tree(new)
    shutil.rmtree(folder, ignore_errors=True)
    new.rename(folder)


def make(folder: Path, name: str, authority_key: EllipticCurvePrivateKey | None = None) -> list[Path]:
    """Make a certificate authority for the mirror `name`, and keys and certificates for both nodes and a witness.

    Returns their three subfolders of `folder`: `node-1`, `node-2` and `witness`. Without `authority_key`, the authority
    gets a new private key that is not kept. Raises Refused if `folder` exists.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    if folder.exists():
        raise FOLDER_EXISTS.error(folder=folder)
    authority_key = authority_key or ec.generate_private_key(ec.SECP256R1())
    authority = certificate(f"farmd mirror {name}", None, authority_key, authority_key)
    pem = serialization.Encoding.PEM
    made = []
    for who in (node_name(1), node_name(2), WITNESS):
        key = ec.generate_private_key(ec.SECP256R1())
        secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        target = folder / who.removeprefix("mirror-")
        target.mkdir(mode=0o700, parents=True)
        (target / AUTHORITY).write_bytes(authority.public_bytes(pem))
        names = x509.SubjectAlternativeName([x509.DNSName(who)])
        signed = certificate(who, authority.subject, key, authority_key, names)
        (target / CERTIFICATE).write_bytes(signed.public_bytes(pem))
        with open(os.open(target / KEY, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(secret)
        made.append(target)
    return made


def check_keys(config: MirrorConfig) -> None:
    """Check the key files of the mirror `config` with `Keys.check`, which raises. A mirror without keys passes."""
    if config.keys:
        Keys(Path(config.keys)).check(config.node)
