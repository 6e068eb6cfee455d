# SPDX-License-Identifier: Apache-2.0
"""Saves a guest's memory into its folder, and restores it from there.

Saved memory fits only the disks of its own moment. So it counts only with a *manifest*, which is written after the
guest has ended, and durably deleted before the guest runs again. The mirror keeps that order on both nodes. The
manifest also has each disk's size and time, against a disk that somebody has replaced.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from xml.sax.saxutils import quoteattr

from farmd.base.files.durable import sync_folder
from farmd.base.files.handles import scoped
from farmd.base.phrases import in_bytes
from farmd.config.libvirt_guests import MANIFEST_FILE, MEMORY_FILE
from farmd.modules.libvirt import virsh
from farmd.modules.libvirt.domain_xml import DomainXml
from farmd.modules.libvirt.node_files import read_value, write_value
from farmd.modules.libvirt.virsh import Domain, GuestPower

_POLL_S = 0.2
_MOST_PASSES = 3
"""A busy guest changes its memory as fast as that is written. After so many passes it is paused for the last one."""
_MOST_IDLE_POLLS = 300
"""A save that has written nothing for so many polls is given up."""
_WAY_BACK_S = 60.0
"""For so long after a failed restore, the node that has saved the guest may take it back. Then the guest boots."""


@dataclass(frozen=True, slots=True)
class MemoryManifest:
    """Says that the saved memory is whole, and to which disks it belongs."""

    node: str
    """The node that has saved it."""
    disks: dict[str, list[int]]
    """By path, the size and the time of the last change in nanoseconds."""
    was_paused: bool = False
    failed_s: float = 0.0
    """The Unix time of the first failed restore."""

    def after_failure(self, node: str, now_s: float) -> MemoryManifest | None:
        """Return the manifest after a restore has failed on `node`; None if the memory is given up."""
        failed_s = self.failed_s or now_s
        if node == self.node:
            return None
        may_go_back = 0 <= now_s - failed_s < _WAY_BACK_S
        return replace(self, failed_s=failed_s) if may_go_back else None


class SavedMemory:
    """The saved memory of the guest `domain` in its `folder`, as `node` handles it."""

    def __init__(self, domain: Domain, folder: Path, node: str) -> None:
        self._domain = domain
        self._node = node
        self._image = folder / MEMORY_FILE
        self._manifest_file = folder / MANIFEST_FILE

    def save(self, report: Callable[[str], None]) -> None:
        """Write the guest's memory while the guest runs on, and end the guest. `report` gets the progress.

        `virsh save` would pause the guest first. A live snapshot of the memory alone gives the same kind of file.
        """
        self.discard()
        was_paused = self._domain.power() is GuestPower.PAUSED
        guest = DomainXml(self._domain.running_definition())
        disks = "".join(f"<disk name={quoteattr(disk.target)} snapshot='no'/>" for disk in guest.disks())
        memory = f"<memory snapshot='external' file={quoteattr(str(self._image))}/>"
        snapshot = f"<domainsnapshot>{memory}<disks>{disks}</disks></domainsnapshot>"
        words = ("--xmlfile", "/dev/stdin", "--live", "--halt", "--no-metadata")
        with ThreadPoolExecutor(1) as thread:
            saving = thread.submit(self._domain.run, "snapshot-create", *words, text=snapshot, timeout_s=None)
            written_bytes = idle_polls = 0
            while not wait([saving], _POLL_S).done:
                with suppress(OSError):  # The job has not begun, or has just ended.
                    before, written_bytes = written_bytes, self._follow_save(report)
                    idle_polls = idle_polls + 1 if written_bytes == before else 0
                    if idle_polls > _MOST_IDLE_POLLS:
                        self._domain.run("domjobabort")
            saving.result()
        self._write_manifest(guest, was_paused=was_paused)

    def _follow_save(self, report: Callable[[str], None]) -> int:
        """Take one step beside a running save, and return how many bytes that has written."""
        # Else the guest would stay paused while both nodes flush the whole file.
        with scoped(os.open(self._image, os.O_WRONLY)) as image:
            os.fdatasync(image)
        job = self._domain.job()
        if total_bytes := job.get("memory_total"):
            done = f"{in_bytes(total_bytes - job['memory_remaining'])} of {in_bytes(total_bytes)}"
            report(f"its memory is being saved for the move: {done}")
        if job.get("memory_iteration", 0) > _MOST_PASSES:
            self._domain.run("suspend")
        return job.get("memory_processed", 0)

    def follow_files(self, new_paths: Mapping[str, str]) -> None:
        """Make the saved memory, if there is any, fit a guest whose files have got `new_paths`."""
        if manifest := read_value(MemoryManifest, self._manifest_file):
            saved = DomainXml(virsh.virsh("save-image-dumpxml", str(self._image), "--security-info"))
            text = saved.with_paths(new_paths)
            virsh.virsh("save-image-define", str(self._image), "/dev/stdin", text=text)
            self._write_manifest(DomainXml(text), was_paused=manifest.was_paused)

    def _write_manifest(self, guest: DomainXml, *, was_paused: bool) -> None:
        """Record that the saved memory belongs to the present disks of `guest`."""
        stamps = {disk.path: _stamp(disk.path) for disk in guest.written_disks()}
        write_value(MemoryManifest(self._node, stamps, was_paused), self._manifest_file)

    def fitting_manifest(self) -> MemoryManifest | None:
        """Return the manifest of the saved memory; None if there is none, or the disks have changed since."""
        manifest = read_value(MemoryManifest, self._manifest_file)
        return manifest if manifest and all(_stamp(path) == stamp for path, stamp in manifest.disks.items()) else None

    def restore_paused(self) -> None:
        """Load the saved memory into a paused guest. `invalidate` must come before the guest goes on."""
        virsh.virsh("restore", str(self._image), "--paused", timeout_s=None)

    def keeps_for_way_back(self, manifest: MemoryManifest, now_s: float) -> bool:
        """Record that the restore of `manifest` has failed here, and return whether the memory is worth keeping."""
        if kept := manifest.after_failure(self._node, now_s):
            write_value(kept, self._manifest_file)
        return kept is not None

    def invalidate(self) -> None:
        """Make sure that no node ever restores the saved memory."""
        if self._manifest_file.exists():
            self._manifest_file.unlink()
            sync_folder(self._manifest_file.parent)

    def discard(self) -> None:
        """Delete the saved memory. For a large one that takes a while."""
        self.invalidate()
        self._image.unlink(missing_ok=True)


def _stamp(path: str) -> list[int]:
    """Return the size of the file `path` and the time of its last change; [] if it is missing."""
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return []
    return [status.st_size, status.st_mtime_ns]
