# SPDX-License-Identifier: Apache-2.0
"""`python -m tests.declared TARGET COMMAND...` runs a command as if on a bare Debian that `make TARGET` has set up.

The command gets mounts of its own, in which /usr lacks every other program. So a test that uses one fails on each
machine, also if it names the program by its path, or sets a PATH of its own. Libraries and data are not hidden.
"""

from __future__ import annotations

import glob
import os
import re
import shutil
import stat
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from farmd.base import libc

ROOT = Path(__file__).parents[1]
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_CLONE_NEWNS = 0x20000
_FIELDS = (
    "${db:Status-Status};${Package};${Essential};${Priority};${Provides};${Pre-Depends},${Depends};${db-fsys:Files}"
)
_ALWAYS_VISIBLE = ("/usr/sbin/policy-rc.d", sys.executable)


@dataclass(frozen=True)
class Package:
    name: str
    is_in_bare_debian: bool
    provides: list[str]
    depends: list[list[str]]
    """For each dependency, its alternatives."""
    files: list[str]


def installed_packages() -> list[Package]:
    def names(field: str) -> list[str]:
        return re.findall(r"(?:^|[,|])\s*([\w.+-]+)", field)

    listing = subprocess.check_output(["dpkg-query", "--show", f"--showformat={_FIELDS}\f"])
    packages = []
    for entry in os.fsdecode(listing).split("\f")[:-1]:
        status, name, essential, priority, provides, depends, files = entry.split(";", 6)
        if status == "installed":
            is_in_bare_debian = essential == "yes" or priority == "required" or name == "apt"
            alternatives = [names(dependency) for dependency in depends.split(",")]
            paths = [_canonical(line.strip()) for line in files.splitlines()]
            packages.append(Package(name, is_in_bare_debian, names(provides), alternatives, paths))
    return packages


def with_dependencies(wanted: Iterable[str], packages: list[Package]) -> set[str]:
    """Return the installed packages among `wanted`, and those that they depend on. Of alternatives, one counts."""
    providers = defaultdict(list)
    for package in packages:
        providers[package.name].insert(0, package)
        for virtual in package.provides:
            providers[virtual].append(package)
    waiting = [[name] for name in wanted]
    chosen = set()
    for alternatives in waiting:
        candidates = [package for name in alternatives for package in providers[name]]
        if candidates and not any(package.name in chosen for package in candidates):
            chosen.add(candidates[0].name)
            waiting += candidates[0].depends
    return chosen


def declared(target: str) -> tuple[list[str], list[str]]:
    """Return the packages of a target, and the files on this machine by which set-up takes them for present."""
    lines = [line.split() for line in subprocess.check_output([ROOT / ".ci/packages", target], text=True).splitlines()]
    files = []
    for sign in (sign for line in lines for sign in line[1:]):
        if sign.startswith("/"):
            files += glob.glob(sign)
        elif program := shutil.which(sign, path=f"{os.environ['PATH']}:{PATH}"):
            files.append(program)
    return [line[0] for line in lines], files


def undeclared_programs(names: list[str], signs: list[str]) -> set[str]:
    """Return the programs below /usr that neither a bare Debian has, nor the packages `names`, nor those of `signs`."""
    packages = installed_packages()
    visible = {path for sign in (*signs, *_ALWAYS_VISIBLE) for path in (_canonical(sign), os.path.realpath(sign))}
    # A machine may have a program from another package than the declared one, such as nginx from nginx-full.
    stand_ins = [package.name for package in packages if not visible.isdisjoint(package.files)]
    bare = [package.name for package in packages if package.is_in_bare_debian]
    chosen = with_dependencies([*bare, *names, *stand_ins], packages)
    visible.update(path for package in packages if package.name in chosen for path in package.files)
    candidates = {path for package in packages for path in package.files}
    for folder in filter(os.path.isdir, PATH.split(":")):
        # The links of update-alternatives belong to no package. They lead nowhere once their programs are hidden.
        candidates.update(_canonical(entry.path) for entry in os.scandir(folder) if not _is_alternative(entry.path))
    return {path for path in candidates - visible if _is_program(path)}


def replacements(hidden: set[str], signs: list[str]) -> dict[str, str]:
    """Return links that keep declared programs in reach: those outside PATH, and awk if it leads to a hidden gawk."""
    links = {}
    for sign in signs:
        name = os.path.basename(sign)
        if not sign.startswith("/usr/") and not shutil.which(name, path=PATH):
            links[f"/usr/local/bin/{name}"] = sign
    for link in glob.glob("/usr/bin/*") + glob.glob("/usr/sbin/*"):
        if _is_alternative(link) and _canonical(os.readlink(os.readlink(link))) in hidden:
            query = ["update-alternatives", "--list", os.path.basename(os.readlink(link))]
            choices = subprocess.run(query, capture_output=True, text=True, check=False).stdout.split()
            links.update((link, choice) for choice in choices if _canonical(choice) not in hidden)
    return links


def cover_usr(hidden: set[str], links: dict[str, str]) -> None:
    """Give this process a /usr of its own, without the files `hidden` and with `links`."""
    libc.call("unshare", _CLONE_NEWNS)
    layer = tempfile.mkdtemp()
    # Only these stop passing mounts on: whoever cleans up after a killed test must see its lab in /run/netns.
    for folder in ("/usr", layer):
        mount_point = subprocess.check_output(["findmnt", "-fno", "TARGET", "--target", folder], text=True).strip()
        subprocess.run(["mount", "--make-slave", mount_point], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "none", layer], check=True)
    umask = os.umask(0o022)
    for path in hidden | links.keys():
        place = Path(layer, os.path.relpath(path, "/usr"))
        place.parent.mkdir(parents=True, exist_ok=True)
        if path in links:
            place.symlink_to(links[path])
        else:
            os.mknod(place, stat.S_IFCHR, 0)  # An overlay's whiteout.
    os.umask(umask)
    subprocess.run(["mount", "-t", "overlay", "-o", f"ro,lowerdir={layer}:/usr", "none", "/usr"], check=True)
    subprocess.run(["umount", layer], check=True)
    os.rmdir(layer)


_real_folder = cache(os.path.realpath)


def _canonical(path: str) -> str:
    """Return /usr/bin/sh for /bin/sh: packages name both. A link in the last part stays."""
    folder, name = os.path.split(path)
    return os.path.join(_real_folder(folder), name)


def _is_alternative(path: str) -> bool:
    return os.path.islink(path) and os.readlink(path).startswith("/etc/alternatives/") and os.path.exists(path)


def _is_program(path: str) -> bool:
    is_library = re.search(r"\.so($|\.)", path)
    return path.startswith("/usr/") and not is_library and os.access(path, os.X_OK) and os.path.isfile(path)


def main(target: str, *command: str) -> None:
    if os.geteuid() != 0:
        sys.exit(f"Run `make {target}` as root: its tests mount file systems and load BPF programs.")
    if not Path("/etc/debian_version").exists():
        print("All programs of this machine stay visible: only dpkg is asked for their packages.", file=sys.stderr)
        os.execvp(command[0], command)
    names, signs = declared(target)
    hidden = undeclared_programs(names, signs)
    cover_usr(hidden, replacements(hidden, signs))
    os.execvpe(command[0], command, os.environ | {"PATH": PATH})


if __name__ == "__main__":
    main(*sys.argv[1:])
