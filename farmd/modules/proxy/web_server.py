# SPDX-License-Identifier: Apache-2.0
"""Sets up the nginx or Apache behind a proxy to see its clients.

    python -m farmd.modules.proxy.web_server RECORD [WISH]

farmd may not write to /etc, so this is a program of its own. RECORD lists the files that it has written. Without WISH,
it removes them all. It prints a `ServerReport` for each server.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from farmd.base import programs
from farmd.base.errors import reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.files.state_file import StateFile
from farmd.base.lack import may_be_gone
from farmd.base.net.codec import from_json, to_json
from farmd.config.module.sharing import SCRIPTS
from farmd.config.webserver.outline import WebOutline
from farmd.host.cgroups import group_of
from farmd.host.web_server import listening_on, outline_of
from farmd.modules.proxy import server_settings
from farmd.modules.proxy.address_proof import AddressProof

_PROGRAMS = ("nginx", "apache2", "httpd")
_APACHE_MODULES = {"apache2": "/usr/lib/apache2/modules", "httpd": "modules"}
"""The RHEL family has a link of that name in its ServerRoot."""
_RELOAD_S = 60.0


@dataclass(frozen=True, slots=True)
class TrustWish:
    """Tells the web servers of this node whose word on a client's address to take."""

    own_address: str = ""
    node_addresses: tuple[str, ...] = ()
    schemes: dict[str, str] = field(default_factory=dict)
    """By proxied port, the scheme by which visitors come."""


class TrustFault(StrEnum):
    """The reasons why a web server may not see its clients' addresses."""

    NOT_SET_UP = "not-set-up"
    NOT_LOADED = "not-loaded"
    FORGEABLE = "forgeable"
    LOOPS = "loops"
    NOT_LOGGED = "not-logged"
    NO_LOG = "no-log"


@dataclass(slots=True)
class ServerReport:
    """The outcome for the web server at one proxied port."""

    port: str
    program: str
    fault: TrustFault | None = None
    detail: str = ""
    """The fault's cause, header, site or log."""
    includes: list[str] = field(default_factory=list)
    """The patterns of the server's files."""
    sites_told_http: list[str] = field(default_factory=list)
    """The sites that tell their application of plain HTTP, though visitors come by HTTPS."""


@dataclass(frozen=True, slots=True)
class WrittenSettings:
    """A file that this program has written, and the unit that reads it."""

    path: str
    unit: str


@dataclass(frozen=True, slots=True)
class RunningServer:
    """The main process of an nginx or Apache."""

    program: str
    pid: int
    unit: str
    """Empty unless a unit of its own can reload it."""

    def flush_logs(self) -> None:
        """Have nginx write its buffered lines, by the signal that logrotate sends. Apache has no such signal."""
        if self.program == "nginx":
            with may_be_gone():
                os.kill(self.pid, signal.SIGUSR1)


class SettingsRecord:
    """The files that this program has written, by proxied port. A file is recorded before it exists."""

    def __init__(self, path: Path) -> None:
        self._file = StateFile.of_type(dict[str, WrittenSettings], path, {})
        self.by_port = self._file.load()

    def assign(self, port: str, settings: WrittenSettings | None) -> None:
        """Record that `port` uses the file `settings` (None: no file), and save the record. Raises OSError.

        The port's former file is deleted and its web server reloaded, unless a port still uses that file.
        """
        former = self.by_port.pop(port, None)
        if settings:
            self.by_port[port] = settings
        if former == settings:
            return
        if former and all(former.path != other.path for other in self.by_port.values()):
            with suppress(FileNotFoundError):
                os.unlink(former.path)
                reload_unit(former.unit)
        if self.by_port:
            self._file.save(self.by_port)
        else:
            self._file.path.unlink(missing_ok=True)


def set_up_all(wish: TrustWish, record: SettingsRecord) -> list[ServerReport]:
    """Make the nginx or Apache at each port of `wish` trust the nodes' proxies, and return a report for each.

    Writes a settings file, reloads the server, and tests it with requests. The files in `record` that are no longer
    needed are removed. Raises OSError.
    """
    for port in record.by_port.keys() - wish.schemes.keys():
        record.assign(port, None)
    reports = []
    for port in wish.schemes:
        pids = set(listening_on([port]))
        if server := _server_among(pids):
            reports.append(_set_up(server, port, wish, record))
        elif pids:  # A server that is only stopped keeps its file.
            record.assign(port, None)
    return reports


def _set_up(server: RunningServer, port: str, wish: TrustWish, record: SettingsRecord) -> ServerReport:
    """Make the web `server` behind the proxied `port` trust the nodes' forwarded headers, and report the result."""
    report = ServerReport(port, server.program)
    try:
        if os.stat(f"/proc/{server.pid}").st_uid:  # Its user would choose the files that root reads and writes.
            raise OSError("it was not started by root")
        if not os.path.samefile(Path("/proc", str(server.pid), "root", "etc"), "/etc"):
            raise OSError("it runs in a container")
        outline = outline_of("nginx" if server.program == "nginx" else "apache", server.pid)
        proof = AddressProof(outline.sites, wish.own_address, int(port), wish.schemes[port])
        report.includes = outline.includes
        if wish.schemes[port] == "https":
            report.sites_told_http = [site.name or "_" for site in proof.sites if site.tells_own_scheme]
        report.fault, report.detail = _trust_nodes(server, outline, proof, wish, lambda new: record.assign(port, new))
    except OSError as error:
        report.fault, report.detail = TrustFault.NOT_SET_UP, reason_and_file(error)
    return report


def _trust_nodes(
    server: RunningServer,
    outline: WebOutline,
    proof: AddressProof,
    wish: TrustWish,
    assign: Callable[[WrittenSettings | None], None],
) -> tuple[TrustFault | None, str]:
    """Write the settings by which `server` trusts the nodes' proxies, reload it, and test it with `proof`.

    Return the fault (None if all is well) and its detail, such as a header, site or log. `assign` records the file
    before it is written; with None it removes the file, as when the settings would be unsafe or cause a redirect loop.
    Raises OSError.
    """
    if header := server_settings.forgeable_header(outline):
        assign(None)
        return TrustFault.FORGEABLE, header
    path = server_settings.settings_path(outline)
    if path is None or not server.unit:
        assign(None)
        if proof.has_logs() and not proof.unproven_log(server.flush_logs):  # A person has set it up.
            return None, ""
        return (
            TrustFault.NOT_SET_UP,
            "no unit of its own reloads it" if path else "it includes no folder such as conf.d",
        )
    if server.program == "nginx":
        text = server_settings.nginx_settings(wish.node_addresses)
    else:
        text = server_settings.apache_settings(wish.node_addresses, outline, _APACHE_MODULES[server.program])
    is_new = not path.exists()
    looped_before = proof.looping_sites() if is_new else set()
    assign(WrittenSettings(str(path), server.unit))
    if failure := _load(path, text.encode(), server.unit):
        return TrustFault.NOT_LOADED, failure
    unproven_log = proof.unproven_log(server.flush_logs)
    # An application that believed X-Forwarded-Proto only from the nodes no longer sees a node.
    if is_new and (looping := proof.looping_sites() - looped_before):
        assign(None)
        return TrustFault.LOOPS, min(looping)
    if not proof.has_logs():
        return TrustFault.NO_LOG, ""
    return TrustFault.NOT_LOGGED if unproven_log else None, unproven_log


def _load(path: Path, text: bytes, unit: str) -> str:
    """Write `text` to `path` and reload the web server's `unit`, unless the file has that text already.

    Return "" on success. If the reload fails, restore the former file and return the cause.
    """
    former = path.read_bytes() if path.exists() else None
    if former == text:
        return ""
    replace_file(path, text, mode=0o644)
    if failure := reload_unit(unit):
        if former is None:
            path.unlink()
        else:
            replace_file(path, former, mode=0o644)
    return failure


def reload_unit(unit: str) -> str:
    """Reload the web server in the systemd `unit` gracefully. Return "" on success, or else the
    cause of the failure.
    """
    try:
        return programs.run([f"{SCRIPTS}/reload-nginx", unit], _RELOAD_S).failure
    except OSError as error:
        return reason_and_file(error)


def _server_among(pids: set[int]) -> RunningServer | None:
    """Return the main process of the nginx or Apache among the processes `pids`, or None if there is none."""
    for pid in sorted(pids):
        with may_be_gone():
            program = Path(os.readlink(f"/proc/{pid}/exe").removesuffix(" (deleted)")).name
            parent = int(Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[1])
            if program in _PROGRAMS and parent not in pids:
                return RunningServer(program, pid, unit_of(pid))
    return None


def unit_of(pid: int) -> str:
    """Return the unit whose main process is `pid`, if it can be reloaded; else ""."""
    unit = re.match(r"/system\.slice/(?:[^/]+\.slice/)*([^/]+\.service)", group_of(pid))
    if unit is None:
        return ""
    shown = programs.run(["systemctl", "show", "--property=MainPID,CanReload", "--", unit[1]], _RELOAD_S).output
    return unit[1] if set(shown.split()) == {f"MainPID={pid}", "CanReload=yes"} else ""


def main(arguments: Sequence[str]) -> None:
    """Set up the web servers as the command line `RECORD [WISH]` asks, and print their reports as JSON.

    RECORD is the path of the list of written files, and WISH is a `TrustWish` in JSON. Without WISH, all written files
    are removed. Waits for an earlier run, and exits with a message after an OSError.
    """
    record_path = Path(arguments[0])
    wish = from_json(TrustWish, json.loads(arguments[1])) if arguments[1:] else TrustWish()
    try:
        # farmd restarts at each change of the configuration, and the run of its predecessor may still go on.
        fcntl.flock(os.open(record_path.with_suffix(".lock"), os.O_CREAT | os.O_RDONLY, 0o600), fcntl.LOCK_EX)
        json.dump(to_json(set_up_all(wish, SettingsRecord(record_path)), list[ServerReport]), sys.stdout)
    except OSError as error:
        sys.exit(reason_and_file(error))


if __name__ == "__main__":
    main(sys.argv[1:])
