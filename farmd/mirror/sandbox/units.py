# SPDX-License-Identifier: Apache-2.0
"""The sandbox's own systemd, which knows only the application's units and a journal.

So each setting of a unit means what it means at a real start. The sandbox is a container as systemd's
CONTAINER_INTERFACE.md describes it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from farmd.base import libc
from farmd.host import cgroups
from farmd.mirror.sandbox import files
from farmd.mirror.sandbox.job import SandboxUnit

JOURNAL = "systemd-journald.service"
_UNITS = Path("/run/systemd/system")
_PROGRAMS = Path("/lib/systemd")
_CLONE_NEWCGROUP = 0x02000000
_ALONE = "[Unit]\nDefaultDependencies=no\n"
_JOURNAL_UNITS = {
    JOURNAL: f"{_ALONE}Requires=systemd-journald.socket\n"
    f"[Service]\nType=notify\nExecStart={_PROGRAMS}/systemd-journald\nStandardOutput=null\n"
    "FileDescriptorStoreMax=100\n",
    "systemd-journald.socket": f"{_ALONE}[Socket]\nListenStream=/run/systemd/journal/stdout\n"
    "ListenDatagram=/run/systemd/journal/socket\nListenDatagram=/run/systemd/journal/dev-log\nPassCredentials=yes\n",
}
_JOURNAL_SETTINGS = "[Journal]\nStorage=volatile\nRuntimeMaxUse=16M\nReadKMsg=no\nAudit=\nForwardToSyslog=no\n"
_MODEST = "[Service]\nRestart=no\nOOMScoreAdjust=1000\nCPUSchedulingPolicy=\nIOSchedulingClass=\nNice=10\n"
_CONDITION = re.compile(r"(Condition|Assert)(Path|File|Directory|Host)")


def read(units: Mapping[str, SandboxUnit]) -> dict[str, str]:
    """Read the files of the server's `units`, and return the text that each unit gets in the sandbox, by name.

    There they depend only on each other, and services have low priority and never restart. Call this while the server's
    /run is visible. Raises OSError.
    """
    texts = {}
    for name, unit in units.items():
        lines = [line for file in unit.files for line in _settings(Path(file).read_text(errors="surrogateescape"))]
        lines += [_ALONE, *(f"{key}={' '.join(names)}" for key, names in unit.dependencies.items())]
        texts[name] = "\n".join([*lines, _MODEST if name.endswith(".service") else ""])
    return texts


def _settings(text: str) -> Iterator[str]:
    """Yield the lines of a unit file's `text`, without those of its [Unit] section that are no conditions.

    Those name other units, or act on the whole server.
    """
    section = ""
    for line in map(str.strip, text.split("\n")):
        if re.fullmatch(r"\[[\w-]+\]", line):
            section = line
        if line == section or section != "[Unit]" or _CONDITION.match(line):
            yield line


def enter_control_group() -> None:
    """Move this process into a new control group below the drill's, and hide all others. Raises OSError, FarmError."""
    group = cgroups.mount() / cgroups.group_of("self").lstrip("/") / "sandbox"
    group.mkdir(exist_ok=True)
    (group / "cgroup.procs").write_text("0")
    libc.call("unshare", _CLONE_NEWCGROUP)


def boot(texts: Mapping[str, str]) -> None:
    """Turn this process into the sandbox's systemd, with the unit files `texts` by name, and go on in a forked child.

    Only that child returns: the caller's process, which must be process 1, execs systemd. Raises OSError.
    """
    files.mount("cgroup2", Path("/sys/fs/cgroup"))
    cgroups.mount.cache_clear()
    _UNITS.mkdir()
    for name, text in {**texts, **_JOURNAL_UNITS}.items():
        (_UNITS / name).write_text(text, errors="surrogateescape")
    settings = Path("/run/systemd/journald.conf.d/zz-farmd.conf")
    settings.parent.mkdir()
    settings.write_text(_JOURNAL_SETTINGS)
    Path("/dev/log").symlink_to("/run/systemd/journal/dev-log")
    if os.fork():
        environment = {
            "container": "farmd",
            "SYSTEMD_UNIT_PATH": f"{_UNITS}:/run/systemd/transient",
            "SYSTEMD_GENERATOR_PATH": str(files.OWN / "no-generators"),
        }
        argv = ["systemd", "--system", f"--unit={JOURNAL}", "--log-target=journal", "--show-status=no"]
        os.dup2(2, 1)  # Standard output is for the child's answer.
        os.execve(_PROGRAMS / "systemd", argv, environment)
