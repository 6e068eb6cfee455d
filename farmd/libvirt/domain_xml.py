# SPDX-License-Identifier: Apache-2.0
"""Reads libvirt's XML of a guest, finds what no mirror can protect, and gives the guest's files new paths. Pure."""

from __future__ import annotations

import io
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePath
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from farmd.model.libvirt_needs import GuestObstacle

TPM_STATES = "/var/lib/libvirt/swtpm"
_FORMATS = ("qcow2", "raw")
_TAP_TYPES = ("bridge", "network")
_HOST_DEVICES = {
    "hostdev": "a device of the host",
    "filesystem": "a folder of the host",
    "shmem": "memory of the host",
    "memory[@model='nvdimm']": "persistent memory of the host",
    "serial[@type='dev']": "a serial port of the host",
    "parallel[@type='dev']": "a parallel port of the host",
    "smartcard[@mode='host']": "a smartcard of the host",
    "input[@type='passthrough']": "an input device of the host",
    "input[@type='evdev']": "an input device of the host",
    "tpm/backend[@type='passthrough']": "the TPM of the host",
}
_BOOT_FILES = ("os/loader", "os/kernel", "os/initrd", "os/dtb", "devices/emulator")


@dataclass(frozen=True, slots=True)
class GuestDisk:
    """A disk or a CD drive of a guest."""

    target: str
    """Its name in the guest's definition, such as `vda`."""
    path: str
    """Empty unless it is a file."""
    format: str
    is_written: bool
    element: Element

    @property
    def backing_paths(self) -> list[str]:
        """Its backing files, as far as the definition names them. That of a running guest names all."""
        return [source.get("file", "") for source in self.element.iterfind(".//backingStore/source[@file]")]


class DomainXml:
    """The definition of one guest, as `virsh dumpxml` prints it."""

    def __init__(self, text: str) -> None:
        """Parse `text`. Raises OSError if it is no XML."""
        try:
            # libvirt finds its metadata by the namespace, but people and some programs go by the prefix.
            for _, (prefix, uri) in ElementTree.iterparse(io.StringIO(text), ["start-ns"]):
                if not prefix.startswith("ns"):
                    ElementTree.register_namespace(prefix, uri)
            self.root = ElementTree.fromstring(text)
        except ElementTree.ParseError as error:
            raise OSError(f"the guest's definition is damaged: {error}") from None
        self.name = self.root.findtext("name", "")

    @property
    def memory_bytes(self) -> int:
        """The most memory that the guest may use. libvirt always prints it in KiB."""
        return int(self.root.findtext("memory", "0")) << 10

    def values(self, path: str, attribute: str) -> list[str]:
        """Return the `attribute` of each element at the XPath `path` that has it."""
        return [element.attrib[attribute] for element in self.root.iterfind(path) if attribute in element.attrib]

    def disks(self) -> Iterator[GuestDisk]:
        """Yield the guest's disks and CD drives."""
        for element in self.root.iterfind("devices/disk"):
            has_medium = element.find("source") is not None
            is_written = has_medium and element.find("readonly") is None
            path, disk_format = _attribute(element, "source", "file"), _attribute(element, "driver", "type") or "raw"
            yield GuestDisk(_attribute(element, "target", "dev"), path, disk_format, is_written, element)

    def written_disks(self) -> list[GuestDisk]:
        """Return the disks that the guest may write."""
        return [disk for disk in self.disks() if disk.is_written]

    @property
    def nvram(self) -> str:
        """The file with the guest's UEFI variables; "" if it has none."""
        return _attribute(self.root, "os/nvram/source", "file") or self.root.findtext("os/nvram", "").strip()

    @property
    def tpm_folder(self) -> str:
        """The folder with the state of the guest's emulated TPM; "" if it has none."""
        if (backend := self.root.find("devices/tpm/backend[@type='emulator']")) is None:
            return ""
        if path := _attribute(backend, "source", "path"):
            return path if _attribute(backend, "source", "type") == "dir" else str(PurePath(path).parent)
        return f"{TPM_STATES}/{self.root.findtext('uuid')}"

    def taps(self) -> list[str]:
        """Return the host's interfaces through which the running guest sends."""
        return self.values("devices/interface/target", "dev")

    def state_paths(self) -> list[str]:
        """Return the files and folders without which the guest is not the same guest."""
        paths = [path for disk in self.written_disks() for path in (disk.path, *disk.backing_paths)]
        return list(filter(None, (*paths, self.nvram, self.tpm_folder)))

    def read_paths(self) -> list[str]:
        """Return the files that the guest only reads, such as an ISO or its firmware."""
        paths = [self.root.findtext(place, "").strip() for place in _BOOT_FILES]
        for disk in self.disks():
            if not disk.is_written and _attribute(disk.element, "source", "startupPolicy") != "optional":
                paths.append(disk.path)
        return list(filter(None, paths))

    def processor(self) -> str:
        """Return the guest's `<cpu>` if it names a model that the host must match; else ""."""
        cpu = self.root.find("cpu")
        is_checked = cpu is not None and cpu.find("model") is not None and cpu.get("check") != "none"
        return ElementTree.tostring(cpu, "unicode") if cpu is not None and is_checked else ""

    @property
    def has_hosts_processor(self) -> bool:
        """Whether the guest gets whatever processor its host has."""
        return _attribute(self.root, "cpu", "mode") in ("host-passthrough", "host-model", "maximum")

    def obstacles(self) -> Iterator[GuestObstacle]:
        """Yield what the guest has that a mirror cannot protect, or a fence cannot stop."""
        for disk in self.disks():
            yield from _disk_obstacles(disk)
        for place, what in _HOST_DEVICES.items():
            if self.root.find(f"devices/{place}") is not None:
                yield GuestObstacle(cause=f"it uses {what}", step="Remove that device with `virsh edit`")
        for interface in self.root.iterfind("devices/interface"):
            if (kind := interface.get("type")) not in _TAP_TYPES:
                cause = f"its network card {_attribute(interface, 'mac', 'address')} has the type {kind}"
                yield GuestObstacle(cause=f"{cause}, which farmd cannot fence", step="Connect it to a bridge")

    def unmirrored(self, directories: Sequence[str]) -> Iterator[GuestObstacle]:
        """Yield an obstacle for each of the guest's `state_paths` that lies outside the mirrored `directories`."""
        for path in self.state_paths():
            if any(map(PurePath(path).is_relative_to, directories)):
                continue
            step = f"Shut the guest down, move the file into {directories[0]}, and change its path with `virsh edit`"
            if path == self.tpm_folder:
                step = f"Add it with `farmctl module change MODULE --add-directory {path}`"
            yield GuestObstacle(cause=f"{path} is not in the mirror", step=step)

    def with_paths(self, new_paths: Mapping[str, str]) -> str:
        """Return the definition with `new_paths` for its files. Backing files are left to the disks' own headers."""
        copy = DomainXml(ElementTree.tostring(self.root, "unicode"))
        for disk in copy.written_disks():
            for backing in disk.element.findall("backingStore"):
                disk.element.remove(backing)
        for source in (*copy.root.iterfind("devices/disk/source"), *copy.root.iterfind("os/nvram/source")):
            if (path := source.get("file")) in new_paths:
                source.set("file", new_paths[path or ""])
        for nvram in copy.root.iterfind("os/nvram"):
            nvram.text = new_paths.get(nvram.text or "", nvram.text)
        return ElementTree.tostring(copy.root, "unicode")


def _disk_obstacles(disk: GuestDisk) -> Iterator[GuestObstacle]:
    """Yield why a mirror cannot protect `disk`."""
    about = f"its disk {disk.target}"
    if disk.element.find("source") is not None and not disk.path:
        step = "Name the file of a pool's volume by its path. Convert any other disk with `qemu-img convert`"
        yield GuestObstacle(cause=f"{about} has the type {disk.element.get('type')}, and is no file", step=step)
    elif disk.is_written and disk.format not in _FORMATS:
        yield GuestObstacle(cause=f"{about} has the format {disk.format}", step="Convert it to qcow2 or raw")
    if disk.is_written and _attribute(disk.element, "driver", "cache") == "unsafe":
        step = "Set cache='none' with `virsh edit`, and then shut the guest down and start it"
        yield GuestObstacle(cause=f"{about} has a cache that ignores flushes", step=step)
    if disk.is_written and disk.element.find("shareable") is not None:
        yield GuestObstacle(cause=f"{about} is shared with other guests", step="Give the guest a disk of its own")


def _attribute(element: Element, path: str, name: str) -> str:
    """Return the attribute `name` of the first element at `path` below `element`; "" if there is none."""
    found = element.find(path)
    return "" if found is None else found.get(name, "")
