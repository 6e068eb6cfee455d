# SPDX-License-Identifier: Apache-2.0
"""The list of libvirt's elements, held against the schema that the system's libvirt has installed."""

from pathlib import Path
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

import pytest

from farmd.modules.libvirt import elements, needs
from tests.unit.modules.libvirt.definitions import FOLDER, ORDINARY, arguments, guest

SCHEMAS = Path("/usr/share/libvirt/schemas")
RNG = "{http://relaxng.org/ns/structure/1.0}"
WRITTEN = {"devices/disk/source", "os/nvram", "devices/audio", "devices/tpm/backend/source"}
READ = {
    *("os/loader", "os/kernel", "os/initrd", "os/dtb", "os/shim", "os/acpi/table", "sysinfo/entry", "devices/emulator"),
    *("devices/interface/rom", "devices/smartcard/database", "devices/rng/backend"),
}
NO_DATA = {
    *("blkiotune/device/path", "resource/partition", "devices/interface/backend", "devices/input/source"),
    *("devices/graphics", "devices/graphics/listen", "devices/graphics/gl", "devices/video/model/acceleration"),
    *("devices/audio/input", "devices/audio/output"),
}
"""Devices, sockets and control groups."""
ONLY_IN_REFUSED_KINDS = {
    *("devices/interface/source", "devices/tpm/backend/device", "devices/memory/source/path"),
    *("devices/rng/backend/source", "devices/rng/backend/log"),
}


def _definitions(file, by_name):
    root = ElementTree.parse(SCHEMAS / file).getroot()
    for include in root.iter(f"{RNG}include"):
        _definitions(include.get("href"), by_name)
    for definition in root.iter(f"{RNG}define"):
        by_name.setdefault(definition.get("name"), []).append(definition)
    return by_name


def _walk(pattern, place, definitions, within=()):
    """Yield the place and tag of each element that `pattern` allows, and with the tag "" each place with a path."""
    for child in pattern:
        name = child.get("name", "any")
        if child.tag == f"{RNG}element":
            prefix = child.get("ns").split("/")[-2] if child.get("ns") else place.partition("/")[0].rpartition(":")[0]
            tag = f"{prefix}:{name}" if prefix else name
            yield place, tag
            if elements.judge(place, Element(tag)) is None:
                yield from _walk(child, elements.place_of(place, tag), definitions, within)
        elif child.tag != f"{RNG}ref":
            if child.tag == f"{RNG}attribute" and name in ("file", "path", "dir", "socket"):
                yield place, ""
            yield from _walk(child, place, definitions, within)
        elif name.endswith("Path"):
            yield place, ""
        elif name not in within:
            for definition in definitions[name]:
                yield from _walk(definition, place, definitions, (*within, name))


@pytest.fixture(scope="module")
def schema():
    definitions = _definitions("domain.rng", {})
    [domain] = definitions["domain"][0].iterfind(f"{RNG}element")
    return set(_walk(domain, "", definitions))


def test_each_element_of_the_schema_is_known_or_refused_with_a_way_out(schema):
    unknown = {(place, tag) for place, tag in schema if tag and elements.judge(place, Element(tag)) is elements.UNKNOWN}

    assert {("devices", "hostdev"), ("", "qemu:commandline"), ("devices/disk/source", "host")} <= schema
    assert unknown == set()


def test_each_path_that_is_passed_on_is_accounted_for(schema):
    of_ports = {f"devices/{device}/{part}" for device in elements.CHARACTER_DEVICES for part in ("source", "log")}
    terminals = {f"devices/{device}" for device in elements.CHARACTER_DEVICES}
    with_paths = {place for place, tag in schema if not tag}

    assert with_paths >= READ - {"os/shim"}
    assert with_paths - WRITTEN - READ - NO_DATA - ONLY_IN_REFUSED_KINDS - of_ports - terminals == set()


def test_an_ordinary_guest_passes():
    definitions = [guest(ORDINARY)]

    assert needs.own_obstacles(definitions, [FOLDER]) + needs.own_doubts(definitions) == []


@pytest.mark.parametrize(
    ("text", "named"),
    [
        (guest("<teleporter/>"), "<teleporter>"),
        (guest(top="<launchSecurity type='sev'/>"), "<launchSecurity>"),
        (guest("<serial type='tcp'><source mode='connect' host='h' service='1'/></serial>"), "<source>"),
        (guest("<channel type='dev'><source path='/dev/ttyUSB0'/></channel>"), "<channel>"),
        (guest("<tpm><backend type='external'/></tpm>"), "<backend>"),
        (guest(f"<disk><source file='{FOLDER}/b'/><transient/></disk>"), "<transient>"),
        (guest(top=arguments("-cpu", "max", "--netdev", "user,id=a")), "-netdev"),
        (guest(top=arguments("-drive", f"file={FOLDER}/more.raw")), "-drive"),
    ],
)
def test_any_other_is_named_and_does_not_stop_a_guest_that_has_its_module(text, named):
    [doubt] = needs.own_doubts([text])

    assert named in doubt["cause"]
    assert needs.own_obstacles([text], [FOLDER]) == []
