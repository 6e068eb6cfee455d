# SPDX-License-Identifier: Apache-2.0
"""Tells which writes the kernel has refused the applications on this node, by their lines in the journal."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterator
from contextlib import suppress

from farmd.base import programs
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.application_data import DATABASE_WRITE, UNDECLARED_WRITE
from farmd.modules.apps import layout, places
from farmd.modules.apps.refused_writes import DATABASE, SIGNS, refused_places

_JOURNAL_S = 20.0
_MOST_LINES = 1000


def is_confined(name: str) -> bool:
    """Return whether the live release of the application `name` may write only where it has declared."""
    return os.path.lexists(layout.folder(name) / places.CONFINED_MARK)


def prepared_ns(name: str) -> int:
    """Return when this node has last prepared a release of the application `name`; 0 if it never has."""
    with suppress(OSError):
        return layout.prepared_mark(name).stat().st_mtime_ns
    return 0


def logged_refusals(names: Collection[str], since_ns: int) -> Iterator[tuple[str, str, int]]:
    """Yield application, place and Unix time for each refusal that the applications `names` have logged since then."""
    argv = ["journalctl", "--quiet", "--output=json", "--output-fields=MESSAGE,_SYSTEMD_UNIT"]
    argv += [f"--since=@{since_ns // 10**9}", f"--grep={SIGNS}"]
    argv += [f"--unit={layout.unit(name, '*')}" for name in names]
    try:
        lines = programs.run(argv, _JOURNAL_S).output.split("\n")[-_MOST_LINES:]
    except OSError:
        return
    for line in lines:
        with suppress(ValueError, KeyError, TypeError):  # The journal gives a text that is not UTF-8 as numbers.
            entry = json.loads(line)
            name = entry["_SYSTEMD_UNIT"].removeprefix(layout.UNIT_PREFIX).partition("@")[0]
            at_ns = int(entry["__REALTIME_TIMESTAMP"]) * 1000
            if name in names and at_ns > since_ns:
                yield from ((name, place, at_ns) for place in refused_places([entry["MESSAGE"]], layout.folder(name)))


def refused_since_prepare(name: str) -> set[str]:
    """Return the places at which the release of the application `name` that was prepared last could not write."""
    since_ns = prepared_ns(name)
    return {place for _, place, _ in logged_refusals([name], since_ns)} if since_ns else set()


def refusal_error(name: str, refused: Collection[str]) -> FarmError:
    """Return the error that the application `name` may not write to the places `refused`, with what it needs."""
    if DATABASE in refused:
        return DATABASE_WRITE.error(application=name)
    return UNDECLARED_WRITE.error(
        application=name, names=sorted(refused), folder=places.example_folder(sorted(refused))
    )
