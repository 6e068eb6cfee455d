# SPDX-License-Identifier: Apache-2.0
"""Finds where a guest really writes: behind the links in its definition, and by the files that its QEMU has open.

That needs root's rights.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from farmd.base.files.mount_table import MountTable
from farmd.host import writes
from farmd.host.datafolders import open_for_writing
from farmd.model.libvirt_needs import GuestObstacle
from farmd.modules.libvirt.domain_xml import DomainXml, GuestPlace
from farmd.modules.libvirt.needs import definitions_of
from farmd.modules.libvirt.virsh import Domain

PROCESS_IDS = Path("/run/libvirt/qemu")
_OF_LIBVIRT = ("/dev", "/run/libvirt", "/var/log/libvirt", "/var/lib/libvirt/qemu")
"""libvirt gives each run of a guest files there, such as for its memory."""


@dataclass(frozen=True, slots=True)
class GuestScope:
    """The guest `domain`, its mirrored `directories`, and the patterns of its module's key `local`."""

    domain: str
    directories: list[str]
    local: list[str]

    def mirrors(self, path: str) -> bool:
        """Return whether the mirror has what lies at `path`. It does not follow links, nor enter other mounts."""
        real, mounts = Path(os.path.realpath(path)), MountTable()
        for directory in map(os.path.realpath, self.directories):
            if real.is_relative_to(directory):
                return mounts.way_to(real) == mounts.way_to(Path(directory))
        return False

    def declares(self, path: str) -> bool:
        """Return whether `local` names `path`."""
        return writes.matches(path, self.local) or writes.matches(os.path.realpath(path), self.local)

    def loses(self, path: str) -> bool:
        """Return whether output to `path` is neither mirrored nor disposable. Logs and temporary files always are."""
        return not (self.mirrors(path) or self.declares(path) or writes.matches(path, writes.ALWAYS_LOCAL))


@dataclass(frozen=True, slots=True)
class Escapes:
    """What a guest writes outside its mirror, beyond what the paths in its definition show."""

    obstacles: list[GuestObstacle]
    outputs: list[GuestPlace]


def escapes(scope: GuestScope) -> Escapes:
    """Return what the guest in `scope` writes outside its mirror."""
    domain = Domain(scope.domain)
    definitions = definitions_of(domain)
    obstacles = []
    for path in dict.fromkeys(path for text in definitions for path in DomainXml(text).state_paths()):
        seems_mirrored = any(map(Path(path).is_relative_to, scope.directories))
        if seems_mirrored and not scope.mirrors(path):
            real = os.path.realpath(path)
            cause = f"{path} lies on another mount" if real == path else f"{path} leads to {real}"
            step = f"Shut the guest down, and put the file itself into {scope.directories[0]}"
            obstacles.append(GuestObstacle(cause=f"{cause}, which is not in the mirror", step=step))
    return Escapes(obstacles, [place for place in outputs(domain, definitions) if scope.loses(place.path)])


def outputs(domain: Domain, definitions: Sequence[str], disk_files: Iterable[str] = ()) -> list[GuestPlace]:
    """Return all that `domain` writes beside its state, by its `definitions` and as it runs.

    `disk_files` are more of its state, such as backing files that only a disk's header names.
    """
    named = {place.path: place for text in definitions for place in DomainXml(text).places()}
    accounted = set(map(os.path.realpath, (*named, *disk_files)))
    unnamed = sorted(set(_open_files(domain)) - accounted)
    places = [place for place in named.values() if not place.is_state]
    return places + [GuestPlace(path, "a file that its QEMU has open", is_state=False) for path in unnamed]


def _open_files(domain: Domain) -> Iterator[str]:
    """Yield the files that the QEMU of `domain` has open for writing, without libvirt's own."""
    of_libvirt = [*_OF_LIBVIRT, *map(os.path.realpath, _OF_LIBVIRT)]
    with suppress(FileNotFoundError, ValueError):  # It is off, or just starting.
        process_id = int((PROCESS_IDS / f"{domain.name}.pid").read_text())
        yield from open_for_writing([process_id], lambda path: not writes.matches(path, of_libvirt))
