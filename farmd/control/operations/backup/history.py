# SPDX-License-Identifier: Apache-2.0
"""Finds a backup in the repository, and says when it was made, and which releases ran then."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress

from farmd.base.clock import utc_of_s
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.cluster_backups import NO_BACKUP_YET, NO_SUCH_BACKUP
from farmd.base.phrases import duration, listed
from farmd.config import stacks
from farmd.control.operations.backup.repository import ResticSnapshot, tag
from farmd.control.operations.clients import Clients
from farmd.modules.apps import layout

_SHORT = 8
_LISTED = 20
_NOTE_LETTERS = 80


def release_tags(cluster: Clients, nodes: Sequence[str]) -> list[str]:
    """Return a snapshot's tags for the releases that `nodes` run now. No backup fails for a node that is silent."""
    releases: dict[str, tuple[int, str]] = {}
    for node in nodes:
        with suppress(FarmError):
            for path in cluster.on(node).client().sync().data["paths"]:
                name = layout.application_at(path["path"]) or stacks.stack_at(path["path"])
                if name and (release := path.get("release")):
                    releases[name] = max(releases.get(name, (0, "")), (release["version"], release["note"]))
    return [
        tag("release", f"{name} version {version}" + (f" ({note[:_NOTE_LETTERS]})" if note else ""))
        for name, (version, note) in sorted(releases.items())
    ]


def chosen_snapshot(
    snapshots: Sequence[ResticSnapshot], backup: str, *, repository: str, subject: str
) -> ResticSnapshot:
    """Return the one of `snapshots` whose ID begins with `backup`, or the newest for "". Raises NotFound."""
    if not snapshots:
        raise NO_BACKUP_YET.error(repository=repository, subject=subject)
    if backup in ("", "latest"):
        return snapshots[-1]
    matching = [snapshot for snapshot in snapshots if snapshot.ident.startswith(backup)]
    if len(matching) != 1:
        known = [f"{short_id(snapshot)} of {_moment(snapshot)}" for snapshot in reversed(snapshots[-5:])]
        raise NO_SUCH_BACKUP.error(repository=repository, subject=subject, backup=repr(backup), known=known)
    return matching[0]


def short_id(snapshot: ResticSnapshot) -> str:
    """Return the name by which restic lists `snapshot`."""
    return snapshot.ident[:_SHORT]


def age_text(snapshot: ResticSnapshot) -> str:
    """Return the name, the time and the age of `snapshot`, as an object of a sentence."""
    age = duration(max(1, round(time.time() - snapshot.at_s)))
    return f"the backup {short_id(snapshot)} of {_moment(snapshot)}, which is {age} old"


def releases_text(snapshot: ResticSnapshot, application: str = "") -> str:
    """Return a sentence on the releases that ran when `snapshot` was made, or on that of `application`; "" if none."""
    releases = [text for text in snapshot.values("release") if application in ("", text.partition(" ")[0])]
    return f"The cluster then ran {listed(releases)}" if releases else ""


def listing(snapshots: Sequence[ResticSnapshot]) -> str:
    """Return a line for each of the last `snapshots`, from which a person can choose."""
    lines = [
        f"  {short_id(snapshot)}  {_moment(snapshot)}  {', '.join(snapshot.values('release'))}".rstrip()
        for snapshot in snapshots[-_LISTED:]
    ]
    earlier = [f"  and {len(snapshots) - _LISTED} earlier ones"] if len(snapshots) > _LISTED else []
    return "\n".join(["The repository has these backups:", *reversed(lines), *earlier])


def _moment(snapshot: ResticSnapshot) -> str:
    return utc_of_s(snapshot.at_s, "seconds")
