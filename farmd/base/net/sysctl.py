# SPDX-License-Identifier: Apache-2.0
"""Reads and writes settings below /proc/sys/net, those of this process's network namespace."""

from __future__ import annotations

import os
from pathlib import Path

from farmd.base.errors import KernelError, reason
from farmd.base.files.handles import scoped

_ROOT = Path("/proc/sys/net")
_LONGEST = 4096


def read(name: str) -> int | None:
    """Return the value of a network sysctl such as `ipv4/conf/all/arp_ignore`; None if it does not exist here."""
    try:
        # Not by pathlib and a text file: those cost far more, and farmd reads several settings each second.
        with scoped(os.open(f"{_ROOT}/{name}", os.O_RDONLY)) as file:
            return int(os.read(file, _LONGEST))
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, ValueError) as error:
        raise KernelError(
            sysctl_name_of(name), f"it cannot be read: {reason(error)}", "Check that /proc is mounted."
        ) from error


def write(name: str, value: int) -> None:
    """Set the network sysctl `name`, a path below /proc/sys/net, to `value`. Raises KernelError."""
    try:
        (_ROOT / name).write_text(f"{value}\n")
    except OSError as error:
        cause = f"it cannot be set to {value}: {reason(error)}"
        step = f"Run as root, or set {sysctl_name_of(name)}={value} in /etc/sysctl.d where /proc/sys is read-only."
        raise KernelError(f"setting {sysctl_name_of(name)}", cause, step) from error


def sysctl_name_of(name: str) -> str:
    """Convert a path below /proc/sys/net to sysctl(8)'s dotted name. A dot in an interface's name becomes a slash."""
    return "net." + "/".join(part.replace("/", ".") for part in name.replace(".", "\0").split("\0"))
