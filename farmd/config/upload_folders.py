# SPDX-License-Identifier: Apache-2.0
"""`uploads` of a module: the folders that every node writes, with their places and ports. Pure."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from farmd.config.app.values import APPS_FOLDER, release_folder
from farmd.config.shared_paths import SharedPath, overlap

MAX_UPLOADS = 16
UPLOAD_PORTS = range(4900, 5000)
"""Each upload folder of a cluster has one of these TCP ports."""
STACK_UPLOADS = Path("/srv/farm-uploads")
"""A stack's own folder is for root alone, and Syncthing runs as the containers' user."""
_UNFIT = ("/boot", "/dev", "/efi", "/etc", "/proc", "/root", "/run", "/sys", "/tmp", "/usr", "/var/run", "/var/tmp")
"""The unit of Syncthing cannot write there, or sees other files."""
_SYSTEM = ("/home", "/opt", "/srv", "/var", "/var/lib", "/var/log", "/var/www")


@dataclass(frozen=True, slots=True)
class UploadFolder:
    """One upload folder of `module`. The module's file calls it `name`."""

    module: str
    name: str
    path: Path
    port: int = 0
    """Only known in a cluster: see `with_ports`."""

    @property
    def ident(self) -> str:
        """A short name for the folder's unit and state. It is the same on all nodes."""
        word = re.sub("[^A-Za-z0-9]", "_", self.path.name)[:20]
        return f"{word}-{hashlib.sha256(bytes(self.path)).hexdigest()[:8]}"


def application_uploads(application: str) -> Path:
    """Return the folder that holds the upload folders of `application`. Its releases have links to them."""
    return APPS_FOLDER / application / "uploads"


def place_fault(name: str) -> str:
    """Return why the absolute path `name` cannot be an upload folder; "" if it can, or if it is a relative name."""
    path = Path(name)
    if top := next((top for top in _UNFIT if path.is_relative_to(top)), ""):
        return f"Syncthing may not write in {top}"
    return "it holds other programs' files" if name in _SYSTEM else ""


def with_ports(folders: Sequence[UploadFolder]) -> tuple[UploadFolder, ...]:
    """Return `folders`, each with a port of its own. The path chooses it, so a new folder rarely moves another."""
    free_ports = list(UPLOAD_PORTS)
    numbered = []
    for folder in sorted(folders, key=lambda folder: folder.path):
        wanted = UPLOAD_PORTS[int(folder.ident[-8:], 16) % len(UPLOAD_PORTS)]
        port = next((port for port in free_ports if port >= wanted), free_ports[0])
        free_ports.remove(port)
        numbered.append(replace(folder, port=port))
    return tuple(numbered)


def overlaps(folders: Sequence[UploadFolder], taken: Sequence[tuple[Path, str]]) -> Iterator[tuple[UploadFolder, str]]:
    """Yield each of `folders` that overlaps an earlier one or a path in `taken`, with the cause."""
    known = list(taken)
    for folder in folders:
        for path, what in known:
            if overlap(folder.path, path):
                yield folder, f"the upload folder {folder.path} overlaps {path}, {what}"
        known.append((folder.path, f"an upload folder of {folder.module}"))


def sparing_uploads(shared: SharedPath, folders: Sequence[UploadFolder]) -> SharedPath:
    """Return the shared path `shared` with an exclusion for each of `folders` in it, or for an application's link."""
    patterns = []
    for folder in folders:
        is_linked = folder.path.is_relative_to(application_uploads(folder.module))
        place = release_folder(folder.module) / folder.name if is_linked else folder.path
        if place.is_relative_to(shared.path):
            patterns.append("/" + re.sub(r"([*?[\\])", r"\\\1", str(place.relative_to(shared.path))))
    return replace(shared, exclude=tuple(dict.fromkeys((*shared.exclude, *patterns))))
