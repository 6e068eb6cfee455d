# SPDX-License-Identifier: Apache-2.0
"""Reads Apache's configuration and what it includes."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from farmd.config.webserver.outline import (
    SiteListener,
    SiteLog,
    VirtualHost,
    WebOutline,
    absolute,
    read_included,
    unquoted,
)

_WORD = re.compile(r""""(?:\\.|[^"\\])*"|'[^']*'|\S+""")
_PASSES = ("sethandler", "addhandler", "proxypass", "proxypassmatch", "balancermember", "rewriterule")
_INTERPRETER = re.compile(r"(php\d*|wsgi|perl|passenger|fcgid)_module")
_PIPED_FILE = re.compile(
    r"rotatelogs2?\b.* -[a-zA-Z]*L ?(\S+)"  # A link to the current file.
    r"|rotatelogs2?\b.* -t (?:-\w )*([^-\s%][^\s%]*) "  # It truncates its only file.
    r"|cronolog\b.* (?:-[SHl] ?|--(?:sym|hard)?link[= ])(\S+)"
    r"|\btee (?:-a )?(/\S+)"
)
"""The file that a program behind a pipe keeps under one name."""


def read_apache(file: Path, root: Path, environment: Mapping[str, str] | None = None) -> WebOutline:
    """Return the outline of the configuration that begins in `file`, with `root` as ServerRoot. Raises OSError.

    `environment` is the server's: Debian names the folder of the logs there.
    """
    outline = WebOutline(includes=[str(root / file)])
    files = _ApacheFiles(root, environment or {})
    main = site = VirtualHost()
    global_logs: list[SiteLog] = []
    is_buffered = False
    location = "/"
    for name, words in files.directives(file, ()):
        match name, words:
            case "<virtualhost", _:
                site = VirtualHost()
                outline.sites.append(site)
                for place in words:
                    site.add_listener(place, 0)
            case "</virtualhost", _:
                site = main
            case "<location", [path]:
                location = path
            case "</location", _:
                location = "/"
            case "listen", [place, *_]:
                main.add_listener(place, 0)
            case "servername", [server_name]:
                site.names.insert(0, re.sub(r"^\w+://|:\d+$", "", server_name).lower())
            case "serveralias", _:
                site.names += map(str.lower, words)
            case "documentroot", [path]:
                site.root = absolute(path, files.root)
            case "alias", [url, path] if site is not main and "well-known" not in url:
                site.part_roots.append(absolute(path, files.root))
            case "customlog" | "transferlog" | "globallog", [target, *rest]:
                log = SiteLog(_log_target(target, files.root), is_conditional=len(rest) > 1)
                (global_logs if name == "globallog" else site.logs).append(log)
            case "include", [pattern]:
                outline.includes.append(pattern)
                outline.common_includes += [pattern] if site is main else []
            case "remoteipheader", [header]:
                outline.address_headers.append(header)
            case "bufferedlogs", [switch]:
                is_buffered = switch.lower() == "on"
            case "sslcertificatefile", [path]:
                outline.certificates.append(absolute(path, files.root))
            case "loadmodule", [module, _] if _INTERPRETER.fullmatch(module):
                outline.caches_files = True
            case "proxypass", [first, *rest] if "!" not in (first, *rest):
                site.passed.append(first if first.startswith("/") else location)
            case "sethandler" | "proxypassmatch", _ if site is not main and "://" in "".join(words):
                site.passed.append("/")
        if name in _PASSES:
            for word in words:
                outline.add_backend(word.removeprefix("proxy:"))
    _add_main_site(outline, main)
    outline.logs = [replace(log, is_buffered=is_buffered) for log in global_logs + main.logs]
    for site in outline.sites:  # The main server comes last, so the others inherit what it was given.
        site.names = site.names or main.names
        site.root = site.root or ("" if "/" in site.passed else main.root)
        site.logs = [replace(log, is_buffered=is_buffered) for log in global_logs + (site.logs or main.logs)]
    return outline


def _add_main_site(outline: WebOutline, main: VirtualHost) -> None:
    """Add Apache's `main` server to the sites of `outline`, with only the ports that have no virtual host.

    Adds nothing if no port is left.
    """
    taken = {listener.port for site in outline.sites for listener in site.listeners if not listener.address}
    listeners = main.listeners or ([] if outline.sites else [SiteListener("", 0)])
    main.listeners = [listener for listener in listeners if taken.isdisjoint((0, listener.port))]
    if main.listeners:
        outline.sites.append(main)


def _log_target(target: str, root: Path) -> str:
    """Return the absolute path of the file that Apache's log `target` writes, with relative paths starting at `root`.

    A pipe that writes to no fixed file is returned as it is.
    """
    if not target.startswith("|"):
        return absolute(target, root)
    piped_file = _PIPED_FILE.search(target)
    return absolute(piped_file[piped_file.lastindex or 0].strip("\\\"'"), root) if piped_file else target


class _ApacheFiles:
    """Follows Include, Define and ServerRoot, which take effect while the files are read."""

    def __init__(self, root: Path, environment: Mapping[str, str]) -> None:
        self.root = root
        self._defined = dict(environment)

    def directives(self, pattern: Path, parents: tuple[str, ...]) -> Iterator[tuple[str, list[str]]]:
        """Yield (lower-case name, arguments) for each directive in the files of `pattern` and in their includes.

        Define and ServerRoot are applied, not yielded. `parents` are the files that are being included already, which
        are skipped. Before the directives of included files comes `include`, with their absolute pattern.
        """
        for path, text in read_included(self.root / pattern, parents):
            for line in text.replace("\\\n", "").split("\n"):
                match self._split_directive(line.strip()):
                    case ["include" | "includeoptional", inner]:
                        yield "include", [str(self.root / inner / ("*" if (self.root / inner).is_dir() else ""))]
                        yield from self.directives(Path(inner), (*parents, path))
                    case ["define", name, value]:
                        self._defined[name] = value
                    case ["serverroot", root]:
                        self.root = Path(root)
                    case [name, *words] if not name.startswith("#"):
                        yield name, words

    def _split_directive(self, line: str) -> list[str]:
        line = re.sub(r"\$\{(\w+)\}", lambda variable: self._defined.get(variable[1], variable[0]), line)
        words = list(map(unquoted, _WORD.findall(line.rpartition(">")[0] if line.startswith("<") else line)))
        return [words[0].lower(), *words[1:]] if words else []
