# SPDX-License-Identifier: Apache-2.0
"""A guest's definition, its module, its files and its saved memory, without libvirt."""

import asyncio
import json
import os
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.errors import ConfigError
from farmd.config.module.reader import parse_module
from farmd.config.module.writer import render_module
from farmd.daemon.modules.preparing.libvirt_guests import LibvirtGuests
from farmd.host import systemd
from farmd.model.cluster.nodes import Role
from farmd.modules.libvirt import definition, disks, needs, virsh
from farmd.modules.libvirt.definition import GuestDefinition
from farmd.modules.libvirt.domain_xml import DomainXml
from farmd.modules.libvirt.memory import MemoryManifest, SavedMemory
from farmd.modules.libvirt.node_files import write_value
from farmd.modules.libvirt.virsh import Domain, GuestPower, power_of
from farmd.modules.machine import ModuleState, Readiness

DISK = "<disk type='file' device='disk'><driver type='qcow2'/><source file='{}'/><target dev='vda'/></disk>"
SYSTEM_DISK = DISK.format("/images/win.qcow2")
MODULE = 'mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv/win"]\n[libvirt]\ndomain = "Win 11"\n'


def domain_text(devices=SYSTEM_DISK, nvram="<nvram template='/t.fd'>/nvram/win.fd</nvram>"):
    metadata = "<metadata><libosinfo:os xmlns:libosinfo='http://libosinfo.org/xmlns' id='win/11'/></metadata>"
    return f"<domain><name>win</name><uuid>u</uuid>{metadata}<os>{nvram}</os><devices>{devices}</devices></domain>"


def causes(devices, directories=()):
    return [obstacle["cause"] for obstacle in needs.own_obstacles([domain_text(devices, "")] * 2, directories)]


@pytest.mark.parametrize(
    ("device", "cause"),
    [
        (
            DISK.format("/a").replace("'qcow2'", "'qcow2' cache='unsafe'"),
            "its disk vda has a cache that ignores flushes",
        ),
        (DISK.format("/a").replace("qcow2", "vmdk"), "its disk vda has the format vmdk"),
        (DISK.format("/a").replace("</disk>", "<shareable/></disk>"), "its disk vda is shared with other guests"),
        (
            "<disk type='block'><source dev='/dev/vg/win'/><target dev='vdb'/></disk>",
            "its disk vdb has the type block, and is no file",
        ),
        ("<hostdev mode='subsystem' type='usb'/>", "it uses a device of the host (<hostdev>)"),
        ("<tpm><backend type='passthrough'/></tpm>", "it uses the TPM of the host (<backend>)"),
        (
            "<interface type='direct'><mac address='m'/></interface>",
            "its network card m has the type direct, which farmd cannot fence",
        ),
    ],
)
def test_what_no_mirror_can_protect_is_named_once(device, cause):
    assert causes(device) == [cause]


def test_an_iso_and_an_empty_drive_need_no_mirror_but_a_disk_its_backing_file_and_a_tpm_do():
    iso = "<disk type='file' device='cdrom'><source file='/iso/setup.iso'/><readonly/></disk>"
    empty = "<disk type='block' device='cdrom'><readonly/></disk>"
    backing = "<backingStore><source file='/srv/win-base.raw'/></backingStore></disk>"
    devices = (
        iso + empty + DISK.format("/srv/win/a").replace("</disk>", backing) + "<tpm><backend type='emulator'/></tpm>"
    )

    assert causes(devices, ["/srv/win"]) == [
        "/srv/win-base.raw is not in the mirror",
        "/var/lib/libvirt/swtpm/u is not in the mirror",
    ]
    assert DomainXml(domain_text(devices)).read_paths() == ["/iso/setup.iso"]


@pytest.mark.parametrize("nvram", ["<nvram>/nvram/win.fd</nvram>", "<nvram><source file='/nvram/win.fd'/></nvram>"])
def test_new_paths_reach_disks_and_variables_and_leave_the_rest(nvram):
    new_paths = {"/images/win.qcow2": "/m/R&D.qcow2", "/nvram/win.fd": "/m/win.fd"}

    text = DomainXml(domain_text(nvram=nvram)).with_paths(new_paths)

    assert DomainXml(text).state_paths() == list(new_paths.values())
    assert "<libosinfo:os" in text


@pytest.mark.parametrize(
    ("state", "reason", "power"),
    [
        (1, 1, GuestPower.RUNS),
        (3, 9, GuestPower.RUNS),
        (3, 1, GuestPower.PAUSED),
        (3, 5, GuestPower.STALLED),
        (5, 1, GuestPower.SHUT_DOWN),
        (5, 2, GuestPower.GONE),
        (5, 3, GuestPower.GONE),
        (6, 1, GuestPower.PANICKED),
    ],
)
def test_a_shutdown_is_told_from_a_crash(state, reason, power):
    assert power_of(state, reason) is power


def test_the_table_implies_a_unit_a_group_and_patient_checks():
    module = parse_module(MODULE + '[[check]]\ntcp = "192.0.2.5:3389"\n', Path("win/module.toml"))

    assert (module.services, module.has_group) == (("farm-libvirt@win",), True)
    assert [check.resource for check in module.checks[:2]] == ["service.libvirt", "guest.power"]
    assert module.checks[2].fall * module.checks[2].interval_s == 300
    assert parse_module(render_module(module), Path("win/module.toml")) == module
    with pytest.raises(ConfigError, match="a guest has neither"):
        parse_module(MODULE + '[[vip]]\naddress = "192.0.2.100"\n', Path("win/module.toml"))


def test_a_manifest_fits_only_the_disks_of_its_moment(tmp_path):
    disk = tmp_path / "win.qcow2"
    disk.write_text("old")
    memory, stamp = SavedMemory(Domain("win"), tmp_path, "b"), [3, disk.stat().st_mtime_ns]
    write_value(manifest := MemoryManifest("a", {str(disk): stamp}), tmp_path / "memory.json")
    assert memory.fitting_manifest() == manifest

    os.utime(disk, ns=(0, stamp[1] + 1))
    assert memory.fitting_manifest() is None

    os.utime(disk, ns=(0, stamp[1]))
    memory.invalidate()
    assert memory.fitting_manifest() is None


def test_after_a_failed_restore_the_memory_waits_a_minute_for_the_node_that_saved_it():
    failed = MemoryManifest("a", {}).after_failure("b", 1000.0)

    assert failed.after_failure("b", 1059.0) == failed
    assert (failed.after_failure("b", 1061.0), failed.after_failure("a", 1001.0)) == (None, None)


class Libvirt:
    """A stand-in for one node's libvirt, which prints a definition with a suffix of its own."""

    def __init__(self, monkeypatch, suffix=""):
        self.text, self._suffix = "", suffix
        monkeypatch.setattr(virsh, "virsh", self._answer)

    def _answer(self, command, *_, text="", timeout_s=None):
        if command in ("define", "undefine"):
            self.text = text and text + self._suffix
        elif command == "dumpxml" and not self.text:
            raise OSError("failed to get domain")
        return "win\n" * bool(self.text) if command == "list" else self.text


def test_edits_count_on_the_primary_also_while_it_is_stopped_and_not_on_the_standby(tmp_path, monkeypatch):
    monkeypatch.setattr(definition, "RECORDS", tmp_path / "records")
    libvirt, file = Libvirt(monkeypatch, " as printed"), tmp_path / "domain.xml"
    guest = GuestDefinition("win", Domain("win"), tmp_path)
    file.write_text("first")
    guest.take_as_standby()
    libvirt.text = "edited on the standby"
    guest.take_as_standby()
    guest.take_as_primary()
    guest.publish()
    assert (libvirt.text, file.read_text()) == ("first as printed", "first")

    libvirt.text = "edited while stopped"
    guest.take_as_primary()
    guest.publish()
    assert file.read_text() == "edited while stopped"

    definition.forget("win")
    assert libvirt.text, "the primary keeps its guest"
    guest.take_as_standby()
    definition.forget("win")
    assert (libvirt.text, definition.recorded_modules()) == ("", set())


def test_a_former_primary_forgets_a_guest_that_is_removed_during_its_resync(tmp_path, monkeypatch):
    monkeypatch.setattr(definition, "RECORDS", tmp_path / "records")
    monkeypatch.setattr(systemd, "present", lambda: True)
    libvirt = Libvirt(monkeypatch)
    (tmp_path / "domain.xml").write_text("first")
    GuestDefinition("win", Domain("win"), tmp_path).take_as_primary()
    module = SimpleNamespace(name="win", libvirt="win", pair="a and b", is_on=lambda _: True)
    resyncing = SimpleNamespace(
        standing_of=lambda _: (ModuleState.SECOND, Readiness.TRANSIENT), standby_replica=lambda _: None
    )

    def step(*modules):
        config = SimpleNamespace(me=SimpleNamespace(name="a", role=Role.NODE), modules=modules, groups=())
        asyncio.run(LibvirtGuests(config, resyncing, print).step())

    step(module)
    assert libvirt.text
    step()
    assert not libvirt.text


def test_disks_move_and_backing_files_are_copied_under_free_names(tmp_path, monkeypatch):
    folder, paths = tmp_path / "farmd-win", [tmp_path / "one/disk.qcow2", tmp_path / "two/disk.qcow2"]
    for made in (folder, *(path.parent for path in paths)):
        made.mkdir()
    (tmp_path / "base.raw").write_bytes(b"base".ljust(1 << 16, b"\0"))
    for path in paths:
        subprocess.run(["qemu-img", "create", "-qf", "qcow2", "-b", "../base.raw", "-F", "raw", path], check=True)
    libvirt = Libvirt(monkeypatch)
    libvirt.text = domain_text("".join(map(DISK.format, paths)), "")

    disks.bring_in(Domain("win"), disks.plan_files(DomainXml(libvirt.text), folder))

    new_paths = DomainXml(libvirt.text).state_paths()
    assert new_paths == [f"{folder}/disk.qcow2", f"{folder}/new-disk.qcow2"]
    assert [path.exists() for path in (*paths, tmp_path / "base.raw")] == [False, False, True]
    for path in new_paths:
        image = json.loads(subprocess.check_output(["qemu-img", "info", "--output=json", path]))
        assert image["backing-filename"] == f"{folder}/base.raw"
