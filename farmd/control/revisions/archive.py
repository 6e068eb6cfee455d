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
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.revisions import NO_SUCH_REVISION
from farmd.control.revisions.files import AUTHORITY, ClusterFiles, changed_parts
from farmd.control.revisions.revision import Revision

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
        """Return all revisions in the archive, oldest first. Damaged files are skipped."""
        return self._read("*.json")

    def newest(self) -> Archived | None:
        """Return the newest readable revision, which this server uses or is about to use; None if there is none."""
        for name in sorted((path.name for path in self._folder.glob("*.json")), reverse=True):
            if archived := self._read(name):
                return archived[-1]
        return None

    def find(self, number: int) -> Revision:
        """Return the revision with this `number`; of two, the one of higher rank. Raises NotFound."""
        for archived in reversed(self.all()):
            if archived.revision.number == number:
                return archived.revision
        raise NO_SUCH_REVISION.error(number=number)

    def before(self, revision: Revision) -> Revision | None:
        """Return the revision that `revision` was made from; None if this server does not have it."""
        return next(
            (archived.revision for archived in self.all() if archived.revision.rank.digest == revision.follows), None
        )

    def summary(self, revision: Revision) -> dict[str, Any]:
        """Return the summary of `revision` for the history.

        An undo shows when this server received it, because its own `made_at` serves only for its rank.
        """
        archived = self._read(self._path(revision).name) if revision.is_undo else []
        when = {"made_at": utc_text(datetime.fromtimestamp(archived[0].since_s, UTC))} if archived else {}
        return revision.summary() | when

    def summaries(self) -> list[dict[str, Any]]:
        """Return the `summary` of each revision, oldest first. It has `parts` if the revision before it is kept."""
        revisions = [archived.revision for archived in self.all()]
        files = {revision.rank.digest: revision.files for revision in revisions}
        entries = []
        for revision in revisions:
            before = files.get(revision.follows)
            entries.append(
                self.summary(revision) | ({"parts": changed_parts(before, revision.files)} if before else {})
            )
        return entries

    def add(self, revision: Revision) -> None:
        """Store `revision` durably as the newest, and delete all but the last `KEPT`. Raises OSError."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        text = json.dumps({"since": time.time(), "revision": revision.encode()})
        replace_file(self._path(revision), text.encode())
        for old in self.all()[:-KEPT]:
            self._path(old.revision).unlink(missing_ok=True)

    def is_installed(self, revision: Revision) -> bool:
        """Return whether the files of `revision` are where farmd reads them. A power cut may have prevented that.

        Also true if a newer revision is there: that it cannot be read now is no reason to go back.
        """
        try:
            placed = (self._folder / "placed").read_text()
        except OSError:
            return False
        newer = (path for path in self._folder.glob("*.json") if path.name > self._path(revision).name)
        return placed == revision.rank.digest or any(path.name.endswith(f"-{placed}.json") for path in newer)

    def set_installed(self, revision: Revision) -> None:
        """Record that the files of `revision` are in their place. Raises OSError."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(self._folder / "placed", revision.rank.digest.encode())

    def used(self) -> ClusterFiles | None:
        """Return the files with which farmd last started, with farm.toml's `[node]` table; None outside a cluster."""
        return self._files("used")

    def left(self) -> ClusterFiles | None:
        """Return the files that were in use when this server left its cluster; None if it has not left since farmd
        started.
        """
        return self._files("left")

    def record_left(self) -> None:
        """Record that this server has left its cluster, so that any valid farm.toml may follow. Errors are ignored."""
        with suppress(OSError):
            (self._folder / "used").replace(self._folder / "left")

    def is_removed(self, farm_toml: Path) -> bool:
        """Return whether this server knows that it was removed from the cluster whose files are beside `farm_toml`."""
        with suppress(OSError):
            return (self._folder / "removed").read_bytes() == farm_toml.with_name(AUTHORITY).read_bytes()
        return False

    def record_removed(self, farm_toml: Path) -> None:
        """Record that this server is out, until it gets another authority by joining a cluster. Raises OSError."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(self._folder / "removed", farm_toml.with_name(AUTHORITY).read_bytes())

    def store_checked(self, files: ClusterFiles) -> None:
        """Store the `files` that a reload has checked, for the next farmd to start with. Raises OSError."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(self._folder / "checked", json.dumps(files.encode()).encode())

    def take_checked(self) -> ClusterFiles | None:
        """Return and delete the files that `store_checked` has stored; None if there are none. They
        last for one start.
        """
        files = self._files("checked")
        with suppress(OSError):
            (self._folder / "checked").unlink()
        return files

    def _files(self, name: str) -> ClusterFiles | None:
        return StateFile(self._folder / name, None, lambda text: ClusterFiles.decode(json.loads(text))).read()

    def set_used(self, files: ClusterFiles | None) -> None:
        """Record the `files` with which farmd has started (None: in no cluster), and forget `left`. Raises OSError."""
        (self._folder / "left").unlink(missing_ok=True)
        if files is None:
            (self._folder / "used").unlink(missing_ok=True)
            (self._folder / "removed").unlink(missing_ok=True)
        elif files != self.used():
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_file(self._folder / "used", json.dumps(files.encode()).encode())

    def _read(self, names: str) -> list[Archived]:
        """Return the archived revisions whose file names match the glob `names`, by rank. Damaged files are skipped."""
        revisions = []
        for path in self._folder.glob(names):
            with suppress(OSError, ValueError, LookupError, TypeError):
                data = json.loads(path.read_text())
                revisions.append(Archived(Revision.decode(data["revision"]), float(data["since"])))
        return sorted(revisions, key=lambda archived: archived.revision.rank)

    def _path(self, revision: Revision) -> Path:
        """Return the archive file of `revision`. The names sort in the order of `RevisionRank`."""
        made_at, is_undo, digest = revision.rank
        return self._folder / f"{made_at or 0}{'~' if is_undo else ''}-{digest}.json"
