# SPDX-License-Identifier: Apache-2.0
"""Brings the files of a guest that is off into the guest's folder. After each step, libvirt could boot the guest.

A file that the guest writes moves: it gets a second name, and loses the first when the definition has changed. From
another file system it is copied, and the original stays. A backing file is always copied, as other guests may use it.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from farmd.base import programs
from farmd.base.files.durable import sync_tree
from farmd.config.libvirt_guests import OWN_FILES
from farmd.model.libvirt_needs import GuestObstacle
from farmd.modules.libvirt import virsh
from farmd.modules.libvirt.domain_xml import DomainXml
from farmd.modules.libvirt.virsh import Domain

_INFO_S = 60.0


@dataclass(frozen=True, slots=True)
class GuestFile:
    """One file of a guest, and its place in the guest's folder."""

    path: str
    """As the definition or a disk's header names it."""
    new_path: str
    format: str
    is_backing: bool
    backing: GuestFile | None = None

    @property
    def used_bytes(self) -> int:
        """The room that the file takes; 0 if it does not exist yet, as the UEFI variables before the first boot."""
        return os.stat(self.path).st_blocks * 512 if os.path.exists(self.path) else 0

    @property
    def is_brought(self) -> bool:
        """Whether the file exists, and lies outside the guest's folder."""
        return os.path.exists(self.path) and os.path.realpath(self.path) != self.new_path

    @property
    def is_copied(self) -> bool:
        """Whether the guest's folder gets a copy, and the original stays."""
        if not self.is_brought:
            return False
        existing = next(folder for folder in Path(self.new_path).parents if folder.exists())
        return self.is_backing or os.stat(self.path).st_dev != existing.stat().st_dev


def plan_files(guest: DomainXml, folder: Path) -> list[GuestFile]:
    """Return the files of `guest` with their places in `folder`. A backing file comes before the disk that uses it."""
    files: dict[str, GuestFile] = {}

    def add(path: str, file_format: str, backing: GuestFile | None, *, is_backing: bool) -> GuestFile:
        """Plan the file `path` under a name that is free, unless it is planned already."""
        path = os.path.realpath(path) if is_backing else path
        if path not in files:
            real = Path(os.path.realpath(path))  # The mirror would get only a link, and not the file behind it.
            new_path = real if real.is_relative_to(folder) else folder / Path(path).name
            taken = {file.new_path for file in files.values()}
            while new_path != real and (
                os.path.lexists(new_path) or str(new_path) in taken or new_path.name in OWN_FILES
            ):
                new_path = new_path.with_name(f"new-{new_path.name}")
            files[path] = GuestFile(path, str(new_path), file_format, is_backing, backing)
        return files[path]

    for disk in guest.written_disks():
        backing = None
        for path, file_format in reversed(_chain(disk.path, disk.format)[1:]):
            backing = add(path, file_format, backing, is_backing=True)
        add(disk.path, disk.format, backing, is_backing=False)
    if guest.nvram:
        add(guest.nvram, "raw", None, is_backing=False)
    return list(files.values())


def sharing_obstacles(guest: DomainXml) -> Iterator[GuestObstacle]:
    """Yield an obstacle for each disk of `guest` that another guest of this node uses, too."""
    written = {os.path.realpath(disk.path): disk.target for disk in guest.written_disks()}
    for name in virsh.domain_names():
        for disk in DomainXml(Domain(name).running_definition()).disks() if name != guest.name else ():
            chain = _chain(disk.path, disk.format) if os.path.exists(disk.path) else []
            for target in filter(None, (written.get(os.path.realpath(path)) for path, _ in chain)):
                cause = f"the guest {name} uses its disk {target}, too"
                yield GuestObstacle(cause=cause, step="Give one of the two a copy")


def bring_in(domain: Domain, files: list[GuestFile]) -> None:
    """Put `files` in their new places, and define `domain`, which must be off, with those."""
    moving = [file for file in files if file.is_brought]
    linked = [file for file in moving if not file.is_copied]
    try:
        for file in moving:
            if file in linked:
                os.link(os.path.realpath(file.path), file.new_path)
            else:
                programs.run(["cp", "--preserve", "--reflink=auto", "--", file.path, file.new_path]).checked()
    except OSError:
        for file in moving:
            Path(file.new_path).unlink(missing_ok=True)
        raise
    for folder in {Path(file.new_path).parent for file in moving}:
        sync_tree(folder)
    for file in files:
        if file.backing is not None:
            header = ["-f", file.format, "-b", file.backing.new_path, "-F", file.backing.format]
            programs.run(["qemu-img", "rebase", "-u", *header, file.new_path], _INFO_S).checked()
    guest = DomainXml(domain.definition(with_secrets=True))
    virsh.virsh("define", "/dev/stdin", text=guest.with_paths({file.path: file.new_path for file in files}))
    for file in linked:  # A write by the old name would pass the mirror by.
        os.unlink(os.path.realpath(file.path))
    for file in moving:
        if os.path.islink(file.path) and Path(file.path).parent == Path(file.new_path).parent:
            os.unlink(file.path)


def image_facts(path: str, *options: str) -> Any:
    """Return what `qemu-img info` with `options` says of the image `path`."""
    argv = ["qemu-img", "info", "--force-share", "--output=json", *options, "--", path]
    return json.loads(programs.run(argv, _INFO_S).checked())


def has_data_file(image: Mapping[str, Any]) -> bool:
    """Return whether the image with these `image_facts` keeps its data in a second file."""
    return "data-file" in image.get("format-specific", {}).get("data", {})


def _chain(path: str, file_format: str) -> list[tuple[str, str]]:
    """Return the path and format of the disk `path`, and then those of its backing files. The guest may run."""
    images = image_facts(path, "--backing-chain", "-f", file_format)
    for image in images:
        if has_data_file(image):
            raise OSError(f"{image['filename']} keeps its data in another file. Join them with `qemu-img convert`")
    return [(image["filename"], image["format"]) for image in images]
