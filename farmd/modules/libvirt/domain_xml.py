# SPDX-License-Identifier: Apache-2.0
"""Reads libvirt's XML of a guest, finds what no mirror can protect, and gives the guest's files new paths. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePath
from xml.etree import ElementTree
from xml.etree.ElementTree import Element
from xml.parsers import expat

from farmd.model.libvirt_needs import GuestObstacle
from farmd.modules.libvirt import elements

TPM_STATES = "/var/lib/libvirt/swtpm"
_VARIABLES = "/var/lib/libvirt/qemu/nvram/{name}_VARS.fd"
_FORMATS = ("qcow2", "raw")
_TAP_TYPES = ("bridge", "network")
_PLAIN_DRIVES = ("hda", "hdb", "hdc", "hdd", "fda", "fdb", "pflash", "mtdblock", "sd")
_DRIVE_FILE = re.compile(r'''\bfile(?:name)?=(/(?:[^,]|,,)*)|"filename"\s*:\s*"(/[^"]*)"''')
_READ_ONLY_DRIVE = re.compile(r'\bread-?only(=on|=yes|=true|,|$|"\s*:\s*true)|\bmedia=cdrom')
_BOOT_FILES = ("os/loader", "os/kernel", "os/initrd", "os/dtb", "devices/emulator")


@dataclass(frozen=True, slots=True)
class GuestDisk:
    """A disk or a CD drive of a guest."""

    target: str
    """Its name in the guest's definition, such as `vda`."""
    path: str
    """Empty unless it is a file."""
    format: str
    has_medium: bool
    is_written: bool
    element: Element

    @property
    def backing_paths(self) -> list[str]:
        """Its backing files, as far as the definition names them. That of a running guest names all."""
        return [source.get("file", "") for source in self.element.iterfind(".//backingStore/source[@file]")]


@dataclass(frozen=True, slots=True)
class GuestPlace:
    """A file or folder that a guest writes, or that is a part of a disk which it writes."""

    path: str
    what: str
    """Such as "its disk vda"."""
    is_state: bool = True
    """Without it the guest is not the same guest. Any other place only takes the guest's output."""


class DomainXml:
    """The definition of one guest, as `virsh dumpxml` prints it."""

    def __init__(self, text: str) -> None:
        """Parse `text`. Raises OSError if it is no XML."""
        # This parser takes prefixes and xmlns for plain names, so other programs' metadata are written as they came.
        builder, parser = ElementTree.TreeBuilder(), expat.ParserCreate()
        parser.StartElementHandler, parser.EndElementHandler = builder.start, builder.end
        parser.CharacterDataHandler = builder.data
        try:
            parser.Parse(text, True)
        except expat.ExpatError as error:
            raise OSError(f"the guest's definition is damaged: {error}") from None
        self.root = builder.close()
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
            # After an eject, the running guest keeps a <source> that names nothing.
            source = element.find("source")
            has_medium = source is not None and bool(source.attrib.keys() - {"index", "startupPolicy"})
            is_written = has_medium and element.find("readonly") is None
            path, disk_format = _attribute(element, "source", "file"), _attribute(element, "driver", "type") or "raw"
            yield GuestDisk(_attribute(element, "target", "dev"), path, disk_format, has_medium, is_written, element)

    def written_disks(self) -> list[GuestDisk]:
        """Return the disks that the guest may write."""
        return [disk for disk in self.disks() if disk.is_written]

    @property
    def nvram(self) -> str:
        """The file with the guest's UEFI variables; "" if it has none."""
        path = _attribute(self.root, "os/nvram/source", "file") or self.root.findtext("os/nvram", "").strip()
        # libvirt 9.0 chooses the firmware, and names that file, only at each start.
        is_implied = _attribute(self.root, "os", "firmware") == "efi" and not self.root.findtext("os/loader")
        if not path and is_implied and _attribute(self.root, "os/loader", "stateless") != "yes":
            return _VARIABLES.format(name=self.name)
        return path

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

    def character_devices(self) -> list[Element]:
        """Return the guest's serial ports, consoles and channels, and its other devices that are a stream of bytes."""
        return [device for device in self.root.iterfind("devices/*") if device.tag in elements.CHARACTER_DEVICES]

    def places(self) -> list[GuestPlace]:
        """Return all places that the definition lets the guest write."""
        places = []
        for disk in self.written_disks():
            places.append(GuestPlace(disk.path, f"its disk {disk.target}"))
            places += [GuestPlace(path, f"a backing file of {disk.target}") for path in disk.backing_paths]
        places += [GuestPlace(self.nvram, "its UEFI variables"), GuestPlace(self.tpm_folder, "its TPM's state")]
        for memory in self.root.iterfind("devices/memory[@model='virtio-pmem']/source/path"):
            places.append(GuestPlace(memory.text or "", "its persistent memory"))
        for option, value in elements.qemu_options(self.root):
            places += [GuestPlace(path, "a drive in QEMU's arguments") for path in _drive_files(option, value)]
        outputs = [(path, "its sound") for path in self.values("devices/audio[@type='file']", "path")]
        outputs.append((self.root.findtext("devices/pstore/path", ""), "its crash records"))
        for device in self.character_devices():
            if device.get("type") == "file":
                outputs.append((_attribute(device, "source", "path"), f"the output of its <{device.tag}>"))
            outputs.append((_attribute(device, "log", "file"), f"the log of its <{device.tag}>"))
        places += [GuestPlace(path, what, is_state=False) for path, what in outputs]
        by_path: dict[str, GuestPlace] = {}
        for place in places:  # libvirt repeats the first serial port as the console.
            by_path.setdefault(place.path, place)
        return [place for place in by_path.values() if place.path]

    def state_paths(self) -> list[str]:
        """Return the files and folders without which the guest is not the same guest."""
        return [place.path for place in self.places() if place.is_state]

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
        for part in elements.unhandled(self.root):
            if part.stops_failover:
                yield GuestObstacle(cause=f"it uses {part.what}", step=part.step)
        for interface in self.root.iterfind("devices/interface"):
            if (kind := interface.get("type")) not in _TAP_TYPES:
                cause = f"its network card {_attribute(interface, 'mac', 'address')} has the type {kind}"
                yield GuestObstacle(cause=f"{cause}, which farmd cannot fence", step="Connect it to a bridge")

    def doubts(self) -> Iterator[GuestObstacle]:
        """Yield what else the guest has that farmd does not handle. A failover may work all the same."""
        for part in elements.unhandled(self.root):
            if not part.stops_failover:
                yield GuestObstacle(cause=f"it has {part.what}", step=part.step)

    def lost_at_boot(self, next_boot: DomainXml) -> Iterator[GuestObstacle]:
        """Yield the disks and network cards that this running guest has, and its definition `next_boot` lacks."""
        # A transient disk runs on an overlay, which is meant to be lost.
        kept = {disk.path for disk in next_boot.written_disks()}
        for disk in self.written_disks():
            if disk.path not in kept and disk.element.find("transient") is None:
                cause = f"it runs with {disk.path} as its disk {disk.target}, but its definition does not have that"
                yield GuestObstacle(cause=cause, step="Add it with `virsh attach-disk --config`, or detach it")
        for address in self.values("devices/interface/mac", "address"):
            if address not in next_boot.values("devices/interface/mac", "address"):
                cause = f"it runs with the network card {address}, but its definition does not have that"
                yield GuestObstacle(cause=cause, step="Add it with `virsh attach-interface --config`, or detach it")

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
        copy = DomainXml(self.text())
        for disk in copy.written_disks():
            for backing in disk.element.findall("backingStore"):
                disk.element.remove(backing)
        for source in (*copy.root.iterfind("devices/disk/source"), *copy.root.iterfind("os/nvram/source")):
            if (path := source.get("file")) in new_paths:
                source.set("file", new_paths[path or ""])
        if self.nvram in new_paths and copy.root.find("os/nvram/source") is None:
            for system in copy.root.iterfind("os"):
                nvram = system.find("nvram")
                (ElementTree.SubElement(system, "nvram") if nvram is None else nvram).text = new_paths[self.nvram]
        return copy.text()

    def text(self) -> str:
        """Return the definition as XML, with the changes that were made to `root`."""
        return ElementTree.tostring(self.root, "unicode")


def _disk_obstacles(disk: GuestDisk) -> Iterator[GuestObstacle]:
    about = f"its disk {disk.target}"
    if disk.has_medium and not disk.path:
        step = "Name the file of a pool's volume by its path. Convert any other disk with `qemu-img convert`"
        yield GuestObstacle(cause=f"{about} has the type {disk.element.get('type')}, and is no file", step=step)
    elif disk.is_written and disk.format not in _FORMATS:
        yield GuestObstacle(cause=f"{about} has the format {disk.format}", step="Convert it to qcow2 or raw")
    if disk.is_written and _attribute(disk.element, "driver", "cache") == "unsafe":
        step = "Set cache='none' with `virsh edit`, and then shut the guest down and start it"
        yield GuestObstacle(cause=f"{about} has a cache that ignores flushes", step=step)
    if disk.is_written and disk.element.find("shareable") is not None:
        yield GuestObstacle(cause=f"{about} is shared with other guests", step="Give the guest a disk of its own")


def _drive_files(option: str, value: str) -> list[str]:
    """Return the files that QEMU's own argument `option` with `value` lets the guest write as a drive."""
    if option in _PLAIN_DRIVES:
        return [value]
    if option not in ("drive", "blockdev") or _READ_ONLY_DRIVE.search(value):
        return []
    return [plain.replace(",,", ",") or in_json for plain, in_json in _DRIVE_FILE.findall(value)]


def _attribute(element: Element, path: str, name: str) -> str:
    """Return the attribute `name` of the first element at `path` below `element`; "" if there is none."""
    child = element.find(path)
    return "" if child is None else child.get(name, "")
