# SPDX-License-Identifier: Apache-2.0
"""Revisions of the configuration and releases in one list, and what the undo of one takes along. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from enum import StrEnum
from typing import Any

from farmd.base.phrases import counted
from farmd.model.new_standby import BY_ITSELF
from farmd.model.runtime.callers import account_of
from farmd.model.sync import SyncHistory


class HistoryKind(StrEnum):
    """What was changed. Each kind has numbers of its own."""

    CONFIG = "config"
    RELEASE = "release"


@dataclass(frozen=True, slots=True)
class ChangeEntry:
    """One entry of the history: a revision of the configuration, or a release."""

    kind: HistoryKind
    number: int
    """0: a deployment that has failed, and so has not become a version."""
    at: str
    by: str
    what: str
    parts: tuple[str, ...] | None
    """The shared paths, or `farm.toml` and `modules/NAME`. None if farmd does not say which."""
    is_rejected: bool = False
    """farmd has undone it."""
    is_undo: bool = False
    """farmd has made it to undo a rejected one."""
    is_automatic: bool = False
    """certbot or `auto` has published it, or farmd has made it to heal the cluster."""
    has_migration: bool = False

    @property
    def name(self) -> str:
        """The name by which `farmctl rollback` takes this change, such as `config-7`; "" if it has no number."""
        return f"{self.kind}-{self.number}" if self.number else ""


def entries_of(
    revisions: Sequence[Mapping[str, Any]], releases: SyncHistory, certbots: Collection[str] = ()
) -> list[ChangeEntry]:
    """Merge farmd's lists of `revisions` and `releases` into one history, oldest first.

    `certbots` are the shared paths that certbot publishes.
    """
    entries = _revision_entries(revisions) + _release_entries(releases, certbots)
    for failed in reversed(releases.get("rejected", [])):
        what = ": ".join(filter(None, (failed["path"], failed["note"], failed["cause"])))
        by = f"{failed['by']} on {failed['node']}"
        entry = ChangeEntry(HistoryKind.RELEASE, 0, failed["at"], by, what, (failed["path"],), True)
        entries.append(replace(entry, has_migration=bool(failed.get("has_migration"))))
    # A release's time has whole seconds. Within one second the order above stays.
    return sorted(entries, key=lambda entry: datetime.fromisoformat(entry.at).replace(microsecond=0))


def _revision_entries(revisions: Sequence[Mapping[str, Any]]) -> list[ChangeEntry]:
    """Convert farmd's list of configuration `revisions` to history entries, without revision 0."""
    undone = {revision["number"] - 1 for revision in revisions if revision["is_undo"]}
    entries = []
    at = ""
    for revision in (revision for revision in revisions if revision["number"]):
        at = max(at, revision["made_at"])  # An undo has the time of this node's clock.
        parts = revision.get("parts")
        entry = ChangeEntry(
            HistoryKind.CONFIG,
            revision["number"],
            at,
            revision["made_by"],
            revision["why"],
            None if parts is None else tuple(parts),
            is_rejected=revision["number"] in undone,
            is_undo=revision["is_undo"],
            is_automatic=account_of(revision["made_by"]) == BY_ITSELF,
        )
        entries.append(entry)
    return entries


def _release_entries(releases: SyncHistory, certbots: Collection[str]) -> list[ChangeEntry]:
    """Convert the versions of shared paths in `releases` to history entries, oldest first.

    `certbots` are the shared paths that certbot publishes; a version of only those counts as automatic.
    """
    entries = []
    rejected_paths: set[str] = set()
    for version in reversed(releases["versions"]):
        paths = version["paths"].keys()
        changes = ", ".join(f"{path} ({counted(count, 'change')})" for path, count in version["paths"].items())
        is_rejected = version.get("is_rejected", False)
        entry = ChangeEntry(
            HistoryKind.RELEASE,
            version["number"],
            version["at"],
            f"{version['by']} on {version['node']}",
            ": ".join(filter(None, (changes, version["note"]))),
            tuple(path for path in paths if path not in certbots) or tuple(paths),
            is_rejected=is_rejected,
            is_undo=not is_rejected and paths <= rejected_paths,
            is_automatic=version["by"] == "auto" or paths <= set(certbots),
            has_migration=bool(version.get("has_migration")),
        )
        entries.append(entry)
        rejected_paths = rejected_paths | paths if is_rejected else rejected_paths - paths
    return entries


def last_change(entries: Sequence[ChangeEntry], kind: HistoryKind | None = None) -> ChangeEntry | None:
    """Return the newest change that a person has made, of `kind` or of any kind. It may have been rejected."""
    manual = (entry for entry in reversed(entries) if not entry.is_automatic and not entry.is_undo)
    return next((entry for entry in manual if kind in (None, entry.kind)), None)


def version_before(entries: Sequence[ChangeEntry], release: ChangeEntry) -> ChangeEntry | None:
    """Return the release to which an undo of `release` leads, or None if the history has no earlier one."""
    earlier = (entry for entry in reversed(entries[: entries.index(release)]) if not entry.is_rejected)
    return next((entry for entry in earlier if _overlaps(entry, release.kind, release.parts)), None)


def undone_with(entries: Sequence[ChangeEntry], first: ChangeEntry) -> list[ChangeEntry]:
    """Return `first`, and the later changes of the same parts, which its undo takes back as well.

    A revision is only undone as a whole, so its other parts go back, too.
    """
    later = entries[entries.index(first) + 1 :]
    undone = [first]
    while True:
        parts = parts_of(undone) if first.kind is HistoryKind.CONFIG else first.parts
        affected = [first, *(entry for entry in later if _overlaps(entry, first.kind, parts))]
        if affected == undone:
            return [entry for entry in undone if not entry.is_rejected and not entry.is_undo]
        undone = affected


def parts_of(entries: Sequence[ChangeEntry]) -> list[str] | None:
    """Return the paths, files and modules that `entries` have changed; None if that is not known for all."""
    if any(entry.parts is None for entry in entries):
        return None
    return sorted({part for entry in entries for part in entry.parts or ()})


def _overlaps(entry: ChangeEntry, kind: HistoryKind, parts: Collection[str] | None) -> bool:
    """Return whether `entry` is of `kind` and changes one of `parts`. Unknown parts count as overlapping."""
    if entry.kind is not kind:
        return False
    return parts is None or entry.parts is None or not set(parts).isdisjoint(entry.parts)
