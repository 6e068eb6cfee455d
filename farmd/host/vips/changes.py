# SPDX-License-Identifier: Apache-2.0
"""What `setup.apply` changed on this machine, kept in a file so that `setup.remove` can put it back.

The file is in /run, because a reboot undoes these changes, too, and a full disk must not keep farmd from starting. Each
change is recorded before it is made. So after a crash the file may name a change that was not made, but it never lacks
one that was.
"""

from __future__ import annotations

import errno
import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from farmd.base.errors import reason
from farmd.base.files.durable import replace_file
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.system import FILE_UNREADABLE, FILE_UNWRITABLE, RUN_FILE_UNWRITABLE

FILE = "net.json"


@dataclass(slots=True)
class HostChanges:
    """Changes made in one network namespace."""

    addresses: list[str] = field(default_factory=list)
    """VIPs that we put on lo."""
    settings: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Setting -> (value found, value set)."""
    macs: list[tuple[str, str]] = field(default_factory=list)
    """(interface, MAC address) that we told the interface to accept."""
    promiscuous: list[str] = field(default_factory=list)
    """Interfaces that we made promiscuous."""


def load(folder: Path) -> HostChanges:
    """Read the record of host changes in `folder`; return an empty one if it is missing or damaged.

    Raises KernelError if farmd lacks descriptors or memory.
    """
    try:
        return StateFile.of_type(HostChanges, folder / FILE, HostChanges(), is_strict=True).read()
    except OSError as error:
        raise FILE_UNREADABLE.error(path=folder / FILE, cause=reason(error)) from error


def save(record: HostChanges, folder: Path) -> None:
    """Write the `record` of host changes atomically into `folder`. Raises KernelError."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(folder / FILE, json.dumps(asdict(record), indent=1).encode())
    except OSError as error:
        kind = FILE_UNWRITABLE if error.errno in (errno.ENOSPC, errno.EDQUOT) else RUN_FILE_UNWRITABLE
        raise kind.error(path=folder / FILE, cause=reason(error)) from error


def discard(folder: Path) -> None:
    """Delete the record of host changes in `folder`."""
    (folder / FILE).unlink(missing_ok=True)
