# SPDX-License-Identifier: Apache-2.0
"""Finds the packages that this server lacks. `python -m farmd.host.installing FOLDER` is the task that gets them."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from glob import glob
from pathlib import Path

from farmd.base import programs
from farmd.base.findings.catalogue.provisions import PACKAGES_NOT_INSTALLED
from farmd.base.privacy import private
from farmd.host import tasks

APT_GET = """\
apt_get() {
    apt-get --quiet --assume-yes -o DPkg::Lock::Timeout=600 -o Dpkg::Use-Pty=0 \\
        -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold "$@"
}
# apt refuses to work after an interrupted dpkg. If dpkg only runs for somebody else, apt waits for it.
dpkg --force-confdef --force-confold --configure --pending || true
"""
"""Shell code that makes the function `apt_get` ready, which asks no question."""

_APT_INSTALL = f"""\
# The node has clients, so needrestart may only list the services that have old libraries.
export DEBIAN_FRONTEND=noninteractive APT_LISTCHANGES_FRONTEND=none NEEDRESTART_MODE=l LANG=C.UTF-8
{APT_GET}
apt_get update || true  # One broken source must not keep the others' packages away.
# Without Pattern-Only, an unknown name with a dot would be a regular expression.
apt_get install --no-remove --no-install-recommends -o APT::Cmd::Pattern-Only=true -- "$@"
"""
_ASK_S = 30.0


@dataclass(frozen=True, slots=True)
class _OwnNeed:
    """A package whose program farmd starts. If that is there, it does not matter who has installed it."""

    programs: tuple[str, ...]
    """Patterns of paths, or names on the PATH."""
    unit: str = ""
    """The package starts this unit, and farmd does not want it to."""
    in_dnf: str = ""


_OWN_NEEDS = {
    "haproxy": _OwnNeed(("/usr/sbin/haproxy",), "haproxy"),
    "nginx": _OwnNeed(("/usr/sbin/nginx",), "nginx"),
    "syncthing": _OwnNeed(("syncthing",)),
    "certbot": _OwnNeed(("certbot", "/snap/bin/certbot")),
    "restic": _OwnNeed(("restic",)),
    "postgresql": _OwnNeed(
        ("/usr/lib/postgresql/*/bin/postgres", "/usr/pgsql-*/bin/postgres", "/usr/bin/postgres"),
        "postgresql",
        "postgresql-server",
    ),
    "postgresql-client": _OwnNeed(("/usr/lib/postgresql/*/bin/psql", "/usr/pgsql-*/bin/psql", "/usr/bin/pg_upgrade")),
    "mariadb-server": _OwnNeed(("/usr/sbin/mariadbd", "/usr/sbin/mysqld"), "mariadb"),
    "mariadb-client": _OwnNeed(("mariadb", "mysql"), in_dnf="mariadb"),
    "redis-server": _OwnNeed(("/usr/bin/redis-server",), "redis-server", "redis"),
    "redis-tools": _OwnNeed(("redis-cli",), in_dnf="redis"),
}


@dataclass(frozen=True, slots=True)
class InstallJob:
    """The packages that a node must have."""

    names: tuple[str, ...]


def lacking(names: Collection[str]) -> list[str]:
    """Return those of the packages `names` that this server lacks. Blocks, and raises OSError."""
    if not names:
        return []
    installed, unfinished = _dpkg_packages() if _has_apt() else (_rpm_packages(names), set())
    return [name for name in names if name not in installed and (name in unfinished or not _has_program(name))]


def _has_apt() -> bool:
    return Path("/etc/debian_version").exists()


def _has_program(name: str) -> bool:
    need = _OWN_NEEDS.get(name, _OwnNeed(()))
    return any(glob(program) if "/" in program else shutil.which(program) for program in need.programs)


def _dpkg_packages() -> tuple[set[str], set[str]]:
    """Return the names of the installed packages with all that they provide, and of those that dpkg has begun."""
    argv = ["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package}, ${Provides}\\n"]
    installed, unfinished = set(), set()
    for line in programs.run(argv, _ASK_S).checked().splitlines():
        status, _, names = line.partition(" ")
        if status in ("installed", "triggers-pending", "triggers-awaited"):
            installed |= set(re.findall(r"(?:^|, )([^\s,]+)", names))
        elif status not in ("not-installed", "config-files"):
            unfinished.add(names.partition(",")[0])
    return installed, unfinished


def _rpm_packages(names: Collection[str]) -> set[str]:
    def is_installed(name: str) -> bool:
        return not programs.run(["rpm", "--query", "--whatprovides", _dnf_name(name)], _ASK_S).status

    return set(filter(is_installed, names))


def _dnf_name(name: str) -> str:
    return (name in _OWN_NEEDS and _OWN_NEEDS[name].in_dnf) or name


def install(job: InstallJob) -> None:
    """Install the packages of `job` that this server lacks, and show the package manager's output. Raises FarmError."""
    if not (names := lacking(job.names)):
        return
    if _has_apt():
        argv = ["/bin/sh", "-ec", _APT_INSTALL, "install", *names]
    else:
        argv = ["dnf", "--assumeyes", "--setopt=install_weak_deps=False", "install", *map(_dnf_name, names)]
    failure = _run_shown(argv)
    still_lacking = lacking(names)
    for name in set(names).intersection(_OWN_NEEDS).difference(still_lacking):
        if unit := _OWN_NEEDS[name].unit:
            programs.run(["systemctl", "disable", "--now", unit])
    if failure or still_lacking:
        raise PACKAGES_NOT_INSTALLED.error(names=still_lacking or names, cause=private(failure or "it is not there"))


def _run_shown(argv: Sequence[str]) -> str:
    """Run a package manager, and show its output. Return its errors if it fails, or else ""."""
    errors, line = [], ""
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(argv, encoding="utf-8", errors="replace", **streams) as process:  # type: ignore[call-overload]
        for line in map(str.strip, process.stdout):
            tasks.tell(line)
            if line.startswith(("E: ", "Error: ")):
                errors.append(line.partition(" ")[2])
    return (". ".join(errors[:3]) or line or "no message") if process.returncode else ""


if __name__ == "__main__":
    tasks.run_task(InstallJob, install)
