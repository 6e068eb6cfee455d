# SPDX-License-Identifier: Apache-2.0
"""Where a guest writes, by its definitions and as it runs. virsh is a stand-in."""

import os
from xml.etree import ElementTree

import pytest

from farmd.modules.libvirt import disks, needs, places, virsh
from farmd.modules.libvirt.domain_xml import DomainXml
from farmd.modules.libvirt.places import GuestScope
from farmd.modules.libvirt.virsh import Domain
from tests.unit.modules.libvirt.definitions import FOLDER, arguments, disk, guest


def define(monkeypatch, text):
    """Give the stand-in the definition `text`, and return the list of all that it gets, newest last."""
    texts = [text]
    monkeypatch.setattr(
        virsh, "virsh", lambda *_, text="", timeout_s=None: texts.append(text or texts[-1]) or texts[-1]
    )
    return texts


@pytest.mark.parametrize(
    ("words", "paths"),
    [
        (("-drive", "if=virtio,file=/srv/a,,b.raw"), ["/srv/a,b.raw"]),
        (("--blockdev", "driver=raw,file.driver=file,file.filename=/srv/a"), ["/srv/a"]),
        (("-blockdev", '{"driver": "file", "filename": "/dev/sdb"}'), ["/dev/sdb"]),
        (("-hdb", "/srv/a", "/srv/b"), ["/srv/a", "/srv/b"]),
        (("-drive", "file=/srv/a.iso,media=cdrom", "-drive", "file=/srv/b,readonly=on"), []),
        (("-fw_cfg", "name=opt/a,file=/srv/a"), []),
    ],
)
def test_a_drive_in_qemus_arguments_must_be_in_the_mirror(words, paths):
    obstacles = needs.own_obstacles([guest(top=arguments(*words))], [FOLDER])

    assert [obstacle["cause"].split()[0] for obstacle in obstacles] == paths


def test_what_only_the_running_guest_has_is_named_and_what_only_its_next_boot_has_is_not():
    more = guest(disk(f"{FOLDER}/more.raw", "vdb") + "<interface type='bridge'><mac address='m'/></interface>")

    assert len(needs.lost_at_boot([more, guest()])) == 2
    assert needs.lost_at_boot([guest(), more]) == needs.lost_at_boot([more]) == []


def test_links_outputs_and_open_files_outside_the_mirror_are_found(tmp_path, monkeypatch):
    folder = tmp_path / "farmd-win"
    folder.mkdir()
    (folder / "link.raw").symlink_to(tmp_path / "far.raw")
    (folder / "near.raw").symlink_to("win.raw")
    ports = f"""<serial type='file'><source path='/srv/serial'/><log file='/srv/declared/log'/></serial>
        <console type='file'><source path='/srv/serial'/><log file='{folder}/console'/></console>"""
    define(monkeypatch, guest(disk(folder / "link.raw", "vdb") + ports, system_disk=disk(folder / "near.raw")))
    monkeypatch.setattr(places, "PROCESS_IDS", tmp_path)
    monkeypatch.setattr(places.writes, "ALWAYS_LOCAL", ())
    (tmp_path / "win.pid").write_text(str(os.getpid()))

    with (tmp_path / "unnamed").open("w"), (tmp_path / "far.raw").open("w"), (folder / "win.raw").open("w"):
        escapes = places.escapes(GuestScope("win", [str(folder)], ["/srv/declared"]))

    [obstacle] = escapes.obstacles
    assert str(tmp_path / "far.raw") in obstacle["cause"]
    outputs = [place.path for place in escapes.outputs if place.path.startswith(("/srv", str(tmp_path)))]
    assert outputs == ["/srv/serial", str(tmp_path / "unnamed")]


def test_the_file_behind_a_link_comes_into_the_folder(tmp_path, monkeypatch):
    folder = tmp_path / "farmd-win"
    folder.mkdir()
    (tmp_path / "far.raw").write_text("far")
    (folder / "out.raw").symlink_to(tmp_path / "far.raw")
    (folder / "near.raw").write_text("near")
    (tmp_path / "in.raw").symlink_to(folder / "near.raw")
    texts = define(monkeypatch, guest(disk(tmp_path / "in.raw", "vdb"), system_disk=disk(folder / "out.raw")))

    disks.bring_in(Domain("win"), disks.plan_files(DomainXml(texts[-1]), folder))

    assert DomainXml(texts[-1]).state_paths() == [f"{folder}/new-out.raw", f"{folder}/near.raw"]
    assert {file.name: file.read_text() for file in folder.iterdir()} == {"new-out.raw": "far", "near.raw": "near"}
    assert not (tmp_path / "far.raw").exists()


def test_uefi_variables_that_libvirt_names_only_at_a_start_move_too():
    defined = DomainXml(guest(top="<os firmware='efi'><type>hvm</type></os>"))

    moved = DomainXml(defined.with_paths({"/var/lib/libvirt/qemu/nvram/win_VARS.fd": f"{FOLDER}/win_VARS.fd"}))

    assert (len(list(defined.unmirrored([FOLDER]))), list(moved.unmirrored([FOLDER]))) == (1, [])
    assert moved.root.findtext("os/nvram") == f"{FOLDER}/win_VARS.fd"
    assert not DomainXml(guest(top="<os firmware='efi'><loader stateless='yes'/></os>")).nvram


@pytest.mark.parametrize(
    "metadata", ["<note xmlns='urn:a'><text>ü</text></note>", "<ns0:a xmlns:ns0='urn:a'/><ns0:b xmlns:ns0='urn:b'/>"]
)
def test_metadata_keep_their_namespaces(metadata):
    text = guest(top=f"<metadata>{metadata}</metadata>")

    assert ElementTree.canonicalize(DomainXml(text).with_paths({})) == ElementTree.canonicalize(text)
