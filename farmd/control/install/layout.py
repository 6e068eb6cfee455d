# SPDX-License-Identifier: Apache-2.0
"""Where farmd's files lie on a server.

`HOME` is a virtual environment on the system's Python. It serves each of `PYTHONS`, so that the system may be upgraded
under it: compiled modules carry their Python's version in their names, and lie side by side.
"""

from __future__ import annotations

import os
import shutil
from enum import StrEnum
from pathlib import Path

PYTHONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""The kernel's and RPM's name, and Debian's."""
HOME = Path("/usr/lib/farmd")
PYTHON = HOME / "bin/python3"
LIBRARIES = HOME / f"lib/python{PYTHONS[0]}/site-packages"
STARTUP_FILE = LIBRARIES / "farmd.pth"
SHARED = Path("/usr/share/farmd")
NEEDRESTART = Path("/etc/needrestart/conf.d/farmd.conf")
DPKG_HOOKS = Path("/etc/dpkg/dpkg.cfg.d/farmd")
_KIND = HOME / "installed-from"

_HERE = Path(__file__).parent
FILES = {
    Path("/usr/bin/farmctl"): _HERE / "scripts/farmctl",
    Path("/usr/sbin/farmd"): _HERE / "scripts/farmd",
    HOME / "upgrade-server": _HERE / "scripts/upgrade-server",
    HOME / "drain-before-shutdown": _HERE / "scripts/drain-before-shutdown",
    HOME / "end-light-modules": _HERE / "scripts/end-light-modules",
    Path("/usr/lib/systemd/logind.conf.d/50-farmd.conf"): _HERE / "conf/logind.conf",
    Path("/usr/lib/sysusers.d/farmd.conf"): _HERE / "conf/sysusers.conf",
    Path("/usr/lib/tmpfiles.d/farmd.conf"): _HERE / "conf/tmpfiles.conf",
    HOME / "reload-nginx": _HERE / "scripts/reload-nginx",
    HOME / "reload-apache": _HERE / "scripts/reload-nginx",
    HOME / "reload-php-fpm": _HERE / "scripts/reload-php-fpm",
    HOME / "around-dpkg": _HERE / "scripts/around-dpkg",
    SHARED / "fail2ban/farmd.conf": _HERE / "conf/fail2ban.conf",
    STARTUP_FILE: _HERE / "conf/farmd.pth",
    DPKG_HOOKS: _HERE / "conf/dpkg.cfg",
    NEEDRESTART: _HERE / "conf/needrestart.conf",
}
"""The place of each file, and its source. `files` adds the units."""


class Kind(StrEnum):
    """What farmd was installed from."""

    DEB = "deb"
    RPM = "rpm"
    WHEEL = "wheel"


def installed_kind() -> Kind | None:
    """Return whether this server's farmd was installed from a .deb, an .rpm or a wheel; None if it has none."""
    try:
        return Kind(_KIND.read_text().strip())
    except (FileNotFoundError, ValueError):
        return None


def write_installed_kind(root: Path, kind: Kind) -> None:
    """Record below `root` the `kind` of package that farmd was installed from, for `installed_kind`."""
    below(root, HOME).mkdir(parents=True, exist_ok=True)
    below(root, _KIND).write_text(f"{kind}\n")


def files() -> dict[Path, Path]:
    """Map the installed path of each of farmd's files, except its libraries, to its source."""
    return FILES | {Path("/usr/lib/systemd/system", unit.name): unit for unit in sorted(_HERE.glob("units/*"))}


def below(root: Path, place: Path) -> Path:
    """Return where the absolute path `place` lies in a tree whose top is `root`."""
    return root / place.relative_to("/")


def write(root: Path, interpreter: Path, pythons: tuple[str, ...] = PYTHONS) -> None:
    """Write farmd's scripts, units and virtual environment below `root`, without the libraries.

    The environment runs on the Python `interpreter`, and has a library folder for each version in `pythons`.
    """
    for place, source in files().items():
        target = below(root, place)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.unlink(missing_ok=True)  # A shell may be reading the old one.
        shutil.copyfile(source, target)
        target.chmod(0o755 if source.parent.name == "scripts" else 0o644)
    libraries = below(root, LIBRARIES)
    libraries.mkdir(parents=True, exist_ok=True)
    links = {libraries.parent.with_name(f"python{version}"): Path(libraries.parent.name) for version in pythons}
    links.pop(libraries.parent, None)
    links[below(root, PYTHON)] = Path(os.path.relpath(interpreter, PYTHON.parent))
    links[below(root, SHARED / "monitoring")] = Path(
        "../..", LIBRARIES.relative_to("/usr"), "farmd/status/metrics/files"
    )
    for link, destination in links.items():
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(destination)
    below(root, HOME / "pyvenv.cfg").write_text(f"home = {interpreter.parent}\ninclude-system-site-packages = false\n")


def scriptlet(kind: Kind, steps: str) -> str:
    """Return a shell script for a package of `kind` that runs `steps`, with the functions of `scriptlets.sh`."""
    return f"#!/bin/sh\nset -e\nkind={kind}\n\n{(_HERE / 'scripts/scriptlets.sh').read_text()}\n{steps}"
