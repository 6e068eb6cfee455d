# SPDX-License-Identifier: Apache-2.0
"""Finds a running web server's sites, and the units behind it: `python -m farmd.host.web_server TEMPLATE PID`.

farmd may not read other users' files or see whose a socket is, so this is a program of its own. It reads the files
itself: `nginx -T` would create missing logs and pid files, under SELinux with labels that nginx may be denied.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from farmd.base import programs
from farmd.base.errors import reason_and_file
from farmd.base.files.mount_table import MountTable
from farmd.base.lack import may_be_gone
from farmd.base.net.codec import from_json, to_json
from farmd.config.module.sharing import WEB_ROOT
from farmd.config.webserver.apache import read_apache
from farmd.config.webserver.caddy import read_caddy
from farmd.config.webserver.nginx import NginxBuild, read_nginx
from farmd.config.webserver.outline import VirtualHost, WebOutline
from farmd.host import writes
from farmd.host.cgroups import group_of

_SITE_FOLDERS = ("/srv", "/opt", "/data", "/www", "/web", "/sites", "/var", "/usr/local", "/mnt")
"""Below these, a folder may be a site's own."""
_NO_SITE_FOLDERS = ("/var/lib", "/var/log", "/var/cache", "/var/spool", "/var/tmp", "/var/run", "/var/empty")
_BELOW_CODE = ("public", "pub", "web", "webroot", "public_html")
"""Frameworks keep their code beside a root of this name."""


@dataclass(frozen=True, slots=True)
class WebSurvey:
    """A web server's sites, and the units behind it."""

    outline: WebOutline
    backends: dict[str, bool]
    """The units that listen on the outline's sockets, and whether each runs code from a folder that is shared."""
    unsafe_roots: dict[str, str] = field(default_factory=dict)
    """The sites' folders that farmd would not copy, or should not share by itself, each with the cause."""


async def survey(ready: str, pid: int) -> WebSurvey:
    """Return the sites of a running web server, the units behind it, and the folders that are unsafe to share.

    `ready` is the name of its template, such as "nginx", and `pid` its main process. A separate process with root's
    rights does the reading. Raises as `writes.ask` does.
    """
    return from_json(WebSurvey, await writes.ask(__name__, ready, str(pid)))


def outline_of(ready: str, pid: int) -> WebOutline:
    """Read the sites of the running web server `pid` from its configuration. Raises OSError.

    `ready` is the name of its template: "caddy", "nginx", or else Apache's. The configuration is the file that its
    command line names, or else the distribution's.
    """
    command = _command_of(pid)
    if ready == "caddy":
        return read_caddy(_caddy_config(pid, command))
    options = dict(re.findall(r" -([cdfp]) ?(\S+)", command))
    if ready == "nginx":
        file = Path(options.get("p", ""), options.get("c", "/etc/nginx/nginx.conf"))
        file.stat()
        build = _nginx_build(pid)
        return read_nginx(file, replace(build, prefix=Path(options.get("p", build.prefix))))
    is_debian = "apache2" in command.partition(" ")[0]
    root = Path(options.get("d", "/etc/apache2" if is_debian else "/etc/httpd"))
    file = root / options.get("f", "apache2.conf" if is_debian else "conf/httpd.conf")
    file.stat()
    return read_apache(file, root, _environment_of(pid))


def _environment_of(pid: int) -> dict[str, str]:
    settings = Path(f"/proc/{pid}/environ").read_text(errors="replace").split("\0")
    return dict(setting.partition("=")[::2] for setting in settings if setting)


def _caddy_config(pid: int, command: str) -> dict[str, Any]:
    """Return the parsed JSON configuration of the Caddy process `pid`, whose command line is `command`.

    A Caddyfile is converted by `caddy adapt`, which starts nothing. Raises OSError if `command` names no configuration,
    or that cannot be read.
    """
    options = dict(re.findall(r" --?(config|adapter)[ =](\S+)", command))
    program = Path(os.readlink(f"/proc/{pid}/exe").removesuffix(" (deleted)"))
    if "config" not in options or not program.name.startswith("caddy"):
        raise OSError("it was not started as `caddy run --config FILE`")
    file, adapter = options["config"], options.get("adapter", "caddyfile")
    is_json = file.endswith(".json") and "adapter" not in options
    argv = ["/bin/cat", "--", file] if is_json else [str(program), "adapt", "--config", file, "--adapter", adapter]
    try:
        return dict(json.loads(_run_like(pid, argv)))
    except ValueError as error:
        raise OSError(f"{file} gives no JSON: {error}") from None


def _run_like(pid: int, argv: Sequence[str]) -> str:
    """Run `argv` with the user, environment and directory of the process `pid`, and return its output.

    The program never gets more rights than that process, which may have chosen those. Raises OSError.
    """
    lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
    status = {name: values.split() for name, _, values in (line.partition(":") for line in lines)}
    done = subprocess.run(
        argv,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        env=_environment_of(pid),
        cwd=os.readlink(f"/proc/{pid}/cwd"),
        user=int(status["Uid"][1]),
        group=int(status["Gid"][1]),
        extra_groups=[int(group) for group in status["Groups"]],
    )
    if done.returncode:
        raise OSError(done.stderr.strip().rpartition("\n")[2] or f"exit status {done.returncode}")
    return done.stdout


def _nginx_build(pid: int) -> NginxBuild:
    """Return the prefix and default access log that the nginx process `pid` was built with, from `nginx -V`."""
    program = Path(f"/proc/{pid}/exe")
    if not program.readlink().name.startswith("nginx"):  # A wrapper, to which -V may mean anything.
        return NginxBuild()
    options = dict(re.findall(r" --([\w-]+)=(\S+)", programs.run([program, "-V"]).errors))
    return NginxBuild(Path(options.get("prefix", "/usr/local/nginx")), options.get("http-log-path", "logs/access.log"))


def unsafe_roots(sites: Sequence[VirtualHost]) -> dict[str, str]:
    """Return the folders of `sites` that farmd should not share by itself, each with the reason."""
    mounts = MountTable()
    logs = [Path(log.target) for site in sites for log in site.logs + site.part_logs]
    reasons = {}
    for site in sites:
        for folder in filter(None, [site.root, *site.part_roots]):
            if why := _why_unsafe(Path(folder), mounts, has_application="/" in site.passed and folder == site.root):
                reasons[folder] = why
            elif not Path(folder).is_relative_to(WEB_ROOT) and any(log.is_relative_to(folder) for log in logs):
                reasons[folder] = "each node writes its own logs there"
    return reasons


def _why_unsafe(folder: Path, mounts: MountTable, *, has_application: bool) -> str:
    """Return why farmd should not copy a site's `folder` to the other nodes by itself, or "" if it may.

    `has_application` says that the site passes its requests to an application, whose code may lie above `folder`.
    """
    real = Path(os.path.realpath(folder))
    if folder.is_relative_to(WEB_ROOT) and real.is_relative_to(os.path.realpath(WEB_ROOT)):
        return ""
    if "$" in str(folder):
        return "its path has a variable"
    if real != folder:
        return f"it is behind a link to {real}, which a release may replace"
    if not folder.is_dir():
        return "it is no folder on this node"
    is_own = any(map(folder.parent.is_relative_to, _SITE_FOLDERS))
    if not is_own or any(map(folder.is_relative_to, _NO_SITE_FOLDERS)):
        return "packages, programs or users have files of their own there"
    if not writes.is_on_disk(mounts, folder):
        return "it is not on a local disk, so it may be shared already"
    if has_application and folder.name in _BELOW_CODE:
        return f"the application's code is probably in {folder.parent}, and must be published with it"
    return ""


def listening_on(sockets: Sequence[str]) -> Iterator[int]:
    """Yield the ids of the processes that listen on `sockets`, which are TCP port numbers or Unix socket paths."""
    wanted = {name if name.isdecimal() else os.path.realpath(name) for name in sockets}
    for line in programs.run(["ss", "-Hlnptx"]).output.splitlines() if wanted else ():
        if match := re.match(r"(?:\S+\s+){4}(?:(/\S+)|\S+:(\d+))\s", line):
            place = match[2] or os.path.realpath(match[1])
            yield from map(int, re.findall(r",pid=(\d+),", line) if place in wanted else ())


def _backends(sockets: Sequence[str], shared: Sequence[str]) -> dict[str, bool]:
    """Map each unit that listens on one of `sockets` to whether it runs from one of the folders `shared`."""
    runs_shared_code: dict[str, bool] = {}
    for pid in listening_on(sockets):
        with may_be_gone():
            if unit := re.match(r"/system\.slice/(?:[^/]+\.slice/)*([^/]+)\.service", group_of(pid)):
                places = f"{os.readlink(f'/proc/{pid}/cwd')}/ {_command_of(pid)}"
                runs_shared_code[unit[1]] = runs_shared_code.get(unit[1]) or any(
                    f"{folder}/" in places for folder in shared
                )
    return runs_shared_code


def _command_of(pid: int) -> str:
    """Return the command line of the process `pid`, with spaces between the arguments."""
    return Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")


def main() -> None:
    """Examine the web server that the command line names by template and process id, and print the survey as JSON."""
    ready, pid = sys.argv[1:]
    try:
        outline = outline_of(ready, int(pid))
        unsafe = unsafe_roots(outline.sites)
        shared = [WEB_ROOT, *(site.root for site in outline.sites if site.root and site.root not in unsafe)]
        json.dump(to_json(WebSurvey(outline, _backends(outline.sockets, shared), unsafe)), sys.stdout)
    except OSError as error:
        sys.exit(reason_and_file(error))


if __name__ == "__main__":
    main()
