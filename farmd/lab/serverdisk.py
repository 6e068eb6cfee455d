# SPDX-License-Identifier: Apache-2.0
"""The disk that each server of a lab starts with: a Debian from its own packages, built once and kept.

Building takes minutes, most of it downloads; a copy takes half a second. The disk holds what a server has before
anybody installs farmd: systemd, nginx, and the libraries that farmd's package needs, so that tests need no network.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from farmd.base import programs
from farmd.base.findings.catalogue.lab import LAB_DISK_NOT_BUILT
from farmd.lab.network_managers import NETWORKD_UNITS, UDEV_UNITS
from farmd.lab.plan import DEFAULT_DEBIAN, SUITES

PACKAGES = (
    *("systemd", "systemd-sysv", "udev", "dbus", "libpam-systemd", "procps", "e2fsprogs", "less", "bash-completion"),
    *("iproute2", "iputils-ping", "nftables", "curl", "ca-certificates", "openssl", "nginx-light"),
    *("python3", "libbpf1", "libxxhash0"),
)
"""Names that every release has. They bring libssl, libelf and zlib, whose names differ."""
_SIZE = "8G"
"""Room for a database; the file has holes and takes what is used."""
_SOURCES = Path("/etc/apt/sources.list.d/debian.sources")
_SMALLER = ("/usr/share/man/*", "/usr/share/locale/*", "/usr/share/doc/*")
_QUICK = "force-unsafe-io"
"""dpkg flushes each file to the disk otherwise, which takes minutes on a busy one."""
_MASKED = (*NETWORKD_UNITS, *UDEV_UNITS, "systemd-firstboot.service")
"""The lab sets addresses from outside, unless its plan names a network manager. Units would wait for these."""
_ON_DISK = """
image=$1 root=$2 script=$3
shift 3
mount -o loop "$image" "$root"
mount -t proc proc "$root/proc"
export DEBIAN_FRONTEND=noninteractive
unset TMPDIR # The disk may have no such folder.
# A database that starts when it is installed would keep the disk busy, and write into it.
printf '#!/bin/sh\nexit 101\n' > "$root/usr/sbin/policy-rc.d"
chmod +x "$root/usr/sbin/policy-rc.d"
eval "$script"
rm "$root/usr/sbin/policy-rc.d"
umount "$root/proc" "$root"
"""
_ADD = """
cp /etc/resolv.conf "$root/etc/resolv.conf"
chroot "$root" apt-get -q update
chroot "$root" apt-get -qy install --no-install-recommends "$@"
chroot "$root" apt-get clean
rm -rf "$root"/var/lib/apt/lists/*
"""


def disk(extra: Sequence[str], progress: Callable[[str], None], debian: int = DEFAULT_DEBIAN) -> Path:
    """Return the path of a disk image of the release `debian` with the `extra` packages, building it if needed.

    Raises:
        FarmError: a package cannot be had; the message names the log.
    """
    folder = _folder()
    folder.mkdir(parents=True, exist_ok=True)
    base = folder / f"debian{debian}-{_digest(_SIZE, *PACKAGES)}.img"
    wanted = base if not extra else folder / f"{base.stem}-{_digest(*sorted(extra))}.img"
    for image, packages in ((base, PACKAGES), (wanted, tuple(extra))):
        with image.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not image.exists():
                progress(f"building a disk with Debian {debian} ({len(packages)} packages; kept in {folder})")
                with tempfile.TemporaryDirectory(dir=folder) as scratch:
                    made = _build(debian, Path(scratch)) if image == base else _add(base, packages, Path(scratch))
                    made.replace(image)
    return wanted


def sources_for(debian: int, sources: str) -> str:
    """Rewrite apt's `sources` for the release `debian`, keeping the same mirrors."""
    rewritten = re.sub(r"(?m)^Suites:.*", lambda line: re.sub(r"(?<=\s)[a-z]+", SUITES[debian], line[0]), sources)
    # Debian 13 calls the keyring .pgp, and keeps the name that Debian 12 knows.
    return rewritten.replace("debian-archive-keyring.pgp", "debian-archive-keyring.gpg")


def unpack(debian: int, package: str, root: Path) -> None:
    """Unpack `package` of the release `debian`, and what it needs, into the new folder `root`. Raises FarmError.

    No script of a package runs, so this needs no privilege.
    """
    mode = "root" if os.geteuid() == 0 else "chrootless"  # A newer mmdebstrap refuses the latter to root.
    _bootstrap(debian, root, [f"--mode={mode}", "--variant=extract", f"--include={package}"])


def _bootstrap(debian: int, root: Path, options: Sequence[str]) -> None:
    """Have mmdebstrap fill `root` from this machine's mirror of Debian, or else from its own."""
    with tempfile.TemporaryDirectory() as scratch:
        sources = []
        if _SOURCES.exists():
            Path(scratch, _SOURCES.name).write_text(sources_for(debian, _SOURCES.read_text()))
            sources.append(f"{scratch}/{_SOURCES.name}")
        _run(["mmdebstrap", *options, SUITES[debian], str(root), *sources])


def _folder() -> Path:
    """Return the folder for disk images: `.build/servers` in a clone of the repository, else the system's cache."""
    clone = Path(__file__).parents[2]
    return clone / ".build" / "servers" if (clone / "pyproject.toml").exists() else Path("/var/cache/farmd/servers")


def _digest(*parts: str) -> str:
    """Return a short hash of `parts`, for the name of a disk image."""
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:12]


def _build(debian: int, scratch: Path) -> Path:
    root, image = scratch / "root", scratch / "disk.img"
    options = [f"--dpkgopt=path-exclude={path}" for path in _SMALLER]
    options += [f"--dpkgopt={_QUICK}", '--aptopt=Acquire::Languages "none"']
    _bootstrap(debian, root, ["--variant=minbase", *options, f"--include={','.join(PACKAGES)}"])
    # What is installed later comes whole, manual pages included.
    (root / "etc/dpkg/dpkg.cfg.d/99mmdebstrap").write_text(f"{_QUICK}\n")
    units = root / "etc/systemd/system"
    for unit in _MASKED:
        (units / unit).unlink(missing_ok=True)
        (units / unit).symlink_to("/dev/null")
    (root / "etc/nginx/sites-enabled/default").unlink()
    _run(["mkfs.ext4", "-q", "-F", "-d", str(root), str(image), _SIZE])
    return image


def _add(base: Path, packages: Sequence[str], scratch: Path) -> Path:
    image = scratch / "disk.img"
    copy(base, image)
    change(image, _ADD, packages)
    return image


def change(image: Path, script: str, arguments: Sequence[str]) -> None:
    """Run the shell `script` with `arguments` while the disk `image` is mounted at $root. Raises FarmError.

    Packages that the script installs there start no service.
    """
    # In mounts of its own: they end with it, however it ends.
    shell = ["unshare", "--mount", "--propagation", "slave", "sh", "-ec", _ON_DISK, "change"]
    with tempfile.TemporaryDirectory() as root:
        _run([*shell, str(image), root, script, *arguments])


def copy(image: Path, target: Path) -> None:
    """Copy a disk image with its holes."""
    _run(["cp", "--sparse=always", str(image), str(target)])


def _run(argv: list[str]) -> None:
    """Run `argv`. If it fails, save its output in a log file, and raise LAB_DISK_NOT_BUILT."""
    done = programs.run(argv)
    if done.status:
        log = Path(tempfile.gettempdir()) / "farmd-lab-disk.log"
        log.write_text(done.output + done.errors)
        last = (done.errors.strip().splitlines() or ["no message"])[-1]
        raise LAB_DISK_NOT_BUILT.error(program=argv[0], cause=last, log=log)


if __name__ == "__main__":
    # An argument names a release of Debian.
    disk((), lambda text: print(text, flush=True), *map(int, sys.argv[1:]))  # noqa: T201
