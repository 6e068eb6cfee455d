# SPDX-License-Identifier: Apache-2.0
"""The directory that programs use, and what was changed in it. Raises OSError."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

from farmd.base.files.links import open_folder, real_path
from farmd.base.files.mount_table import MountTable
from farmd.config.shared_paths import PROXY_SETTINGS_FILE, SharedPath
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.changes import (
    ChangeKind,
    Changes,
    above,
    is_within,
    merged,
    parent_of,
    significant,
    whole,
)
from farmd.files.shared_paths.comparing import compare
from farmd.files.shared_paths.version_store.manifest import Manifest
from farmd.files.shared_paths.version_store.store import PathRecord
from farmd.files.shared_paths.watch import TreeWatch
from farmd.modules.apps.account import make_account
from farmd.modules.apps.places import BUILD_MARK


class LiveDirectory:
    """A shared path on this node. Only the holder of the node's lock may change it."""

    def __init__(self, config: SharedPath, place: Path) -> None:
        self.config = config
        self.place = place
        internal_patterns = ("/lost+found", f"/{trees.STAGE}", *(["/.certbot.lock"] if config.certbot else []))
        internal_patterns += (f"/{BUILD_MARK}",) if config.application else ()
        self.kept_patterns = (*config.exclude, f"{PROXY_SETTINGS_FILE}*")
        """The patterns of the entries that stay on this node when a version replaces their directory."""
        self.patterns = (*self.kept_patterns, *internal_patterns)
        self.real = place
        """`place` without symbolic links, as `locate` has found it."""
        self.local: Changes = {}
        """How it differs from the current version."""
        self.changed_s = 0.0
        """When something last happened in it, by `time.monotonic`."""
        self._watch: TreeWatch | None = None
        self._watched: tuple[Path, int, int] | None = None
        self._late: Changes = {}
        self._units: set[str] = set()

    def locate(self) -> None:
        """Resolve the symbolic links to the live directory into `real`, and create the directory if it is missing.

        For an application, that includes its user.
        """
        if self.config.engine:
            self.place.parent.mkdir(0o700, parents=True, exist_ok=True)
        elif self.config.application:
            make_account(self.config.application)
        self.real = real_path(self.place)
        os.close(open_folder(self.real, make=True))

    def follow_links(self) -> None:
        """Resolve `real` if that has not been done since the agent started. Unlike `locate`, this creates nothing."""
        if self._watch is None:
            self.real = real_path(self.place)

    def mount(self) -> str:
        """Return the mount point of the file system that holds the live directory."""
        way = MountTable().way_to(self.real)
        return str(way[-1].path) if way else "/"

    def loss(self, record: PathRecord) -> str:
        """Return `unmounted` or `empty` if the files of the version in `record` are gone, else "".

        Any thread may call this.
        """
        if record.mount != "/" and not MountTable().layers(Path(record.mount)):
            return "unmounted"
        return "" if record.is_empty or trees.has_entries(self.place, self.patterns) else "empty"

    # -- what was changed here --------------------------------------------------------------------------------------

    def is_cache(self, name: str) -> bool:
        """Return whether `name` is compiled code of an application, which a release may drop without a trace."""
        return bool(self.config.application) and "__pycache__" in name.split("/")

    def differences(self, version: Manifest) -> Changes:
        """Return how the directory differs from `version` now. Sizes and times suffice, so no file is read."""
        return compare(version, self.real, None, self.patterns, time.time_ns())

    def refresh(self, version: Manifest, since_ns: int, *, scan: bool = False, after_switch: bool = False) -> None:
        """Update `local`, the directory's differences from `version`, to which it was equal at `since_ns`.

        With `scan`, the whole tree is compared instead of relying on inotify. `after_switch` says that farmd has just
        exchanged the names given to `expect_switch`, so that those need not be read.
        """
        if not os.path.exists(self.place):
            self.close()
            self.local = dict.fromkeys(version.listing(version.root), ChangeKind.REMOVED)
            return
        status, watch = os.stat(self.place), self._watch
        seen = self._late | (watch.take() if watch else {})
        self._late = {}
        switched = set(self._units if after_switch else ())
        self._units = set()
        if watch is None or self._watched != (self.real, status.st_dev, status.st_ino):
            is_replaced = watch is not None and "" not in switched
            self._scan(version, 0 if is_replaced else since_ns)
        elif scan or watch.has_missed:
            self._scan(version, since_ns)
        elif seen := {name: kind for name, kind in seen.items() if not trees.is_excluded(self.patterns, name)}:
            self.changed_s = time.monotonic()
            switched_changes = {name: kind for name, kind in seen.items() if is_within(name, switched)}
            self._inspect(
                version, watch, merged(switched_changes), since_ns
            )  # What a switch has put there need not be read.
            self._inspect(
                version, watch, merged({name: kind for name, kind in seen.items() if name not in switched_changes}), 0
            )

    @property
    def is_blind(self) -> bool:
        """Whether inotify cannot see the directory's changes, so that only a scan finds them."""
        return self._watch is not None and self._watch.is_blind

    def _scan(self, version: Manifest, since_ns: int) -> None:
        """Restart the inotify watch, and compare the whole directory with `version` to set `local`.

        Files that look equal are not read if their inodes have not changed since `since_ns`.
        """
        self.close()
        self.real = real_path(self.place)
        status = os.stat(self.real)
        # Nobody publishes an application's local changes, and its node_modules would take thousands of watches.
        self._watch = TreeWatch(self.real, self.patterns, is_blind=bool(self.config.application))
        local = compare(version, self.real, None, self.patterns, since_ns)
        if local != self.local:
            self.local, self.changed_s = local, time.monotonic()
        self._watched = self.real, status.st_dev, status.st_ino

    def _inspect(self, version: Manifest, watch: TreeWatch, seen: Changes, since_ns: int) -> None:
        """Compare the names that inotify has `seen` change with `version`, and update `local` accordingly.

        New directories are added to `watch`. Files that look equal are not read if their inodes have not changed since
        `since_ns`.
        """
        watched, self._watched = self._watched, None  # After an error, the next call scans.
        for name in whole(seen):
            watch.add(name)
        holders = {part for name in seen for part in (name, *above(name))}
        suspects = merged(seen, {name: kind for name, kind in self.local.items() if name in holders})
        tops = whole(suspects)
        rest = {name: kind for name, kind in self.local.items() if name not in suspects and not is_within(name, tops)}
        self.local = rest | compare(version, self.real, suspects, self.patterns, since_ns)
        self._watched = watched

    def has_changes_after(self, at_ns: int) -> bool:
        """Return whether any unpublished change in `local` was made after the Unix time `at_ns`, by
        the files' ctimes.
        """

        def names() -> Iterator[str]:
            """Yield the names whose change time shows when a local change was made; for a removal,
            that is the parent.
            """
            for top, kind in significant(self.local).items():
                yield parent_of(top) if kind is ChangeKind.REMOVED else top
                if kind is not ChangeKind.PERMISSIONS and trees.is_directory(self.real, top):
                    yield from (name for name, _ in trees.walk(self.real, top, self.patterns))

        statuses = (
            trees.lstat_or_none(self.real, name) for name in names() if not trees.is_excluded(self.patterns, name)
        )
        return any(status is not None and status.st_ctime_ns > at_ns for status in statuses)

    def expect_switch(self, units: set[str]) -> Changes:
        """Record that a switch is about to exchange the names `units`. Return the changes since the last `refresh`."""
        late = merged(self._watch.take()) if self._watch else {}
        self._late |= late
        self._units = units
        return late

    def close(self) -> None:
        """Stop watching the directory for changes."""
        if self._watch is not None:
            self._watch.close()
        self._watch = None

    def lost_exclusions(self, version: Manifest, changes: Changes) -> Iterator[tuple[str, str]]:
        """Yield the old and new name of each entry that a renamed directory has taken out of an excluded path.

        `changes` are the live directory's changes from `version`; a rename is a removal and an addition there.
        """
        if not (paths := tuple(pattern for pattern in self.config.exclude if "/" in pattern)):
            return
        removed = [name for name, kind in changes.items() if kind is ChangeKind.REMOVED]
        folders = [name for name in removed if version.has_directory(name)]
        for top, kind in changes.items() if folders else ():
            if kind is ChangeKind.ADDED and trees.is_directory(self.real, top):
                for new, _ in trees.walk(self.real, top, self.patterns):
                    for old in (folder + new.removeprefix(top) for folder in folders):
                        if trees.is_excluded(paths, old) and not trees.is_excluded(self.patterns, new):
                            yield old, new
