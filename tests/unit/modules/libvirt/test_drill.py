# SPDX-License-Identifier: Apache-2.0
"""What a drill gives libvirt, and how it reads the answer. virsh is a stand-in; whole servers have the real one."""

import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.drill_program import NodeDrill
from farmd.base.programs import CommandEnd
from farmd.config.module.reader import parse_module
from farmd.modules.libvirt import domain_xml, drill, virsh
from farmd.modules.libvirt.domain_xml import DomainXml
from tests.unit.modules.libvirt.definitions import FOLDER, ORDINARY, arguments, disk, guest


@pytest.fixture
def standby(tmp_path, monkeypatch):
    clone, tpm_clone = tmp_path / "folder/clone", tmp_path / "tpm/clone"
    for folder in (clone, tpm_clone):
        folder.mkdir(parents=True)
    for module in (drill, domain_xml):
        monkeypatch.setattr(module, "TPM_STATES", str(tmp_path / "swtpm"))
    monkeypatch.setattr(drill, "_LOGS", ())
    job = NodeDrill("win", 30, {FOLDER: str(clone), str(tmp_path / "swtpm/u"): str(tpm_clone)})
    node = SimpleNamespace(clone=clone, tpm=tpm_clone, job=job, made=[], end=CommandEnd(0, "farmd-drill-win\n", ""))

    def attempt(*_, text="", timeout_s=None):
        node.made += [DomainXml(text)] if text else []
        return node.end if text else CommandEnd(0, "", "")

    def run(text):
        (clone / "domain.xml").write_text(text)
        return drill.run(job)

    monkeypatch.setattr(virsh, "attempt", attempt)
    monkeypatch.setattr(virsh, "is_installed", lambda: True)
    node.run = run
    return node


def test_the_clone_is_another_guest_that_writes_only_into_the_clone_and_leads_nowhere(standby, tmp_path):
    header = ["-u", "-b", f"{FOLDER}/base.raw", "-F", "raw", standby.clone / "top.qcow2", "1M"]
    subprocess.run(["qemu-img", "create", "-qf", "qcow2", *header], check=True)
    (standby.clone / "link").symlink_to(f"{FOLDER}/top.qcow2")
    (standby.tpm / "state").write_text("keys")
    devices = f"""<tpm><backend type='emulator'/></tpm><vsock/><audio id='2' type='file' path='{tmp_path}/sound'/>
        <serial type='file'><source path='{tmp_path}/serial'/><log file='{FOLDER}/log'/></serial>
        <serial type='tcp'><source mode='bind' host='192.0.2.1' service='23'/></serial>"""
    ordinary = ORDINARY.replace("/run/libvirt/qemu/channel/1-win", str(tmp_path))
    top = f"<os><nvram>{FOLDER}/vars.fd</nvram></os>"

    assert standby.run(guest(ordinary + devices, top, disk(f"{FOLDER}/link", kind="qcow2"))).good

    [made] = standby.made
    *files, tpm = (Path(place.path) for place in made.places())
    assert files == [standby.clone / name for name in ("top.qcow2", "base.raw", "vars.fd")]
    assert (made.name, tpm.name != "u", (tpm / "state").read_text()) == ("farmd-drill-win", True, "keys")
    assert made.values("devices/interface", "type") == ["ethernet"]
    assert made.values("devices/interface/link", "state") == ["down"]
    assert made.values("devices/serial/source", "service") == ["0"]
    assert [made.root.find(place) for place in ("devices/interface/source", ".//vsock", ".//channel/source")] == [
        None
    ] * 3
    drill.clean(standby.job)
    assert not tpm.exists()


@pytest.mark.parametrize(
    "text",
    [
        guest(disk("/srv/far.raw", "vdb")),
        guest(disk(f"{FOLDER}/link", "vdb")),
        guest("<disk type='block'><source dev='/dev/sdb'/></disk>"),
        guest("<hostdev/>"),
        guest("<teleporter/>"),
        guest(top=arguments("-netdev", "user,id=a")),
    ],
)
def test_a_guest_whose_clone_could_reach_the_outside_is_not_started(standby, text):
    (standby.clone / "link").symlink_to("/srv/far.raw")

    assert (bool(standby.run(text).hindrance), standby.made) == (True, [])


def test_a_folder_that_the_real_guest_would_lack_fails_the_drill(standby):
    verdict = standby.run(guest("<serial type='file'><source path='/srv/no-such-folder/serial'/></serial>"))

    assert (verdict.good, verdict.hindrance, "/srv/no-such-folder" in verdict.message) == (False, "", True)


def test_libvirts_cause_names_the_real_paths(standby):
    errors = f"error: Failed to create domain from /dev/stdin\nerror: {standby.clone}/win.raw is damaged\n"
    standby.end = CommandEnd(0, "", errors)

    verdict = standby.run(guest())

    assert (verdict.good, verdict.doubt, verdict.last_lines) == (False, "", (f"{FOLDER}/win.raw is damaged",))


def test_a_crash_fails_the_drill_but_an_end_for_a_real_guest_does_not(standby):
    standby.end = CommandEnd(0, "event 'lifecycle' for domain 'farmd-drill-win': Stopped Failed\nother\n", "")
    assert not standby.run(guest()).good

    standby.end = CommandEnd(0, "event 'lifecycle' for domain 'farmd-drill-win': Stopped Destroyed\n", "")
    with pytest.raises(OSError, match="ended"):
        standby.run(guest())


@pytest.mark.parametrize(("key", "is_tried"), [("", True), ('trial = "manual"\n', False)])
def test_a_guest_has_drills_unless_its_module_says_otherwise(key, is_tried):
    text = f'mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv/win"]\n{key}[libvirt]\ndomain = "win"\n'

    assert parse_module(text, Path("win/module.toml")).pair.tries_standby is is_tried
