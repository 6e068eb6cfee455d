# SPDX-License-Identifier: Apache-2.0
"""What farmd wants to know of a web server's configuration, and what the readers of both servers share.

The readers refuse nothing and evaluate no condition. They find candidates, and each is tried before it is proposed.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from glob import glob
from pathlib import Path

_NAME = re.compile(r"([a-z0-9][a-z0-9_-]{0,62}\.)*[a-z][a-z0-9-]{0,62}")
_LOOPBACK = re.compile(r"(?:\w+://)?(?:localhost|127\.[\d.]+|0\.0\.0\.0|\[::1\]):(\d+)")
_EVERY_ADDRESS = ("*", "_default_", "0.0.0.0", "::")


@dataclass(frozen=True, slots=True)
class VirtualHost:
    """A site, at one of the places where it listens."""

    name: str
    address: str
    """Empty: every address."""
    port: int
    """0: every port."""


@dataclass(slots=True)
class WebOutline:
    """A web server's sites, and what they pass requests to."""

    sites: list[VirtualHost] = field(default_factory=list)
    sockets: list[str] = field(default_factory=list)
    """Its backends on this node: the path of a Unix socket, or the number of a TCP port."""
    caches_files: bool = False
    """Its own workers keep code or open files, so they need a reload when the site changes."""

    def add_site(self, names: Iterable[str], places: Iterable[str], usual_port: int) -> None:
        """Add a site under its first name that a client can ask for. A place has an address, a port, or both."""
        plain = (one.lower().strip(".") for one in names)
        name = next((one for one in plain if _NAME.fullmatch(one) and one != "localhost"), "")
        for place in places if name else ():
            if found := re.fullmatch(r"(\[.*\]|[^:]+)(?::(\d+|\*))?", f"*:{place}" if place.isdecimal() else place):
                address = found[1].strip("[]")
                port = usual_port if found[2] in (None, "*") else int(found[2])
                self.sites.append(VirtualHost(name, "" if address in _EVERY_ADDRESS else address, port))

    def add_backend(self, target: str) -> None:
        """Add the socket of an address or URL, if that is on this node."""
        found = re.search(r"unix:/*(/[^:|$]+)", target) or _LOOPBACK.match(target)
        if found and found[1] not in self.sockets:
            self.sockets.append(found[1])


def included(pattern: Path, parents: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the real path and the text of each file that `pattern` names, except `parents`. Raises OSError."""
    for path in map(os.path.realpath, sorted(glob(str(pattern)))):
        if path in parents:
            continue
        if os.path.isdir(path):
            yield from included(Path(path, "*"), (*parents, path))
        elif os.path.isfile(path):
            yield path, Path(path).read_text("utf-8-sig", "replace")


def unquoted(word: str) -> str:
    """Return `word` without the quotes around it."""
    return word[1:-1] if word.startswith(("'", '"')) else word
