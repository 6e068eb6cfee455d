# SPDX-License-Identifier: Apache-2.0
"""Makes programs use the files that a switch has put in place: prepare, migrate, reload, restart."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path

from farmd.base.findings.catalogue.releases import RELEASE_COMMAND_FAILED
from farmd.base.findings.catalogue.sync import SYNC_FAILED
from farmd.base.privacy import private
from farmd.client import Client
from farmd.config.module.sharing import WEB_ROOT
from farmd.config.shared_paths import ReleaseCommands, SharedPath, overlap
from farmd.files.shared_paths.applications import services
from farmd.files.shared_paths.applications.release_commands import run_as_user
from farmd.files.shared_paths.applications.services import LoadedService
from farmd.files.shared_paths.sandbox import run_command


@dataclass(frozen=True, slots=True)
class PendingLoad:
    """What a switch needs beside the path's `reload_command`. It is found before the switch, which may break it."""

    services: tuple[LoadedService, ...] = ()
    releases: tuple[str, ...] = ()
    """The paths of `[[release]]` tables."""

    def __bool__(self) -> bool:
        """Return whether any service or `[[release]]` command is pending."""
        return bool(self.services or self.releases)

    def __or__(self, other: PendingLoad) -> PendingLoad:
        """Return the services and releases of both, each once."""
        by_unit = {service.unit: service for service in (*other.services, *self.services)}
        return PendingLoad(tuple(by_unit.values()), tuple(dict.fromkeys(self.releases + other.releases)))


NOTHING_PENDING = PendingLoad()


def pending_load(shared: SharedPath, place: Path, changed: Collection[str], site: str | None) -> PendingLoad:
    """Return the services and `[[release]]` commands that must reload after the names `changed` have changed.

    `place` is the shared path's directory, and `site` the deployed folder in it, if any. Raises FarmError.
    """
    if not any(changed):
        return NOTHING_PENDING
    if site:
        applications = [place / site]
    elif str(place) == WEB_ROOT:  # Each folder there is a site of its own.
        applications = sorted({place / name.partition("/")[0] for name in changed if name})
    else:
        applications = [place]
    releases = tuple(release.path for release in changed_releases(shared, changed))
    return PendingLoad(tuple(services.running_from(place, applications)), releases)


def changed_releases(shared: SharedPath, changed: Collection[str]) -> list[ReleaseCommands]:
    """Return the `[[release]]` tables of `shared` in whose folders any of the `changed` names lie."""
    releases = []
    for release in shared.releases:
        if any(overlap(Path(release.path), Path(shared.path, name)) for name in changed if name):
            releases.append(release)
    return releases


def load(
    shared: SharedPath,
    place: Path,
    pending: PendingLoad,
    me: str,
    daemon: Client,
    report: Callable[..., None],
    *,
    migrates: bool,
) -> None:
    """Make programs use the new files of the path `shared`, whose directory is `place`. Raises FarmError at a failure.

    Runs the prepare commands of the `pending` releases, and with `migrates` their migrations; then the path's reload
    command; then restarts the `pending` services, through the local farmd `daemon`. `report` gets the steps and output,
    and `me` is this node's name for errors.
    """

    def run(key: str, command: str, release: ReleaseCommands) -> None:
        """Run a release's `command`, configured as `key`, and report its output. Raises FarmError if it fails."""
        report("command", key=key, user=release.user)
        if cause := run_as_user(command, release, lambda line: report("output", line=line)):
            raise RELEASE_COMMAND_FAILED.error(key=key, path=release.path, me=me, cause=cause)

    for release in shared.releases:
        if release.path not in pending.releases or not Path(release.path).is_dir():
            continue
        if release.prepare:
            run("prepare_command", release.prepare, release)
        if release.migrate and migrates:
            run("migrate_command", release.migrate, release)
    outdated = services.invocations(pending.services)
    if shared.reload and (failure := run_command(shared.reload, place)):
        raise SYNC_FAILED.error(path=shared.path, me=me, cause=f"`{private(shared.reload)}`: {failure}")
    if pending.services:
        report("restarting", units=[service.unit for service in pending.services])
        services.restart(pending.services, outdated, me, daemon)
