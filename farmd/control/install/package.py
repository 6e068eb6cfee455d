# SPDX-License-Identifier: Apache-2.0
"""What a package file is. It is read here, since one server of a cluster may have dpkg, and another rpm."""

from __future__ import annotations

import email
import hashlib
import io
import lzma
import struct
import tarfile
import zlib
from dataclasses import dataclass

from farmd.base.findings.catalogue.install import NOT_A_PACKAGE, PACKAGE_CUT_SHORT
from farmd.control.install import rpm
from farmd.control.install.layout import ARCHITECTURES, Kind

WITH_PIPX = "On each such node in turn, run `pipx reinstall farmd && ~/.local/bin/farmctl node install`"
"""The next step for a server that has no package."""
_AR = b"!<arch>\n"
_AR_HEADER = struct.Struct("16s32x10s2x")
"""A member's name and size."""


@dataclass(frozen=True, slots=True)
class Package:
    """One of farmd's packages."""

    kind: Kind
    architecture: str
    """As `uname -m` says it."""
    version: str
    files: str
    """A checksum that tells packages of one version apart. A server computes the same for what it has installed."""


def read(data: bytes, subject: str) -> Package:
    """Parse `data` as a .deb or .rpm of farmd. Raises Refused about `subject` if it is none, or is cut short."""
    try:
        name, package = _deb(data) if data.startswith(_AR) else _rpm(data)
    except EOFError as error:
        raise PACKAGE_CUT_SHORT.error(package=subject) from error
    except (ValueError, LookupError, OSError, struct.error, tarfile.TarError, lzma.LZMAError, zlib.error):
        name = ""
    if name != "farmd":
        raise NOT_A_PACKAGE.error(package=subject)
    return package


def _deb(data: bytes) -> tuple[str, Package]:
    """Return the package name and description of the .deb file `data`. Raises EOFError if it is cut short."""
    members: list[slice] = []
    offset = len(_AR)
    while len(members) < 3:  # The format's version, the control files, the data.
        start = offset + _AR_HEADER.size
        end = start if start > len(data) else start + int(_AR_HEADER.unpack_from(data, offset)[1])
        if end > len(data):
            raise EOFError
        members.append(slice(start, end))
        offset = end + end % 2
    with tarfile.open(fileobj=io.BytesIO(data[members[1]])) as archive:
        files = {
            member.name: file.read() for member in archive if member.isfile() and (file := archive.extractfile(member))
        }
    control = dict(email.message_from_bytes(files["./control"]))
    architecture = {debian: name for name, debian in ARCHITECTURES.items()}.get(control["Architecture"], "")
    sums = hashlib.sha256(files.get("./md5sums", b"")).hexdigest()
    return control["Package"], Package(Kind.DEB, architecture, control["Version"], sums)


def _rpm(data: bytes) -> tuple[str, Package]:
    header = rpm.header_of(data)
    (name,), (version,), (architecture,) = map(header.texts, (rpm.Tag.NAME, rpm.Tag.VERSION, rpm.Tag.ARCH))
    return name, Package(Kind.RPM, architecture, version, hashlib.sha256(header.data).hexdigest())
