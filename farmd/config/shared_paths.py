# SPDX-License-Identifier: Apache-2.0
"""`[[shared]]`, a table of farm.toml and of module.toml: a directory that `farmctl sync` keeps equal on all nodes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from farmd.config.mirror import exclusions
from farmd.config.positions import ValidationError

SYNC_PORT = 4809
"""TCP port on which the nodes' sync agents call each other."""
MAX_SHARED = 64
RELEASE_TIMEOUT_S = 600.0
PROXY_SETTINGS_FILE = "farmd-proxy.conf"
"""Each node writes a file of this name among the settings of the web server behind a proxy. It is never shared."""
_SYSTEM = ("/proc", "/sys", "/dev")


@dataclass(frozen=True, slots=True)
class ReleaseCommands:
    """One `[[release]]` table: what a deployment runs for the application in the folder `path`."""

    path: str
    user: str
    prepare: str = ""
    migrate: str = ""
    timeout_s: float = RELEASE_TIMEOUT_S


@dataclass(frozen=True, slots=True)
class SharedPath:
    """One `[[shared]]` table."""

    path: str
    """As written. In farm.toml a relative path starts at that file's folder."""
    exclude: tuple[str, ...] = ()
    validate: str = ""
    """A shell command that sees the new version at `path`, and fails if no node should switch to it."""
    reload: str = ""
    auto: bool = False
    keep: int = 10
    """How many earlier versions `rollback` can go back to."""
    certbot: bool = False
    """It is certbot's configuration directory."""
    nodes: tuple[str, ...] = ()
    """The two nodes of its module, in mode `mirror`. Empty: all nodes."""
    releases: tuple[ReleaseCommands, ...] = ()
    """The `[[release]]` tables of its module whose folders lie in this path."""
    application: str = ""
    """The application from a `farm-app.toml`, or the stack, whose releases it holds. Only deployments fill it."""
    engine: str = ""
    """Of a stack: the container engine that keeps the images of those releases."""
    has_data: bool = False
    """Its application runs on a mirror. All nodes have the release even so: any of them can deploy, or be a spare."""

    @property
    def is_backed_up(self) -> bool:
        """Whether `shared` in a `[backup]` table includes it. An application's release comes from a deployment."""
        return self.path.startswith("/") and not self.application


def shared_errors(
    shared: Sequence[SharedPath], folder: Path | None, taken: Sequence[tuple[Path, str]] = ()
) -> Iterator[ValidationError]:
    """Yield the errors in one file's `[[shared]]` tables: bad exclusions, unfit paths and overlaps.

    Relative paths start at `folder`; with None they are errors.

    `taken` are directories that no shared path may overlap, each with what it is.
    """
    known = list(taken)
    for i, table in enumerate(shared):
        for j, pattern in enumerate(table.exclude):
            if (fault := exclusions.pattern_fault(pattern)) is not None:
                yield ValidationError(("shared", i, "exclude", j), fault, 'Write one such as "*.tmp" or "/cache".')
        place, key_path = (folder or Path()) / table.path, ("shared", i, "path")
        if not place.is_absolute() or ".." in place.parts or len(place.parts) < 2 or _is_system(place):
            yield ValidationError(
                key_path, f'"{table.path[:60]}" cannot be shared', 'Write a directory such as "/var/www/shop".'
            )
        elif other := next((pair for pair in known if overlap(place, pair[0])), None):
            yield ValidationError(key_path, f"{place} overlaps {other[0]}, {other[1]}", "Share a directory beside it.")
        else:
            known.append((place, "which is shared already"))


def with_releases(shared: SharedPath, releases: Sequence[ReleaseCommands]) -> SharedPath:
    """Return `shared` with those of `releases` that lie in it."""
    return replace(shared, releases=tuple(release for release in releases if _lies_in(release, shared)))


def release_errors(releases: Sequence[ReleaseCommands], shared: Sequence[SharedPath]) -> Iterator[ValidationError]:
    """Yield the errors in a module's `[[release]]` tables: a path outside of `shared`, a repeated path, a timeout of 0.

    A wrong path would silently skip a migration.
    """
    for i, release in enumerate(releases):
        key_path = ("release", i, "path")
        if not any(_lies_in(release, path) for path in shared):
            paths = ", ".join(path.path for path in shared) or "none"
            step = f"Name the folder that you deploy to. The module shares: {paths}."
            yield ValidationError(key_path, f'"{release.path[:60]}" is in no shared path of this module', step)
        elif release.path in (earlier.path for earlier in releases[:i]):
            yield ValidationError(key_path, f"{release.path} has a table already", "Join the commands with `&&`.")
        if not release.timeout_s:
            yield ValidationError(("release", i, "timeout"), "is 0", 'Write a duration such as "10m".')


def _lies_in(release: ReleaseCommands, shared: SharedPath) -> bool:
    return Path(release.path).is_relative_to(shared.path) and ".." not in Path(release.path).parts


def _is_system(place: Path) -> bool:
    """Return whether `place` is in /proc, /sys or /dev, which the kernel fills."""
    return any(map(place.is_relative_to, _SYSTEM))


def overlap(path: Path, other: Path) -> bool:
    """Return whether two paths are the same, or one lies inside the other."""
    return path.is_relative_to(other) or other.is_relative_to(path)
