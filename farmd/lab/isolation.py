# SPDX-License-Identifier: Apache-2.0
"""Keeps a lab's commands away from the machine's own farmd and systemd.

Hosts share the machine's files. So each command gets an environment that names its host's socket, and a person's
command also gets mounts of its own, which put the host's folders where a real node has them.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import writing
from farmd.base.places import DEFAULT_CONFIG, DEFAULT_SOCKET, DEFAULT_STATE_DIR

_FOLDERS = {DEFAULT_CONFIG.parent: ".", DEFAULT_SOCKET.parent: ".", DEFAULT_STATE_DIR: "state"}
"""For each folder of a real node, its place in a host's home."""
_HIDDEN = (
    "/run/systemd",
    "/run/dbus",
    "/etc/systemd/system",  # Without a systemd, `systemctl disable` edits this by itself.
    "/run/log/journal",
    "/var/log/journal",
    "/sys/fs/bpf/farmd",
)
_MARK = ".lab-"
"""With a lab's name, a file in each mount point that the machine has only for its labs."""


def environment(home: Path) -> dict[str, str]:
    """Return the environment variables that point farmctl at the farmd in `home`, and cut systemctl
    off from systemd.
    """
    return {
        "FARMD_LAB": home.parent.name,
        "FARMCTL_SOCKET": str(home / DEFAULT_SOCKET.name),
        "SYSTEMCTL_FORCE_BUS": "1",
        "SYSTEMCTL_SKIP_SYSV": "1",  # Else `disable` edits the links in /etc/rc?.d before it fails.
        "DBUS_SYSTEM_BUS_ADDRESS": f"unix:path={home / 'no-bus'}",
    }


def with_own_files(lab: str, home: Path, argv: Sequence[str]) -> list[str]:
    """Return a command line that runs `argv` with a lab host's folder `home` mounted over farmd's usual folders.

    The machine's systemd and journal are hidden from the command. Missing mount points are created now, and marked as
    belonging to the lab named `lab`.
    """
    mounts = []
    for place, own in _FOLDERS.items():
        with writing(place, "Run as root"):
            (home / own).mkdir(exist_ok=True)  # A client has none so far.
            _make_mount_point(lab, place)
        mounts.append(["--rbind", str(home / own), str(place)])
    mounts += [["-t", "tmpfs", "-o", "ro", "none", place] for place in _HIDDEN if Path(place).is_dir()]
    script = [shlex.join(["mount", "--no-mtab", *words]) for words in mounts]
    script.append('cd "$PWD" 2>/dev/null || cd /')  # The caller may stand in a folder that is covered now.
    script.append('exec "$@"')
    return ["unshare", "--mount", "--propagation", "slave", "sh", "-ec", "\n".join(script), home.name, *argv]


def _make_mount_point(lab: str, place: Path) -> None:
    """Create the folder `place` if it is missing, and mark it as used by `lab` unless the machine had it anyway."""
    if not place.exists() or any(place.glob(f"{_MARK}*")):
        place.mkdir(exist_ok=True)
        (place / f"{_MARK}{lab}").touch()


def remove_mount_points(lab: str) -> None:
    """Remove the mount points that were created for the lab named `lab`, unless anything else is in them."""
    for place in _FOLDERS:
        with suppress(OSError):
            (place / f"{_MARK}{lab}").unlink()
            place.rmdir()
