# SPDX-License-Identifier: Apache-2.0
"""Cheap fingerprints (*stamps*) of what a standby drill depends on. A changed one calls for a new drill.

They decide only how soon a fault shows. What they miss, the daily drill finds.
"""

from __future__ import annotations

import glob
import hashlib
import os
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path

from farmd.base.clock import boot_id
from farmd.config.module.values import ModuleConfig
from farmd.host.cgroups import ControlGroup
from farmd.modules.checks.probe import CheckNotRun
from farmd.modules.checks.runner.calls import RunProgram
from farmd.modules.checks.runner.client import run_outside

_PACKAGE_LISTS = ("/var/lib/dpkg/status", "/var/lib/rpm/rpmdb.sqlite")
_OF_THE_SERVER = ("/etc", "/usr/local/bin", "/usr/local/sbin")
_RESTLESS = ("/etc/farmd", "/etc/resolv.conf", "/etc/adjtime", "/etc/lvm", "/etc/cups", "*/.*", "*~")
_SETTINGS = ("conf", "cnf", "cfg", "ini", "toml", "yaml", "yml", "properties", "pem", "crt", "key")
"""Suffixes of the settings among an application's data."""
_CATALOGUES = ("base/*/3079", "base/*/3456", "pg_tblspc/*", "mysql/plugin.M?D")
"""Where PostgreSQL lists its extensions, collations and tablespaces, and MariaDB its plugins."""
_LIST = r"-printf '%p %s %T@ %m %U %G %l\n'"
_WITHIN_S = 20.0


class StampReader:
    """Takes the fingerprints of one module. Each method may raise FarmError or OSError."""

    def __init__(self, config: ModuleConfig, group: ControlGroup, foreign: Iterable[str]) -> None:
        """Prepare the fingerprints. `foreign` are the shared paths of other modules, whose changes are ignored."""
        self._config = config
        self._skipped = [*_RESTLESS, *(glob.escape(os.path.normpath(path)) for path in foreign)]
        self._group = group

    async def of_standby(self, replicas: Iterable[tuple[str, Path]]) -> str:
        """Return a fingerprint of this boot, the installed packages, and the server's and the module's settings.

        `replicas` lists each mirrored directory with the path at which it can be read.
        """
        config = self._config
        skipped = " -o ".join(f"-path {shlex.quote(pattern)}" for pattern in self._skipped)
        commands = [f"find {shlex.join(_OF_THE_SERVER)} -xdev \\( {skipped} \\) -prune -o ! -type d {_LIST}"]
        commands.append(f"cat {shlex.quote(str(config.scripts))}/trial*")
        commands += [_list_settings_command(*replica) for replica in replicas]
        module = (config.services, config.unit_settings, config.environment, config.rules, config.checks, config.pair)
        return _digest(boot_id(), _package_list_mtimes(), module, await self._checksum(commands))

    async def of_primary(self) -> str:
        """Return a fingerprint of the primary's installed packages, and of the settings files in the mirror's image.

        The standby cannot see these. A changed fingerprint calls for a new standby drill.
        """
        pair = self._config.pair
        in_image = pair.directories[:1] if pair and pair.image_bytes else ()
        return _digest(
            _package_list_mtimes(),
            await self._checksum([_list_settings_command(directory, Path(directory)) for directory in in_image]),
        )

    async def of_files(self, paths: Sequence[str]) -> str:
        """Return a fingerprint of the size, time, mode and owner of the files at the absolute `paths`; "" for no paths.

        Files may be missing.
        """
        return await self._checksum([f"find -H {shlex.quote(path)} -maxdepth 0 {_LIST}" for path in paths])

    async def _checksum(self, commands: Sequence[str]) -> str:
        """Run the shell `commands` and return a checksum of their sorted output; "" if there are none.

        They run outside farmd's sandbox, in which other users' folders are closed.
        """
        if not commands:
            return ""
        argv = self._group.command(["/bin/sh", "-c", f"({'; '.join(commands)}) 2>/dev/null | sort | cksum"])
        try:
            status, checksum = await run_outside(RunProgram(argv, {}, "/", self._group.name, _WITHIN_S, False))
        except CheckNotRun as error:
            raise OSError(str(error)) from error
        if status:
            raise OSError(checksum)
        return checksum


def _list_settings_command(directory: str, place: Path) -> str:
    """Return a shell command that lists the settings files of the mirrored `directory`, which is
    readable at `place`.
    """
    top = shlex.quote(str(place))
    if Path(directory).is_relative_to("/etc"):
        return f"find {top} ! -type d ! -name '.*' {_LIST}"
    names = " -o ".join(f"-name '*.{suffix}'" for suffix in _SETTINGS)
    catalogues = " ".join(f"{top}/{pattern}" for pattern in _CATALOGUES)
    return f"find {top} -maxdepth 2 \\( {names} \\) {_LIST}; find {catalogues} -maxdepth 0 {_LIST}"


def _package_list_mtimes() -> list[int]:
    """Return the modification times of the package databases, which change with each installation."""
    return [os.stat(file).st_mtime_ns for file in _PACKAGE_LISTS if os.path.exists(file)]


def _digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]
