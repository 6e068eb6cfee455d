# SPDX-License-Identifier: Apache-2.0
"""The drill program (`farmd.base.drill_program`) of a guest: this node's libvirt boots it from the clone.

The clone is a transient guest with another name and UUID. It writes only into the clone, its network cards lead
nowhere, and libvirt destroys it when the virsh that has made it ends.
"""

from __future__ import annotations

import os
import re
import shutil
import uuid
from contextlib import suppress
from pathlib import Path
from xml.etree.ElementTree import Element, SubElement

from farmd.base import drill_program
from farmd.base.drill_program import NodeDrill, NodeVerdict
from farmd.base.files.handles import scoped
from farmd.base.files.links import open_folder
from farmd.config.libvirt_guests import DEFINITION_FILE
from farmd.modules.libvirt import disks, elements, node_files, virsh
from farmd.modules.libvirt.domain_xml import TPM_STATES, DomainXml
from farmd.modules.libvirt.virsh import Domain

_RUN_S = 5
"""Without its network, a guest cannot show more than that it starts and stays up."""
_LOGS = ("/var/log/libvirt/qemu/{name}.log", "/var/log/swtpm/libvirt/qemu/{name}-swtpm.log")
_OF_CARD = ("mac", "model", "driver", "rom", "mtu", "boot", "alias", "acpi", "address")
"""What a network card is, apart from where it leads."""
_MOST_LINKS = 40


class NotIsolated(Exception):
    """The guest has something that its clone would share with the real one."""


def examine(drill: NodeDrill) -> str:
    """Return why no drill of the guest can be isolated, by its definition on this node; "" if nothing says so."""
    if settings := node_files.load_settings(drill.module):
        with suppress(OSError):  # It is not defined here yet.
            return _hindrance(DomainXml(Domain(settings.domain).definition()))
    return ""


def run(drill: NodeDrill) -> NodeVerdict:
    """Boot the guest from the clones, and return whether it has started and stayed up."""
    guest = DomainXml(Path(next(iter(drill.clones.values())), DEFINITION_FILE).read_text())
    if hindrance := _hindrance(guest):
        return NodeVerdict(False, hindrance=hindrance)
    virsh.domain_names()  # A libvirt that does not answer says nothing about the guest.
    try:
        _move_into_clone(guest, drill)
        lacking = [folder for folder in _cut_off(guest) if not os.path.isdir(folder)]
    except NotIsolated as error:
        return NodeVerdict(False, hindrance=str(error))
    if lacking:
        return NodeVerdict(False, f"the guest writes into {lacking[0]}, and this node lacks that folder")
    _rename(guest, drill.module)
    for clone in drill.clones.values():
        with scoped(open_folder(Path(clone).parent)) as above:
            os.chmod(f"/proc/self/fd/{above}", 0o711)  # QEMU's user must get through.
    return _boot(guest, drill)


def clean(drill: NodeDrill) -> None:
    """End the clone, and delete what libvirt keeps of it: its logs, and its TPM's state."""
    name = _name(drill.module)
    if virsh.is_installed():
        try:
            Domain(name).destroy()
        except OSError:  # libvirt may be destroying it already, or is away.
            if Path("/run/libvirt/qemu", f"{name}.pid").exists():
                raise
    shutil.rmtree(Path(TPM_STATES, _uuid(drill.module)), ignore_errors=True)
    for log in _LOGS:
        Path(log.format(name=name)).unlink(missing_ok=True)


def _name(module: str) -> str:
    return virsh.DRILL_PREFIX + module


def _uuid(module: str) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_OID, _name(module)))


def _hindrance(guest: DomainXml) -> str:
    for part in elements.unhandled(guest.root):
        return f"its guest has {part.what}"
    for disk in guest.disks():
        if disk.has_medium and not disk.path:
            return f"its guest has the disk {disk.target} of the type {disk.element.get('type')}"
    return ""


def _boot(guest: DomainXml, drill: NodeDrill) -> NodeVerdict:
    """Have libvirt run `guest` for `_RUN_S`. One virsh does it all, because the guest lasts only while that does."""
    commands = (
        "create /dev/stdin --autodestroy",
        f"event --event lifecycle --loop --timeout {_RUN_S}",
        "list --name --state-running",
    )
    end = virsh.attempt("; ".join(commands), text=guest.text(), timeout_s=drill.within_s + _RUN_S)
    name, lines = _name(drill.module), end.output.splitlines()
    if name in lines:
        return NodeVerdict(True, f"libvirt has booted the guest, and it has run for {_RUN_S} s")
    events = [line.rpartition(": ")[2] for line in lines if f"'{name}'" in line]
    if "Stopped Destroyed" in events:
        raise OSError("its clone was ended, as when this node starts a real guest")
    if "error:" not in end.errors:
        return NodeVerdict(False, f"the guest has not stayed up: libvirt says {(events or ['nothing'])[-1]}")
    errors = end.errors.partition("/dev/stdin")[2] or end.errors  # The first line says only that it has failed.
    cause = " ".join(re.sub("(?m)^error: (internal error: )?", "", errors).split())
    is_denied = "Permission denied" in cause and any(clone in cause for clone in drill.clones.values())
    for directory, clone in drill.clones.items():
        cause = cause.replace(clone, directory)
    doubt = "QEMU may not use the drill's clone" if is_denied else ""
    return NodeVerdict(False, "libvirt cannot start the guest", doubt, (cause,))


def _move_into_clone(guest: DomainXml, drill: NodeDrill) -> None:
    """Give `guest` the clones' paths, and a copy of its TPM's state. Raises NotIsolated."""
    for place in guest.places():
        if place.is_state and not _is_cloned(_resolve(place.path, drill), drill):
            raise NotIsolated(f"its guest has {place.path} outside the mirror")
    has_usual_tpm = guest.tpm_folder and guest.root.find("devices/tpm/backend/source") is None
    tpm_folder = _resolve(guest.tpm_folder, drill) if has_usual_tpm else ""
    for part in (*guest.root.iterfind("os"), *guest.root.iterfind("sysinfo"), *guest.root.iterfind("devices")):
        for element in part.iter():
            element.attrib.update({name: _moved(value, drill) for name, value in element.items()})
            element.text = element.text and _moved(element.text, drill)
    for argument in guest.root.iter("qemu:arg"):
        for directory, clone in drill.clones.items():
            argument.set("value", argument.get("value", "").replace(f"{directory}/", f"{clone}/"))
    for disk in guest.disks():
        if _is_cloned(disk.path, drill):
            _name_backing_files(disk.element, disk.format, drill)
    if tpm_folder:  # libvirt finds that state only by the guest's UUID.
        Path(TPM_STATES).mkdir(0o711, exist_ok=True)
        shutil.copytree(tpm_folder, Path(TPM_STATES, _uuid(drill.module)), dirs_exist_ok=True)


def _name_backing_files(store: Element, image_format: str, drill: NodeDrill) -> None:
    """Write the backing files of the image `store` into the definition: its header names those in the mirror."""
    for _ in range(200):  # As libvirt, against a circle.
        source = store.find("source[@file]")
        if source is None or image_format != "qcow2":
            return
        try:
            image = disks.image_facts(source.attrib["file"], "-f", image_format)
        except OSError:  # libvirt will say why.
            return
        if disks.has_data_file(image):
            raise NotIsolated("its guest has a disk that keeps its data in a second file")
        below = store.find("backingStore")
        if below is None:
            if not (path := image.get("full-backing-filename")):
                return
            if not os.path.isabs(path):
                raise NotIsolated("its guest has a backing file on another machine")
            below = SubElement(store, "backingStore", type="file")
            SubElement(below, "format", type=image.get("backing-filename-format", "raw"))
            SubElement(below, "source", file=_resolve(path, drill))
        store, image_format = below, next((kind.attrib["type"] for kind in below.iterfind("format")), "raw")


def _moved(text: str, drill: NodeDrill) -> str:
    """Return where the clones have `text` if that is a path that leads into the mirror; else `text`."""
    if not text.startswith("/"):
        return text
    path = _resolve(text, drill)
    return path if drill.in_clone(text) or _is_cloned(path, drill) else text


def _resolve(path: str, drill: NodeDrill) -> str:
    """Return the file that `path` would lead to after a takeover, in the clones if it is mirrored."""
    for _ in range(_MOST_LINKS):  # A link in a clone may lead into the mirror again.
        path = os.path.realpath(drill.in_clone(path) or path)
        if not drill.in_clone(path):
            break
    return path


def _is_cloned(path: str, drill: NodeDrill) -> bool:
    return any(map(Path(path).is_relative_to, drill.clones.values()))


def _cut_off(guest: DomainXml) -> list[str]:
    """Let the cards, ports and logs of `guest` lead nowhere. Return the folders that the real guest needs for them."""
    paths = [place.path for place in guest.places() if not place.is_state]
    for devices in guest.root.iterfind("devices"):
        _remove(devices, "vsock")
    for card in guest.root.iterfind("devices/interface"):
        card.attrib = {"type": "ethernet"}  # A tap that is on no bridge.
        card[:] = [*(child for child in card if child.tag in _OF_CARD), Element("link", state="down")]
    for sound in guest.root.iterfind("devices/audio[@type='file']"):
        sound.attrib, sound[:] = {"id": sound.attrib["id"], "type": "none"}, []
    for screen in (*guest.root.iterfind("devices/graphics"), *guest.root.iterfind("devices/graphics/listen")):
        paths.append(screen.attrib.pop("socket", ""))
    for device in guest.character_devices():
        _remove(device, "log")
        for source in device.findall("source"):
            if device.get("type") == "tcp":
                source.set("service", "0")  # Its clients must not find the clone.
            elif device.get("type") in ("file", "unix") and "path" in source.attrib:
                paths.append(source.attrib["path"])
                device.set("type", "null")
                device.remove(source)
    return [os.path.dirname(path) for path in paths if path]


def _rename(guest: DomainXml, module: str) -> None:
    """Make `guest` another guest than the one that this standby has defined, and one whose end is a failure."""
    texts = {"name": _name(module), "uuid": _uuid(module), "title": f"A drill of {module}. farmd ends it in seconds"}
    texts |= {"on_poweroff": "restart", "on_reboot": "restart", "on_crash": "destroy"}
    for tag, text in texts.items():
        _remove(guest.root, tag)
        SubElement(guest.root, tag).text = text
    for entry in guest.root.iterfind("sysinfo/system/entry[@name='uuid']"):
        entry.text = _uuid(module)


def _remove(parent: Element, tag: str) -> None:
    parent[:] = [child for child in parent if child.tag != tag]


if __name__ == "__main__":
    drill_program.serve(examine, run, clean)
