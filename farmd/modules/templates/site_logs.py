# SPDX-License-Identifier: Apache-2.0
"""Chooses the access logs for a web server's module, by what the visits of its sites have left in them.

This runs with farmd's own rights, so a log that passes here can also be followed later. All of it touches the disk.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from farmd.base.errors import reason
from farmd.config.webserver.outline import SiteLog, VirtualHost
from farmd.host.log_lines import parse_line
from farmd.modules.templates.site_visits import SiteVisit, title_of

_TAIL_BYTES = 16 << 10
_LINE_S = 1.0
"""A server writes the line after it has sent the answer."""
_AGAIN = "and add the module again"


@dataclass(frozen=True, slots=True)
class _LogState:
    why_useless: str = ""
    """The cause and the next step."""
    has_grown: bool = False
    """A new line is understood, and is not of an error."""


class LogProof:
    """Tests which access logs record the site visits. Create it before the visits, and call `choose` after them."""

    def __init__(self, sites: Iterable[VirtualHost], main_logs: Sequence[SiteLog]) -> None:
        """Record the present size of the logs of `sites` and of the server's own `main_logs`, to
        see later which grow.
        """
        self._main_logs = main_logs
        self._ends: dict[SiteLog, int] = {}
        for log in [*main_logs, *(log for site in sites for log in site.logs + site.part_logs)]:
            self._ends[log] = 0
            with suppress(OSError, ValueError):
                self._ends[log] = os.stat(log.target).st_size

    def choose(self, served: Sequence[VirtualHost], answered: Sequence[SiteVisit]) -> tuple[list[str], list[str]]:
        """Return the paths of the access logs to follow for the sites `served`, and notes on errors farmd will not see.

        `answered` are the test requests that got a good answer. Logs in which they have left a line come first. Blocks
        for up to a second while it waits for such lines.
        """
        # The kernel reads the statuses of plain HTTP itself.
        secure = [visit.site for visit in answered if visit.scheme == "https"]
        deadline_s = time.monotonic() + _LINE_S
        while True:
            states = {log: _examine_log(log, end) for log, end in self._ends.items()}
            silent = [site for site in secure if not any(states[log].has_grown for log in site.logs + site.part_logs)]
            if not silent or time.monotonic() > deadline_s:
                break
            time.sleep(0.05)
        chosen: list[SiteLog] = []
        notes: list[str] = []
        for site in served:
            usable = [log for log in site.logs if not states[log].why_useless]
            # One is enough, and a second would count each error twice.
            chosen += sorted(usable, key=lambda log: (not states[log].has_grown, log not in chosen))[:1]
            chosen += [log for log in site.part_logs if not states[log].why_useless]
            for log in site.part_logs if usable else site.logs + site.part_logs:
                if states[log].why_useless:
                    notes.append(f"farmd leaves out the log {log.target}: {states[log].why_useless}")
            if site in silent and (not site.logs or not all(log.is_buffered for log in usable)):
                lack = f"a request left no line in {usable[0].target}" if usable else "it has no access log"
                notes.append(f"farmd will not see the HTTPS errors of {title_of(site)}: {lack}. Log them, {_AGAIN}")
        if not set(chosen) & set(self._main_logs):  # For the sites to come.
            chosen += [log for log in self._main_logs if not states[log].why_useless][:1]
        step = "Add `flush=1s` to nginx's access_log, or turn Apache's BufferedLogs off"
        notes += [
            f"{log.target} is buffered, so farmd sees its errors late. {step}" for log in chosen if log.is_buffered
        ]
        chosen.sort(key=lambda log: not states[log].has_grown)
        return list(dict.fromkeys(log.target for log in chosen)), list(dict.fromkeys(notes))


def _examine_log(log: SiteLog, end: int) -> _LogState:
    """Return why farmd cannot use the access `log`, if so, and whether it has logged a good request past byte `end`."""
    if why := _why_no_file(log):
        return _LogState(why)
    try:
        tail, start = _tail(log.target)
    except FileNotFoundError:  # The server may not have been reloaded yet, or opens the file for each request.
        tail, start = "", 0
    except OSError as error:
        step = "Let the group adm read the file and enter its directory, also after a rotation"
        return _LogState(f"it cannot be read ({reason(error)}). {step}, {_AGAIN}")
    new = tail[max(0, end - start) :]
    requests = [request for line in (new or tail).split("\n") if (request := parse_line(line))]
    if tail.strip() and not requests:
        step = "Log in the format common, combined or vhost_combined, or as JSON with `remote_addr` and `status`"
        return _LogState(f"farmd finds no client's IP address and status in its lines. {step}, {_AGAIN}")
    has_grown = bool(new) and any(status < 400 for _, status in requests)
    if log.is_conditional and not has_grown:  # If it has only errors, every client would seem to fail.
        return _LogState("it gets only some requests. If good ones are among them, name it with --access-log")
    return _LogState(has_grown=has_grown)


def _why_no_file(log: SiteLog) -> str:
    """Return why farmd cannot follow the target of `log` as a plain file, with the remedy; "" if it can."""
    path = Path(log.target)
    if log.target.startswith("|"):
        return f"it is a pipe. Give rotatelogs `-L FILE`, or log to a file as well, {_AGAIN}"
    if "$" in log.target:
        return "its path has a variable. Name the files that matter with --access-log"
    if not path.is_absolute() or any(map(path.is_relative_to, ("/dev", "/proc"))):
        return f"it is not a file. Log to a file as well, {_AGAIN}"
    if "*" in log.target or not log.target.isprintable():
        return f"a module cannot name this path. Rename it, {_AGAIN}"
    if any(map(path.is_relative_to, ("/home", "/root"))):
        return f"farmd sees nothing in /home and /root. Move it to /var/log, {_AGAIN}"
    if log.is_compressed:
        return f"it is compressed. Remove `gzip`, {_AGAIN}"
    return ""


def _tail(path: str) -> tuple[str, int]:
    """Return the last `_TAIL_BYTES` of a file as text, and the offset at which they start. Raises OSError."""
    if not stat.S_ISREG((status := os.stat(path)).st_mode):  # Opening a FIFO would disturb its reader.
        raise OSError("it is not a regular file")
    start = max(0, status.st_size - _TAIL_BYTES)
    with open(path, "rb") as file:
        return os.pread(file.fileno(), _TAIL_BYTES, start).decode("latin-1"), start
