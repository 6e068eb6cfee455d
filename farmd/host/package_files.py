# SPDX-License-Identifier: Apache-2.0
"""Where a service has its settings and may have data, by its package's list of files. Asks dpkg and rpm."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import PurePath

from farmd.host import command, dpkg, systemd

_ETC = PurePath("/etc")
_FILE_PER_SERVICE = ("default", "sysconfig", "pam.d", "security", "sasl2")
"""Folders in /etc in which each service reads a file of its own."""
_OF_THE_SYSTEM = (
    *("*.d", "cron.*", "NetworkManager", "X11", "alternatives", "apt", "avahi", "dbus-1", "firewalld", "init"),
    *("logcheck", "logwatch", "monit", "munin", "network", "networkd-dispatcher", "pki", "ppp", "resolvconf", "runit"),
    *("selinux", "ssl", "sv", "systemd", "udev", "ufw", "xdg"),
)
"""Folders in /etc where packages leave files for other programs."""
_DROP_INS = (".d", "-available")
_DATA_ROOTS = ("/srv", "/var/lib", "/var/opt", "/var/spool")


@dataclass(frozen=True, slots=True)
class PackageFiles:
    """What the packages of one unit bring. All is empty if no package brings the unit."""

    packages: tuple[str, ...] = ()
    settings: tuple[str, ...] = ()
    """Files, and whole folders: people and installation scripts add files that no package lists."""
    foreign: tuple[str, ...] = ()
    """Files of other packages in those folders, such as the DHCP client's beside the server's."""
    data: tuple[str, ...] = ()
    """Folders that are meant for data. The service's settings may name others."""


async def of_unit(unit: str) -> PackageFiles:
    """Return the settings and data paths of the packages that bring the systemd `unit`. Raises FarmError.

    The result is empty if no Debian or RPM package other than farmd owns the unit's file.
    """
    if source := await systemd.source_file(unit):
        for program, ask in (("dpkg-query", _ask_dpkg), ("rpm", _ask_rpm)):
            if shutil.which(program) and (listing := await ask(source)):
                return await asyncio.to_thread(classified, *listing)
    return PackageFiles()


def classified(packages: Collection[str], paths: Collection[str], all_settings: Iterable[str]) -> PackageFiles:
    """Sort the `paths` of `packages` into settings and data folders.

    `all_settings` are the configuration files of every installed package.
    """
    listed = set(map(PurePath, paths))
    # rpm does not list the folders that a package shares.
    tree = {part for path in listed if path.is_relative_to(_ETC) for part in (path, *path.parents)}
    tops = sorted(path for path in tree if path.parent == _ETC)
    settings = [str(place) for top in tops for place in _settings_at(top, tree, packages)]
    folders = tuple(f"{place}/" for place in settings)
    foreign = sorted(file for file in all_settings if file.startswith(folders) and PurePath(file) not in listed)
    data = sorted(str(path) for path in listed if str(path.parent) in _DATA_ROOTS)
    return PackageFiles(tuple(sorted(packages)), tuple(settings), tuple(foreign), tuple(data))


def _settings_at(top: PurePath, tree: Collection[PurePath], packages: Collection[str]) -> list[PurePath]:
    """Return the service's settings at or below `top`, which is a name in /etc.

    `tree` has the paths in /etc of the service's `packages`, with their parents.
    """
    if top.name.partition(".")[0] in packages:
        return [top]
    leaves = {*tree} - {path.parent for path in tree}
    files = sorted(path for path in leaves if path.is_relative_to(top) and not os.path.isdir(path))
    if top.name in _FILE_PER_SERVICE:
        return files
    if any(fnmatch(top.name, pattern) for pattern in _OF_THE_SYSTEM):
        return []
    place = top
    # A folder with only a subfolder is another program's, as /etc/docker is to /etc/docker/registry.
    while len(inside := [path for path in tree if path.parent == place]) == 1 and inside[0] not in files:
        place = inside[0]
    return files if place.name.endswith(_DROP_INS) else [place]


def _family(package: str) -> str:
    """Return the first part of the name of `package`, such as `nginx` for `nginx-common`."""
    return package.partition("-")[0]


def _with_relatives(packages: Collection[str], dependencies: str) -> list[str]:
    """Return `packages` and the packages with a like name that they depend on, such as nginx-common.

    `dependencies` is the list of their dependencies as dpkg or rpm prints it. Settings often come in such a package.
    """
    families = set(map(_family, packages))
    return sorted({*packages, *(name for name in re.findall(r"[\w.+-]+", dependencies) if _family(name) in families)})


async def _ask_dpkg(file: str) -> tuple[list[str], list[str], list[str]] | None:
    """Ask dpkg about the package that owns `file`; return None if no package other than farmd does.

    The result is the names of that package and its like-named dependencies, their paths, and the conffiles of all
    installed packages.
    """
    if not (owners := await dpkg.owners([file]) - {"farmd"}):
        return None
    packages = _with_relatives(owners, await _output("dpkg-query", "--show", "--showformat=${Depends}\n", *owners))
    paths = await _output("dpkg-query", "--listfiles", *packages)
    conffiles = await _output("dpkg-query", "--show", "--showformat=${Conffiles}\n")
    return packages, paths.splitlines(), re.findall(r"(?m)^ (/.*) [0-9a-f]{32}", conffiles)


async def _ask_rpm(file: str) -> tuple[list[str], list[str], list[str]] | None:
    """Ask rpm about the package that owns `file`; return None if no package other than farmd does.

    The result is the names of that package and its like-named dependencies, their paths, and the configuration files of
    all installed packages.
    """
    output = await _output("rpm", "--query", "--queryformat=%{NAME}\n", "--file", file)
    if not (owners := {line for line in output.splitlines() if " " not in line} - {"farmd"}):  # Not "is not owned by".
        return None
    packages = _with_relatives(owners, await _output("rpm", "--query", "--requires", *owners))
    paths = await _output("rpm", "--query", "--list", *packages)
    configuration = await _output("rpm", "--query", "--all", "--configfiles", "--nodigest", "--nosignature")
    return packages, paths.splitlines(), configuration.splitlines()


async def _output(*argv: str) -> str:
    """Run the package query `argv`, and return its output.

    The exit status is ignored: a dependency may be an alternative that is not installed.
    """
    return (await command.run(list(argv), f"Check the installation of {argv[0]}")).output
