# SPDX-License-Identifier: Apache-2.0
"""The revisions that this server has had, on its disk: what `farmctl history` shows and `farmctl rollback` needs."""

from __future__ import annotations

import json
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from farmd.base.clock import utc_text
from farmd.base.files.durable import replace_file
from farmd.findings.catalogue.revisions import NO_SUCH_REVISION
from farmd.revisions.files import ClusterFiles, changed_parts
from farmd.revisions.revision import Revision

KEPT = 30


@dataclass(frozen=True, slots=True)
class Archived:
    """A revision, and when this server got it (UNIX time, so that the wait for a confirmation survives a reboot)."""

    revision: Revision
    since_s: float


class RevisionArchive:
    """The folder `revisions` in the state folder.

    `TIME-DIGEST.json` is a revision, with mode 0600 because it holds keys. `placed` names the installed revision.
    `used` holds the files with which farmd last came up. It is renamed to `left` when this server leaves its farm.
    """

    def __init__(self, state_dir: Path) -> None:
        self._folder = state_dir / "revisions"

    def all(self) -> list[Archived]:
        """Oldest first; damaged files are passed over."""
        return self._read("*.json")

    def newest(self) -> Archived | None:
        """What this server goes by, or is about to; None if nobody ever applied anything."""
        for name in sorted((path.name for path in self._folder.glob("*.json")), reverse=True):
            if known := self._read(name):
                return known[-1]
        return None

    def find(self, number: int) -> Revision:
        """The revision with this number; if there are two, the one of higher rank. Raises NotFound."""
        for one in reversed(self.all()):
            if one.revision.number == number:
                return one.revision
        raise NO_SUCH_REVISION.error(number=number)

    def before(self, revision: Revision) -> Revision | None:
        """The revision that `revision` was made from; None if this server does not have it."""
        return next((one.revision for one in self.all() if one.revision.rank.digest == revision.follows), None)

    def summary(self, revision: Revision) -> dict[str, Any]:
        """`Revision.summary`. An undo shows when this server took it: its own `made_at` serves only its rank."""
        known = self._read(self._path(revision).name) if revision.is_undo else []
        when = {"made_at": utc_text(datetime.fromtimestamp(known[0].since_s, UTC))} if known else {}
        return revision.summary() | when

    def summaries(self) -> list[dict[str, Any]]:
        """Return the `summary` of each revision, oldest first. It has `parts` if the revision before it is kept."""
        revisions = [archived.revision for archived in self.all()]
        files = {revision.rank.digest: revision.files for revision in revisions}
        found = []
        for revision in revisions:
            before = files.get(revision.follows)
            found.append(self.summary(revision) | ({"parts": changed_parts(before, revision.files)} if before else {}))
        return found

    def add(self, revision: Revision) -> None:
        """Keep it: it is the newest. Durable when this returns. Raises OSError."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        text = json.dumps({"since": time.time(), "revision": revision.encode()})
        replace_file(self._path(revision), text.encode())
        for old in self.all()[:-KEPT]:
            self._path(old.revision).unlink(missing_ok=True)

    def is_installed(self, revision: Revision) -> bool:
        """Whether the revision's files are where farmd reads them. A power cut after `add` may have prevented that.

        Also true if a newer revision is there: that it cannot be read now is no reason to go back.
        """
        try:
            placed = (self._folder / "placed").read_text()
        except OSError:
            return False
        newer = (path for path in self._folder.glob("*.json") if path.name > self._path(revision).name)
        return placed == revision.rank.digest or any(path.name.endswith(f"-{placed}.json") for path in newer)

    def set_installed(self, revision: Revision) -> None:
        """Its files are in their place. Raises OSError."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(self._folder / "placed", revision.rank.digest.encode())

    def used(self) -> ClusterFiles | None:
        """What farmd came up with last, farm.toml with its `[node]` table; None if this server is in no farm."""
        return self._files("used")

    def left(self) -> ClusterFiles | None:
        """What was `used` when this server left its farm; None if it has not, or is in no farm any more."""
        return self._files("left")

    def note_left(self) -> None:
        """This server has left its farm, so any valid farm.toml may follow. Errors are ignored."""
        with suppress(OSError):
            (self._folder / "used").replace(self._folder / "left")

    def note_checked(self, files: ClusterFiles) -> None:
        """Leave the files that a reload has checked to the next farmd. Raises OSError."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(self._folder / "checked", json.dumps(files.encode()).encode())

    def take_checked(self) -> ClusterFiles | None:
        """What `note_checked` got. It holds for one start only."""
        files = self._files("checked")
        with suppress(OSError):
            (self._folder / "checked").unlink()
        return files

    def _files(self, name: str) -> ClusterFiles | None:
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            return ClusterFiles.decode(json.loads((self._folder / name).read_text()))
        return None

    def set_used(self, files: ClusterFiles | None) -> None:
        """Set what `used` returns, and forget `left`. Raises OSError."""
        (self._folder / "left").unlink(missing_ok=True)
        if files is None:
            (self._folder / "used").unlink(missing_ok=True)
        elif files != self.used():
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_file(self._folder / "used", json.dumps(files.encode()).encode())

    def _read(self, names: str) -> list[Archived]:
        found = []
        for path in self._folder.glob(names):
            with suppress(OSError, ValueError, LookupError, TypeError):
                data = json.loads(path.read_text())
                found.append(Archived(Revision.decode(data["revision"]), float(data["since"])))
        return sorted(found, key=lambda one: one.revision.rank)

    def _path(self, revision: Revision) -> Path:
        """Names are in the order of `RevisionRank`."""
        made_at, is_undo, digest = revision.rank
        return self._folder / f"{made_at or 0}{'~' if is_undo else ''}-{digest}.json"
