# SPDX-License-Identifier: Apache-2.0
"""Finds a running web server's sites, and the units behind it: `python -m farmd.host.web_server nginx|apache PID`.

farmd may not read other users' files or see whose a socket is, so this is a program of its own. It reads the files
itself: `nginx -T` would create missing logs and pid files, under SELinux with labels that nginx may be denied.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from farmd.base import programs
from farmd.base.errors import reason_and_file
from farmd.base.lack import may_be_gone
from farmd.base.net.codec import from_json, to_json
from farmd.config.module.sharing import WEB_ROOT
from farmd.config.webserver.apache import read_apache
from farmd.config.webserver.nginx import read_nginx
from farmd.config.webserver.outline import WebOutline
from farmd.host import writes
from farmd.host.cgroups import group_of


@dataclass(frozen=True, slots=True)
class WebSurvey:
    """What was found."""

    outline: WebOutline
    backends: dict[str, bool]
    """The units that listen on the outline's sockets, and whether each runs code from `WEB_ROOT`."""


async def survey(ready: str, pid: int) -> WebSurvey:
    """Examine the server of the ready module `ready`, whose main process is `pid`. Raises as `writes.ask` does."""
    return from_json(WebSurvey, await writes.ask(__name__, ready, str(pid)))


def outline_of(ready: str, command: str) -> WebOutline:
    """Read the configuration that a server's command line names, or else the distribution's. Raises OSError."""
    options = dict(re.findall(r" -([cdfp]) ?(\S+)", command))
    if ready == "nginx":
        file = Path(options.get("p", ""), options.get("c", "/etc/nginx/nginx.conf"))
        file.stat()
        return read_nginx(file)
    is_debian = "apache2" in command.partition(" ")[0]
    root = Path(options.get("d", "/etc/apache2" if is_debian else "/etc/httpd"))
    file = root / options.get("f", "apache2.conf" if is_debian else "conf/httpd.conf")
    file.stat()
    return read_apache(file, root)


def listening_on(sockets: Sequence[str]) -> Iterator[int]:
    """Yield the processes that listen on these sockets of an outline."""
    wanted = {one if one.isdecimal() else os.path.realpath(one) for one in sockets}
    for line in programs.run(["ss", "-Hlnptx"]).output.splitlines() if wanted else ():
        if found := re.match(r"(?:\S+\s+){4}(?:(/\S+)|\S+:(\d+))\s", line):
            place = found[2] or os.path.realpath(found[1])
            yield from map(int, re.findall(r",pid=(\d+),", line) if place in wanted else ())


def _backends(sockets: Sequence[str]) -> dict[str, bool]:
    found: dict[str, bool] = {}
    for pid in listening_on(sockets):
        with may_be_gone():
            if unit := re.match(r"/system\.slice/(?:[^/]+\.slice/)*([^/]+)\.service", group_of(pid)):
                places = f"{os.readlink(f'/proc/{pid}/cwd')}/ {_command_of(pid)}"
                found[unit[1]] = found.get(unit[1]) or f"{WEB_ROOT}/" in places
    return found


def _command_of(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")


def main() -> None:
    """Print a `WebSurvey`."""
    ready, pid = sys.argv[1:]
    try:
        outline = outline_of(ready, _command_of(int(pid)))
        json.dump(to_json(WebSurvey(outline, _backends(outline.sockets))), sys.stdout)
    except OSError as error:
        sys.exit(reason_and_file(error))


if __name__ == "__main__":
    main()
