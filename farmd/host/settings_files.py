# SPDX-License-Identifier: Apache-2.0
"""Where a service has its settings, and digests by which two nodes compare them.

    python -m farmd.host.settings_files SCOPE PATTERN...

prints the digests as JSON. It is a program of its own because farmd may not read a file that only a service's user may.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import asdict, replace
from glob import escape, glob
from itertools import islice
from pathlib import Path

from farmd.base.lack import may_be_gone
from farmd.host import package_files, systemd, writes
from farmd.host.writes import WriteScope, matches

_ETC = Path("/etc")
_IN_ETC = re.compile(r"(?<![^\s'\"=;])/etc/[^\s'\";]+")
_NOT_READ = (
    *(".*", "*~", "*.bak", "*.old", "*.orig", "*.dpkg-*", "*.ucf-*", "*.rpmnew", "*.rpmsave"),
    "/etc/systemd/system.control",
)
"""What editors and package managers leave behind, and what `systemctl set-property` has set for one node."""
_MOST_FILES, _MOST_BYTES = 1000, 1 << 20


def own_folder(unit: str) -> str:
    """Return the folder in /etc that is named after `unit`, or "".

    An instance of a template unit has none, because the instances would share it.
    """
    name = unit.removesuffix(".service")
    folders = [
        _ETC / folder_name
        for folder_name in (name, name.removesuffix("-server"), name.removesuffix("d"))
        if folder_name
    ]
    return next((str(folder) for folder in folders if folder.is_dir() and "@" not in name), "")


def named_in(text: str) -> list[str]:
    """Return the paths below /etc that occur in `text`, which holds a unit's properties."""
    return _IN_ETC.findall(text)


def of_init_script(unit: str) -> list[str]:
    """Return the init script of `unit` and its files of variables in /etc; [] if it has no init script.

    An installation script may have written those files.
    """
    if not (script := systemd.init_script(unit)):
        return []
    variables = (_ETC / folder / Path(script).name for folder in ("default", "sysconfig"))
    return [script, *(str(file) for file in variables if file.exists())]


async def ask_packaged(scope: WriteScope, units: Iterable[str]) -> dict[str, str]:
    """Return a digest, by path, of each settings file that comes with the packages and init scripts of `units`.

    `scope` names the mirrored and node-local paths, which are left out. A separate process reads the files, because
    farmd may not. Raises as `writes.ask` does.
    """
    by_path: dict[str, str] = {}
    for unit in units:
        package = await package_files.of_unit(unit)
        if places := [*package.settings, *await asyncio.to_thread(of_init_script, unit)]:
            unit_scope = replace(scope, local=[*scope.local, *map(escape, package.foreign)])
            by_path |= await writes.ask(__name__, json.dumps(asdict(unit_scope)), *map(escape, places))
    return by_path


def digests(scope: WriteScope, patterns: Iterable[str]) -> dict[str, str]:
    """Return the SHA-256, by path, of each file at or below the glob `patterns`, without comments and blank lines.

    Files that `scope` names as mirrored or node-local are left out, and so are those with only comments. At most
    `_MOST_FILES` files are read, and `_MOST_BYTES` of each.
    """
    files = (file for pattern in patterns for path in sorted(glob(pattern)) for file in _files(scope, path))
    by_path = {}
    for path in islice(files, _MOST_FILES):
        with may_be_gone(), open(path, "rb") as file:
            lines = [line.strip() for line in file.read(_MOST_BYTES).splitlines()]
            settings = b"\n".join(line for line in lines if line and not line.startswith(b"#"))
            if settings:
                by_path[path] = hashlib.sha256(settings).hexdigest()
    return by_path


def _files(scope: WriteScope, path: str) -> Iterator[str]:
    """Yield the files at or below `path`, except editors' leftovers and those that `scope` calls mirrored or local."""
    if not scope.is_outside(path) or not scope.is_outside(os.path.realpath(path)) or matches(path, _NOT_READ):
        return
    if os.path.isfile(path):
        yield path
    elif os.path.isdir(path) and not os.path.islink(path):
        for name in sorted(os.listdir(path)):
            yield from _files(scope, os.path.join(path, name))


if __name__ == "__main__":
    json.dump(digests(WriteScope(**json.loads(sys.argv[1])).resolved(), sys.argv[2:]), sys.stdout)
