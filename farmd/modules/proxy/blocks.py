# SPDX-License-Identifier: Apache-2.0
"""Keeps a HAProxy's maps of blocked and passing networks equal to the filter's, which sees only a CDN's address."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Iterator, Set

from farmd.model.network.networks import PackedNetwork, network_text
from farmd.modules.proxy import runtime
from farmd.modules.proxy.template import LISTED, ProxySite

_PAYLOAD_LINES = 200
"""A command with its payload must fit into one of HAProxy's buffers, which have 16 KB."""
_MOST_DELETIONS = 50
"""HAProxy searches the whole map for each deletion, so beyond this number a new version is cheaper."""


class NetworkMap:
    """One map of one HAProxy: in its file for the next start or reload, and in the process that runs.

    A set that its methods get must never change. Give the same object again while the networks are the same.
    """

    def __init__(self, site: ProxySite, name: str) -> None:
        self._site = site
        self._name = name
        self._in_file: Set[PackedNetwork] | None = None
        self._in_process: Set[PackedNetwork] | None = None
        self._pid = 0

    async def write_file(self, networks: Set[PackedNetwork]) -> None:
        """Write `networks` to the map's file, unless this same set object was written last. Raises OSError."""
        if networks is not self._in_file:
            await asyncio.to_thread(self._write_file, networks)
            self._in_file = networks

    async def tell_process(self, networks: Set[PackedNetwork]) -> None:
        """Make the running HAProxy's map hold exactly `networks`.

        Only the difference is sent, unless the process is new. Raises OSError; the next call then replaces the whole
        map.
        """
        before, self._in_process = self._in_process, None
        pid = int(await self._answer_part("show info", r"^Pid: (\d+)"))
        # A new process may have read the file just before its last change.
        if before is None or pid != self._pid:
            await self._replace(networks)
        elif networks is not before:
            await self._change(before, networks)
        self._pid = pid
        self._in_process = networks

    def _write_file(self, networks: Set[PackedNetwork]) -> None:
        """Replace the map's file atomically with one that lists `networks`. Raises OSError."""
        self._site.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        new = self._site.folder / f"{self._name}.new"
        with new.open("w") as file:
            file.writelines(_whole_map(networks))
        new.replace(self._site.folder / self._name)

    async def _change(self, before: Set[PackedNetwork], after: Set[PackedNetwork]) -> None:
        """Change the running HAProxy's map from `before` to `after`, entry by entry unless many are removed."""
        removed, added = await asyncio.to_thread(lambda: (before - after, list(_lines(after - before))))
        if len(removed) > _MOST_DELETIONS:
            await self._replace(after)
            return
        await self._add(self._name, added)
        for network in removed:
            await self._order(f"del map {self._name} {network_text(network)}")

    async def _replace(self, networks: Set[PackedNetwork]) -> None:
        """Replace the running HAProxy's whole map with `networks`. Raises OSError.

        A new version of the map is filled and then committed in one step, so no block lapses meanwhile.
        """
        lines = await asyncio.to_thread(list, _whole_map(networks))
        version = await self._answer_part(f"prepare map {self._name}", r"^New version created: (\d+)")
        await self._add(f"@{version} {self._name}", lines)
        await self._order(f"commit map @{version} {self._name}")

    async def _add(self, target: str, lines: list[str]) -> None:
        """Add `lines` to the map `target` of the running HAProxy, in batches that fit its buffer."""
        for first in range(0, len(lines), _PAYLOAD_LINES):
            await self._order(f"add map {target} <<\n{''.join(lines[first : first + _PAYLOAD_LINES])}")

    async def _order(self, command: str) -> None:
        """Send HAProxy a `command` that has no answer on success. Raises OSError if HAProxy answers anything."""
        if complaint := (await runtime.ask(self._site, [command])).strip():
            raise OSError(f"HAProxy answers: {complaint[:200]}")

    async def _answer_part(self, command: str, pattern: str) -> str:
        """Send HAProxy `command`, and return the first group of `pattern` in its answer. Raises OSError without a
        match.
        """
        answer = await runtime.ask(self._site, [command])
        if (match := re.search(pattern, answer, re.MULTILINE)) is None:
            raise OSError(f"HAProxy answers: {answer.strip()[:200]}")
        return match[1]


def _whole_map(networks: Iterable[PackedNetwork]) -> Iterator[str]:
    """Yield all lines of a map of `networks`, beginning with a default entry for IPv4 clients."""
    # Without a match HAProxy tries an IPv4 client as ::ffff:a.b.c.d, which a list's ::/8 would contain.
    yield "0.0.0.0/0 other\n"
    yield from _lines(networks)


def _lines(networks: Iterable[PackedNetwork]) -> Iterator[str]:
    for network in networks:
        yield f"{network_text(network)} {LISTED}\n"
