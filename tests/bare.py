# SPDX-License-Identifier: Apache-2.0
"""`python -m tests.bare [DEBIAN...]` types the README's first commands into a bare Debian, in a clone of HEAD.

It says what each command has installed, and fails if one fails, enables a unit, or installs more for the demo than
builds and runs it. The root of a failed run stays in `.build/bare`.
"""

from __future__ import annotations

import fnmatch
import os
import shutil
import subprocess
import sys
from pathlib import Path

from farmd.lab.plan import SUITES
from farmd.lab.serverdisk import sources_for
from tests.declared import PATH
from tests.servers.documents import ROOT, blocks

FOLDER = ROOT / ".build/bare"
NOT_FOR_THE_DEMO = (
    *("chromium*", "postgresql*", "mariadb*", "redis*", "qemu*", "fail2ban", "prometheus*", "haproxy", "systemd"),
    *("linux-headers-*", "*bpfcc*"),
)
_SOURCES = Path("/etc/apt/sources.list.d/debian.sources")
_WAY_TO_THE_MIRRORS = ("/etc/hosts", "/etc/pip.conf", "/usr/local/share/ca-certificates")
_PASSED_ON = ("http_proxy", "https_proxy", "no_proxy", "PIP_INDEX_URL")
# Not chroot: the tests make mount namespaces, whose root must be the real one.
_ENTER = """
mount --bind "$1" "$1"
cd "$1"
mount -t proc proc proc
mount --rbind /sys sys
mount --rbind /dev dev
mount -t tmpfs -o mode=755 none run
mkdir run/lock
pivot_root . mnt
umount --lazy /mnt
cd /srv/farmd
sh -c "$2"
exit
"""


def make_root(debian: int) -> Path:
    """Return a new root with only the required packages and apt, and a clone in /srv/farmd."""
    root = FOLDER / f"debian{debian}"
    shutil.rmtree(root, ignore_errors=True)
    FOLDER.mkdir(parents=True, exist_ok=True)
    command = ["mmdebstrap", "--quiet", "--variant=minbase", "--dpkgopt=force-unsafe-io", SUITES[debian], str(root)]
    if _SOURCES.exists():
        (FOLDER / _SOURCES.name).write_text(sources_for(debian, _SOURCES.read_text()))
        command.append(str(FOLDER / _SOURCES.name))
    subprocess.run(command, check=True)
    for sources in list(root.glob(f"etc/apt/sources.list.d/*{_SOURCES.name}")):
        sources.rename(
            sources.with_name(_SOURCES.name)
        )  # mmdebstrap numbers it, and the lab's disks look for this name.
    settings = filter(os.path.exists, _WAY_TO_THE_MIRRORS)
    subprocess.run(["cp", "--parents", "--dereference", "--recursive", *settings, root], check=True)
    subprocess.run(["git", "clone", "--quiet", "--no-hardlinks", ROOT, root / "srv/farmd"], check=True)
    run(root, "apt-get -qq update")
    return root


def run(root: Path, command: str) -> None:
    """Run a shell command in the root's clone. Its mounts and processes end with it."""
    environment = {"PATH": PATH, "HOME": "/root", "LANG": "C.UTF-8"}
    environment |= {name: os.environ[name] for name in _PASSED_ON if name in os.environ}
    apart = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
    if subprocess.run([*apart, "sh", "-ec", _ENTER, "sh", root, command], env=environment, check=False).returncode:
        sys.exit(f"`{command}` has failed in {root}, which is kept.")


def package_sizes_kib(root: Path) -> dict[str, int]:
    query = ["dpkg-query", f"--admindir={root}/var/lib/dpkg", "--show", "--showformat=${Package} ${Installed-Size}\n"]
    rows = map(str.split, subprocess.check_output(query, text=True).splitlines())
    return {name: int(size) for name, size in rows}


def enabled(root: Path) -> set[str]:
    """Return the links by which systemd or another init starts something."""
    links = [*root.glob("etc/systemd/*/*.wants/*"), *root.glob("etc/systemd/*/*.requires/*")]
    return {str(link.relative_to(root)) for link in (*links, *root.glob("etc/rc[2-5S].d/S*"))}


def check(root: Path, command: str) -> str:
    """Run one of the README's commands, and return a line about what it has installed."""
    packages_before, enabled_before = package_sizes_kib(root), enabled(root)
    print(f"== {root.name}: {command}", flush=True)
    run(root, command)
    added = {name: size for name, size in package_sizes_kib(root).items() if name not in packages_before}
    assert enabled(root) == enabled_before, enabled(root) ^ enabled_before
    if command == "make demo":
        needless = [name for pattern in NOT_FOR_THE_DEMO for name in fnmatch.filter(added, pattern)]
        assert not needless, needless
    megabytes = sum(added.values()) * 1024 / 1e6
    return (
        f"{root.name}: `{command}` passed; it installed {len(added)} packages, {megabytes:.0f} MB, and enabled nothing"
    )


def main(*releases: str) -> None:
    (block,) = (block for block in blocks(ROOT / "README.md", "sh") if "make demo" in block)
    commands = [line.partition("#")[0].strip() for line in block.splitlines()]
    results = []
    for debian in map(int, releases or SUITES):
        root = make_root(debian)
        results += [check(root, command) for command in commands]
        shutil.rmtree(root)
    print(*results, sep="\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
