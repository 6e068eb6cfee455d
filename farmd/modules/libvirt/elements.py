# SPDX-License-Identifier: Apache-2.0
"""The one list of libvirt's elements: those that farmd handles or passes on, and the way out for each other. Pure.

A *place* is the path of an element below `<domain>`, such as `devices/disk/source`. A test holds this list against
libvirt's RELAX NG schema.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from xml.etree.ElementTree import Element

CHARACTER_DEVICES = ("serial", "parallel", "console", "channel", "redirdev", "smartcard")

_KNOWN = {
    "": "name uuid genid title description metadata os sysinfo cpu clock features pm perf keywrap seclabel devices "
    "memory maxMemory currentMemory memoryBacking vcpu vcpus iothreads iothreadids defaultiothread throttlegroups "
    "blkiotune memtune cputune numatune resource on_reboot on_poweroff on_crash on_lockfailure "
    "qemu:capabilities qemu:deprecation qemu:override qemu:commandline",
    "os": "type firmware loader nvram kernel initrd cmdline dtb shim acpi boot bootmenu smbios bios",
    "os/nvram": "source",
    "devices": "emulator disk interface controller input sound audio graphics video hub redirfilter rng tpm memory "
    f"watchdog memballoon nvram panic iommu vsock crypto {' '.join(CHARACTER_DEVICES)}",
    "devices/disk": "source backingStore format driver target readonly shareable encryption iotune throttlefilters "
    "geometry blockio serial wwn vendor product boot alias acpi address privateData",
    "devices/disk/source": "slices encryption seclabel privateData",
    "devices/interface": "source target mac model driver backend rom link mtu coalesce tune bandwidth vlan port "
    "virtualport filterref teaming boot alias acpi address",
    "qemu:commandline": "qemu:arg",
}
"""For a place, its known children. A child that has no entry of its own is passed on with all that is in it."""
_HARMLESS_OPTIONS = ("acpitable", "cpu", "fw_cfg", "global", "overcommit", "rtc", "smbios")
"""With these arguments QEMU neither writes a file nor reaches a network."""


@dataclass(frozen=True, slots=True)
class Unhandled:
    """Something in a definition that farmd neither handles nor can safely pass on."""

    what: str
    step: str = "Remove it with `virsh edit`"
    stops_failover: bool = False
    """Without this, farmd only cannot tell, and a guest that has its module already moves on."""


def _of_host(what: str) -> Unhandled:
    return Unhandled(f"{what} of the host", "Remove that device with `virsh edit`", stops_failover=True)


def _below(parent: str, children: str) -> tuple[str, ...]:
    return tuple(f"{parent}/{child}" for child in children.split())


def _in_character_devices(*selectors: str) -> tuple[str, ...]:
    return tuple(f"devices/{device}{selector}" for device in CHARACTER_DEVICES for selector in selectors)


_TO_FILE = "Make it a qcow2 or raw file with `qemu-img convert`"
_REFUSED = {
    ("devices/hostdev",): _of_host("a device"),
    ("devices/filesystem",): _of_host("a folder"),
    ("devices/shmem",): _of_host("memory"),
    ("devices/memory[model=nvdimm]",): _of_host("persistent memory"),
    ("devices/serial[type=dev]",): _of_host("a serial port"),
    ("devices/parallel[type=dev]",): _of_host("a parallel port"),
    ("devices/smartcard[mode=host]",): _of_host("a smartcard"),
    ("devices/input[type=passthrough]", "devices/input[type=evdev]"): _of_host("an input device"),
    ("devices/tpm/backend[type=passthrough]",): _of_host("the TPM"),
    ("devices/disk/transient",): Unhandled("a transient disk", "Remove <transient/> with `virsh edit`"),
    ("devices/disk/mirror",): Unhandled("a running block job", "Let it end, or end it with `virsh blockjob`"),
    ("devices/disk/source/dataStore",): Unhandled("a disk that keeps its data in a second file", _TO_FILE),
    (
        "devices/disk/auth",
        *_below("devices/disk/source", "host auth initiator identity knownHosts config snapshot cookies ssl"),
        *_below("devices/disk/source", "readahead timeout reconnect reservations address"),
    ): Unhandled("storage on another machine or a device", _TO_FILE),
    _below("devices/interface", "script downscript portForward"): Unhandled(
        "a network card with scripts or ports on the host", "Connect it to a bridge"
    ),
    _in_character_devices("[type=dev]", "[type=pipe]", "[type=udp]", "/source[mode=connect]"): Unhandled(
        "a port that leads to a device, a program or another machine",
        "Remove it with `virsh edit`, and let the guest use its network, which farmd can fence",
    ),
    ("devices/rng/backend[model=egd]",): Unhandled("a daemon for random numbers", "Give it /dev/urandom"),
    ("devices/tpm/backend[type=external]",): Unhandled("a TPM that libvirt does not run", "Use type='emulator'"),
    ("devices/memory[model=virtio-pmem]", "devices/pstore"): Unhandled(
        "memory that is kept in a file", "Give the guest a disk in its place"
    ),
    ("devices/memory[model=sgx-epc]", "launchSecurity"): Unhandled("memory that is tied to its host's processor"),
    ("devices/lease",): Unhandled("a lease of a lock manager"),
    ("qemu:commandline/qemu:env",): Unhandled("a variable for QEMU"),
    (
        *("bootloader", "bootloader_args", "idmap", "devices/disk/backenddomain"),
        *("lxc:namespace", "bhyve:commandline", "xen:commandline", "vmware:datacenterpath"),
        *_below("os", "root init initarg initenv initdir inituser initgroup"),
        *_below("devices/interface", "backenddomain guest ip route"),
    ): Unhandled("a setting that is not for a guest of QEMU on a bridge"),
}
"""By places, each perhaps with one attribute and its value. The first entry that fits an element counts."""
UNKNOWN = Unhandled("an element that this farmd does not know", "Remove it with `virsh edit`, or upgrade farmd")


def unhandled(domain: Element) -> Iterator[Unhandled]:
    """Yield what the definition `domain` has that farmd neither handles nor can safely pass on."""
    yield from _unhandled_below(domain, "")
    for option, _ in qemu_options(domain):
        if option not in _HARMLESS_OPTIONS:
            step = "Say the same with libvirt's own elements, or remove it, with `virsh edit`"
            yield Unhandled(f"the argument -{option} for QEMU", step)


def judge(parent: str, element: Element) -> Unhandled | None:
    """Return why `element` at the place `parent` is unhandled, whatever is in it; None if it is known."""
    place = place_of(parent, element.tag)
    selectors = {place, *(f"{place}[{name}={value}]" for name, value in element.items())}
    for refused, reason in _REFUSED.items():
        if selectors.intersection(refused):
            return reason
    is_known = parent not in _KNOWN or element.tag in _KNOWN[parent].split()
    return None if is_known else UNKNOWN


def place_of(parent: str, tag: str) -> str:
    """Return the place of an element `tag` in `parent`. A backing file and the UEFI variables are said as a disk is."""
    place = f"{parent}/{tag}" if parent else tag
    return {"devices/disk/backingStore": "devices/disk", "os/nvram/source": "devices/disk/source"}.get(place, place)


def qemu_options(domain: Element) -> list[tuple[str, str]]:
    """Return QEMU's own arguments as options without their dashes, and their values."""
    options: list[tuple[str, str]] = []
    awaits_value = False
    for argument in domain.iter("qemu:arg"):
        word = argument.get("value", "")
        if awaits_value and not re.match("--?[a-z]", word):
            options[-1], awaits_value = (options[-1][0], word), False
        else:  # QEMU takes a word without an option for its first disk.
            awaits_value = word.startswith("-")
            options.append((word.lstrip("-"), "") if awaits_value else ("hda", word))
    return options


def _unhandled_below(parent: Element, place: str) -> Iterator[Unhandled]:
    for element in parent:
        if reason := judge(place, element):
            yield Unhandled(f"{reason.what} (<{element.tag}>)", reason.step, reason.stops_failover)
        else:
            yield from _unhandled_below(element, place_of(place, element.tag))
