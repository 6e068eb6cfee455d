# SPDX-License-Identifier: Apache-2.0
"""`[libvirt]` as a value, and the names of what farmd makes for a *guest*: a virtual machine of libvirt. Pure.

Each `name` is that of the guest's module. Its first mirrored directory is the *guest's folder*.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

UNIT_PREFIX = "farm-libvirt@"
PATIENCE_S = 300.0
"""By default, a guest's other checks must fail for this long. A guest answers nothing while it reboots or updates."""

# farmd's own files in a guest's folder.
DEFINITION_FILE, MEMORY_FILE, MANIFEST_FILE = "domain.xml", "memory.image", "memory.json"
OFF_FILE = "shut-down"
"""Exists while the guest is off on purpose, so that no failover or move starts it."""
AUTOSTART_FILE = "autostart"
"""Exists if libvirt started the guest at boot before farmd had it."""
OWN_FILES = (DEFINITION_FILE, MEMORY_FILE, MANIFEST_FILE, OFF_FILE, AUTOSTART_FILE)


@dataclass(frozen=True, slots=True)
class LibvirtSettings:
    """`[libvirt]`: the module runs the guest that libvirt calls `domain`."""

    domain: str


def unit(name: str) -> str:
    """Return the guest's systemd unit, without `.service`."""
    return UNIT_PREFIX + name


def run_folder(name: str) -> Path:
    """Return the folder that exists while the guest's unit runs."""
    return Path("/run/farm-libvirt", name)


def move_mark(name: str) -> Path:
    """Return the file by which the guest's unit knows at its stop that it must save the guest, and not shut it down."""
    return run_folder(name) / "move"
