# SPDX-License-Identifier: Apache-2.0
"""How this distribution names and installs the packages that farmd's messages ask for."""

from __future__ import annotations

import platform
from contextlib import suppress

_DEBIAN_MACHINES = {"x86_64": "amd64", "aarch64": "arm64"}
_INSTALL = {"debian": "apt-get install", "fedora": "dnf install"}
_REINSTALL = {"debian": "apt-get install --reinstall", "fedora": "dnf reinstall"}
_NAMES = {
    "bcc": {"debian": "python3-bpfcc libbpfcc", "fedora": "python3-bcc bcc"},
    "libbpf and xxHash": {"debian": "libbpf1 libxxhash0", "fedora": "libbpf xxhash-libs"},
    "resource-agents": {"ubuntu": "resource-agents-base resource-agents-extra"},
    "resource-agents for clouds": {
        "ubuntu": "resource-agents-base resource-agents-extra",
        "debian": "resource-agents",
        "rhel": "resource-agents resource-agents-cloud",
        "fedora": "resource-agents",
    },
    "kernel headers": {
        "ubuntu": "linux-headers-{release}",
        "debian": "linux-headers-{machine}",
        "fedora": "kernel-devel-{release}",
    },
}
"""Packages whose names differ, by the ids of os-release(5). The RHEL family says that it is like `fedora`."""


def _ids() -> list[str]:
    """Return the os-release id of this distribution, then the ids of those that it derives from."""
    with suppress(OSError):
        os_release = platform.freedesktop_os_release()
        return [os_release["ID"], *os_release.get("ID_LIKE", "").split()]
    return []


def install_advice(package: str, *, again: bool = False) -> str:
    """Return the advice for installing `package` on this distribution, such as "Run `dnf install e2fsprogs`".

    With `again`, the advice is to reinstall a damaged package.
    """
    ids, commands, names = _ids(), _REINSTALL if again else _INSTALL, _NAMES.get(package, {})
    command = next((commands[distribution] for distribution in ids if distribution in commands), "")
    if not command:
        return f"Install your distribution's package of {package}{' again' * again}"
    name, machine = (
        next((names[distribution] for distribution in ids if distribution in names), package),
        platform.machine(),
    )
    return f"Run `{command} {name.format(release=platform.release(), machine=_DEBIAN_MACHINES.get(machine, machine))}`"
