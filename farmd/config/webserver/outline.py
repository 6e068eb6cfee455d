# SPDX-License-Identifier: Apache-2.0
"""The outline of a web server's configuration, and the helpers that the readers of all servers share.

The readers refuse nothing and evaluate no condition. They find candidates, and each is tried before it is proposed.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from glob import glob
from pathlib import Path

_NAME = re.compile(r"([a-z0-9][a-z0-9_-]{0,62}\.)*[a-z][a-z0-9-]{0,62}")
_LOOPBACK = re.compile(r"(?:\w+://)?(?:localhost|127\.[\d.]+|0\.0\.0\.0|\[::1\]):(\d+)")
_PLACE = re.compile(r"(\[.*\]|[^:]+)(?::([0-9]{1,5}|\*))?")
_EVERY_ADDRESS = ("*", "_default_", "0.0.0.0", "::")


@dataclass(frozen=True, slots=True)
class SiteListener:
    """A place where a site listens."""

    address: str
    """Empty: every address."""
    port: int
    """0: every port."""
    needs_proxy_header: bool = False
    """It speaks the PROXY protocol, which a check does not."""


@dataclass(frozen=True, slots=True)
class SiteLog:
    """An access log."""

    target: str
    """An absolute path. Or, as it is written, what names no single file: a pipe, syslog, a path with a variable."""
    is_buffered: bool = False
    """A line may wait for any time."""
    is_compressed: bool = False
    is_conditional: bool = False


@dataclass(slots=True)
class VirtualHost:
    """A site: nginx's `server`, Apache's `<VirtualHost>`, or a block of a Caddyfile."""

    names: list[str] = field(default_factory=list)
    """In lower case, and perhaps patterns."""
    listeners: list[SiteListener] = field(default_factory=list)
    logs: list[SiteLog] = field(default_factory=list)
    """Its own, or those that it inherits. They all get the same requests."""
    part_logs: list[SiteLog] = field(default_factory=list)
    """Those of single locations, or of single names."""
    root: str = ""
    """The document root of its page /."""
    part_roots: list[str] = field(default_factory=list)
    """The folders of other locations."""
    passed: list[str] = field(default_factory=list)
    """The beginnings of the URL paths that it passes to an application. "/" if the page / may be among them."""
    validates_alone: bool = False
    """The server gets the certificate by itself, and no other node can answer the authority for it."""
    tells_own_scheme: bool = False
    """It tells its application the scheme of its own port, which behind a proxy is not the visitor's."""

    @property
    def askable_names(self) -> list[str]:
        """The host names by which a client can request this site, the literal ones first. A catch-all has none."""
        plain = [name.strip(".") for name in self.names]
        from_wildcards = [f"www{name[1:]}" for name in self.names if name.startswith("*.")]
        valid_names = (name for name in plain + from_wildcards if _NAME.fullmatch(name) and name != "localhost")
        return list(dict.fromkeys(valid_names))

    @property
    def name(self) -> str:
        """The site's first host name that a client can request; "" for a catch-all."""
        return next(iter(self.askable_names), "")

    def has_wildcard_for(self, host: str) -> bool:
        """Return whether one of the site's names, such as `*.example.com` or `.example.com`, matches `host`."""
        return any(fnmatchcase(host, f"*{name}" if name.startswith(".") else name) for name in self.names)

    def add_listener(self, place: str, usual_port: int, *, needs_proxy_header: bool = False) -> None:
        """Add a listener for `place`: an address, a port, or both. A Unix socket or a duplicate is skipped.

        `usual_port` is the port if `place` names none. `needs_proxy_header` says that the listener speaks the PROXY
        protocol.
        """
        if parts := _PLACE.fullmatch(f"*:{place}" if place.isdecimal() else place):
            address = parts[1].strip("[]")
            port = usual_port if parts[2] in (None, "*") else int(parts[2])
            listener = SiteListener("" if address in _EVERY_ADDRESS else address, port, needs_proxy_header)
            if listener not in self.listeners:
                self.listeners.append(listener)


@dataclass(slots=True)
class WebOutline:
    """A web server's sites, and what they pass requests to."""

    sites: list[VirtualHost] = field(default_factory=list)
    logs: list[SiteLog] = field(default_factory=list)
    """Those that a site gets if it names none."""
    sockets: list[str] = field(default_factory=list)
    """Its backends on this node: the path of a Unix socket, or the number of a TCP port."""
    certificates: list[str] = field(default_factory=list)
    caches_files: bool = False
    """Its own workers keep code or open files, so they need a reload when the site changes."""
    includes: list[str] = field(default_factory=list)
    """The absolute patterns of all its files."""
    common_includes: list[str] = field(default_factory=list)
    """Those of `includes` whose settings hold for all sites."""
    address_headers: list[str] = field(default_factory=list)
    """The headers that it is told to read a client's address from."""

    def add_backend(self, target: str) -> None:
        """Add the Unix socket or loopback port of the backend `target` to `sockets`. Remote backends are skipped."""
        local = re.search(r"unix:/*(/[^:|$]+)", target) or _LOOPBACK.match(target)
        if local and local[1] not in self.sockets:
            self.sockets.append(local[1])


def read_included(pattern: Path, parents: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the real path and the text of each file that the glob `pattern` matches, also in matching folders.

    `parents`, the real paths that are being included already, are skipped. Raises OSError.
    """
    for path in map(os.path.realpath, sorted(glob(str(pattern)))):
        if path in parents:
            continue
        if os.path.isdir(path):
            yield from read_included(Path(path, "*"), (*parents, path))
        elif os.path.isfile(path):
            yield path, Path(path).read_text("utf-8-sig", "replace")


def unquoted(word: str) -> str:
    """Return `word` without the quotes around it."""
    return word[1:-1] if word.startswith(("'", '"')) else word


def absolute(path: str, folder: Path) -> str:
    """Return `path` as an absolute path, starting at `folder` if it is relative; unchanged if it begins with `$`."""
    return path if path.startswith("$") else os.path.normpath(folder / re.sub("^/+", "/", path))
