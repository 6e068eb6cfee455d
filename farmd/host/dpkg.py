# SPDX-License-Identifier: Apache-2.0
"""Asks dpkg which packages bring a service, and which packages a run of dpkg works on."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from farmd.host import command, systemd

_STEP = "Check dpkg's installation"
_SHELLS = ("sh", "dash", "bash", "env")
_UNFINISHED = ("half-installed", "unpacked", "half-configured")
_ELSEWHERE = ("--root", "--instdir", "--admindir")


async def packages_of(units: Iterable[str], directories: Iterable[str]) -> set[str]:
    """Return the Debian packages that bring `units` and their programs, or have files in `directories`.

    The program of a unit that no package brings does not count: an update of Python or Podman restarts no such unit.
    """
    if not shutil.which("dpkg-query"):
        return set()
    names = await owners(directories)
    for unit in units:
        if packages := await owners([await systemd.source_file(unit)]) - {"farmd"}:
            programs = [program for program in await systemd.programs(unit) if os.path.basename(program) not in _SHELLS]
            names |= packages | await owners(programs)
    return names


async def owners(paths: Iterable[str]) -> set[str]:
    """Return the Debian packages that own `paths`.

    dpkg knows a file by the name in its package, so both /lib/x and /usr/lib/x are tried.
    """
    names = {name for path in paths if path for name in (path, f"/usr{path}", path.removeprefix("/usr"))}
    if not names:
        return set()
    patterns = [re.sub(r"[][*?\\]", r"\\\g<0>", name) for name in sorted(names)]
    lines = (await command.run(["dpkg-query", "--search", "--", *patterns], _STEP)).output.splitlines()
    packages = (package for line in lines for package in line.partition(": ")[0].split(", "))
    return {
        package.partition(":")[0] for package in packages if " " not in package
    }  # Blanks are in the lines about diversions.


async def _field(packages: Collection[str], field: str) -> dict[str, str]:
    if not packages:
        return {}
    shown = f"--showformat=${{Package}} ${{{field}}}\n"
    lines = (await command.run(["dpkg-query", "--show", shown, "--", *sorted(packages)], _STEP)).output.splitlines()
    return {name: value for name, _, value in (line.partition(" ") for line in lines)}


async def versions(packages: Collection[str]) -> dict[str, str]:
    """Return the installed version of each of `packages`, by name."""
    return await _field(packages, "Version")


async def unfinished(packages: Collection[str]) -> set[str]:
    """Return those of `packages` whose installation has begun and has not ended."""
    return {name for name, state in (await _field(packages, "db:Status-Status")).items() if state in _UNFINISHED}


async def has_older(theirs: Mapping[str, str], ours: Mapping[str, str]) -> bool:
    """Return whether some package has a lower version in `theirs` than in `ours`; both map names to versions."""
    for name in theirs.keys() & ours.keys():
        if not (await command.run(["dpkg", "--compare-versions", "--", theirs[name], "lt", ours[name]], _STEP)).status:
            return True
    return False


async def worked_on(arguments: Sequence[str], packages: Collection[str]) -> set[str]:
    """Return those of `packages` that dpkg unpacks or configures when it is called with `arguments`.

    Packages whose installation is unfinished always count. Empty if the arguments make dpkg work on another root
    folder.
    """
    if any(word.startswith(_ELSEWHERE) and not word.endswith("=/") for word in arguments):
        return set()
    names = await unfinished(packages)
    for archive in await asyncio.to_thread(_archives, arguments):
        # apt names an archive [NUMBER-]PACKAGE_VERSION_ARCHITECTURE.deb. Opening hundreds of them would be slow.
        if named := re.fullmatch(r"(\d+-)?([^_]+)_[^_]+_[^_]+\.deb", archive.name):
            names |= {named[2], (named[1] or "") + named[2]}
        else:
            names.add((await command.run(["dpkg-deb", "--field", str(archive), "Package"], _STEP)).output.strip())
    return names & set(packages)


def _archives(arguments: Sequence[str]) -> list[Path]:
    """Return the package files that dpkg's `arguments` name, also those in folders with `--recursive`."""
    paths = [Path(word).absolute() for word in arguments if not word.startswith("-")]
    if any(re.fullmatch(r"--recursive|-[a-zA-Z]*R[a-zA-Z]*", word) for word in arguments):
        return [file for folder in paths for file in folder.rglob("*.deb")]
    return [path for path in paths if path.is_file()]
