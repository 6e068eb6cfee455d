# SPDX-License-Identifier: Apache-2.0
"""A libvirt guest with qcow2, a backing file, UEFI and a TPM as a module. The tests share a cluster, in order."""

import json
import re
import time

import pytest

from farmd.lab.farm import Farm
from tests.servers.database import PAIR, get_power, lose_power, other, wait_state
from tests.servers.libvirt_guests import (
    IMAGES,
    PACKAGES,
    LabGuest,
    exchange,
    form_hosts,
    recording,
    sh,
    watching_the_wire,
)

pytestmark = pytest.mark.lab

GUEST = LabGuest("win", 50, has_tpm=True)
NEIGHBOUR = LabGuest("other", 51, has_uefi=False)
RAW = LabGuest("cam", 52, memory_mib=128, format="raw", has_uefi=False)
BACKUP = """[backup]
command = 'tar -cSf /srv/backup.tar "$@"'
restore = 'tar -xf /srv/backup.tar'
"""
CHECK = f'\n[[check]]\ntcp = "{GUEST.address}:7000"\ninterval = "2s"\nfall = 8\n'


@pytest.fixture(scope="module", params=[12, 13], ids="debian{}".format)
def lab(request, module_servers, package):
    lab = module_servers(3, clients=1, packages=PACKAGES, debian=(request.param,))
    form_hosts(lab, package)
    for guest in (GUEST, NEIGHBOUR):
        guest.define(lab, "node1")
    sh(lab, "node1", "virsh autostart --disable other; virsh start win")
    GUEST.wait_answer(lab)
    yield lab
    lab.down()


def refused(lab, node, command):
    done = lab.server(node).run(["sh", "-c", f"farmctl {command}"], timeout=600)
    assert done.returncode, done.stdout
    return " ".join((done.stdout + done.stderr).split())


def edit(lab, node, name, old, new):
    """As `virsh edit` does."""
    text = sh(lab, node, f"virsh dumpxml --inactive {name}")
    assert old in text
    lab.server(node).path("/srv/edited.xml").write_text(text.replace(old, new, 1))
    sh(lab, node, "virsh define /srv/edited.xml")


def edit_module(lab, more):
    sh(lab, "node1", f"cat >>/etc/farmd/modules/win/module.toml <<'end'\n{more}\nend\nfarmctl apply")


def wait_problem(lab, node, code, *, is_open=True):
    Farm(lab).wait(f"{code} is {is_open}", lambda: (code in Farm(lab).problems(node)) is is_open, seconds=120)


def switch_over(lab):
    """Move the guest, and return its new node."""
    node = GUEST.host(lab)
    sh(lab, node, "farmctl switchover win")
    GUEST.wait_on(lab, other(node))
    return other(node)


def test_what_would_stop_a_failover_is_named_before_anything_changes(lab):
    add = "module add vm other --with node2 --yes"
    before = sh(lab, "node1", f"virsh dumpxml other | tee /srv/other.xml; ls {IMAGES}")
    edit(lab, "node1", "other", "cache='none'", "cache='unsafe'")
    edit(lab, "node1", "other", "<devices>", "<devices><serial type='dev'><source path='/dev/ttyS0'/></serial>")
    text = refused(lab, "node1", add)
    assert ("ignores flushes" in text, "a serial port of the host" in text) == (True, True), text

    sh(lab, "node1", "virsh define /srv/other.xml; touch /srv/setup.iso")
    cdrom = "<disk type='file' device='cdrom'><source file='/srv/setup.iso'/><target dev='sda' bus='sata'/></disk>"
    edit(lab, "node1", "other", "<devices>", f"<devices>{cdrom}")
    edit(lab, "node1", "other", "bridge='br0'", "bridge='br7'")
    edit(lab, "node1", "other", "<memory unit='KiB'>262144", "<memory unit='GiB'>60")
    processor = "<cpu mode='custom' check='full'><model>SandyBridge</model><feature policy='require' name='vmx'/></cpu>"
    edit(lab, "node1", "other", re.search(r"(?s)<cpu .*</cpu>", before)[0], processor)
    text = refused(lab, "node1", add)
    for cause in ("lacks /srv/setup.iso", "lacks the bridge br7", "of memory, and needs", "its processor"):
        assert cause in text, text

    sh(lab, "node1", "virsh define /srv/other.xml")
    assert "has no such guest" in refused(lab, "node2", "module add vm win --with node1 --yes")
    assert "address of its own" in refused(lab, "node1", f"{add} --vip 10.77.0.100")
    assert sh(lab, "node1", f"virsh dumpxml other; ls {IMAGES}") == before
    assert lab.api("node1").modules().data["modules"] == []


def test_one_command_protects_it_without_a_reboot(lab):
    lab.server("node1").path("/srv/backup.toml").write_text(BACKUP)
    with GUEST.connect(lab, 120) as connection:
        boot = exchange(connection, "before")

        GUEST.protect(lab, "node1", "--backup /srv/backup.toml")

        assert exchange(connection, "after") == boot
    assert sh(lab, "node1", f"ls {IMAGES}").split() == ["farmd-win", "golden.img", "other.qcow2"]
    assert {"win.qcow2", "golden.img", "win_VARS.fd"} <= set(sh(lab, "node1", f"ls {GUEST.folder}").split())
    Farm(lab).wait("the standby has it", lambda: "win" in sh(lab, "node2", "virsh list --all --name"))
    for node in ("node1", "node2"):
        assert sh(lab, node, "virsh list --all --autostart --name").split() == []
    assert "<lab:note" in sh(lab, "node2", "virsh dumpxml win")
    sh(lab, "node1", "farmctl recover --restored win --yes; farmctl status --wait 120")


def test_a_switchover_keeps_a_connection_and_the_tpm_and_stays(lab):
    tpm = "sha256sum /var/lib/libvirt/swtpm/*/tpm2/*.permall"
    with watching_the_wire(lab, [GUEST]) as places, GUEST.connect(lab, 120) as connection:
        boot = exchange(connection, "hello")

        assert switch_over(lab) == "node2"

        assert exchange(connection, "moved") == boot
        time.sleep(15)  # Longer than the wait before a failback.
        assert (GUEST.host(lab), places["win"]) == ("node2", ["node1", "node2"])
    assert sh(lab, "node2", tpm)
    assert not {"memory.image", "memory.json"} & set(sh(lab, "node2", f"ls {GUEST.folder}").split())


def test_a_drain_moves_a_busy_guest_and_it_comes_home_afterwards(lab):
    switch_over(lab)
    with recording(lab, GUEST) as acknowledged:
        assert GUEST.say(lab, "churn", 60)
        sh(lab, "node1", "farmctl drain")
        assert "win" not in sh(lab, "node1", "virsh list --name").split()
        GUEST.wait_on(lab, "node2")
        acknowledged.wait_more(lab)
        sh(lab, "node1", "farmctl undrain")
        GUEST.wait_on(lab, "node1")
    assert len(set(acknowledged.boots.values())) == 1
    time.sleep(6)  # A story is over after four quiet seconds.
    stories = sh(lab, "node1", "farmctl why")
    assert ("node1 is its default primary" in stories, "is not running" in stories) == (True, False), stories


def test_a_crashed_guest_is_restarted(lab):
    boot = GUEST.wait_answer(lab)
    with recording(lab, GUEST):
        sh(lab, "node1", "kill -KILL $(cat /run/libvirt/qemu/win.pid)")
        GUEST.wait_answer(lab, but=boot)
    assert GUEST.host(lab) == "node1"


def test_it_runs_on_while_farmd_and_libvirt_restart(lab):
    with GUEST.connect(lab, 60) as connection:
        boot = exchange(connection, "hello")
        sh(lab, "node1", "systemctl restart libvirtd farmd")
        GUEST.wait_on(lab, "node1")
        assert exchange(connection, "hello") == boot


def test_a_second_guest_runs_on_the_other_node_and_leaves_the_first_alone(lab):
    """The new module's group comes first, so the group that opens the first guest's fence gets another index."""
    RAW.define(lab, "node2")
    with recording(lab, GUEST) as acknowledged:
        RAW.protect(lab, "node2")
        RAW.wait_answer(lab)
    assert (len(set(acknowledged.boots.values())), GUEST.host(lab)) == (1, "node1")


def test_patch_day_reboots_the_nodes_and_no_guest(lab):
    boots = [guest.wait_answer(lab) for guest in (GUEST, RAW)]
    first_processes = [lab.server(node).pid() for node in PAIR]

    def has_ended():
        return (
            bool(lab.server("node3").pid()) and not lab.server("node3").run(["farmctl", "patch", "--attach"]).returncode
        )

    lab.server("node3").run(["farmctl", "patch", "--reboot"])  # It ends with its own node's reboot.
    Farm(lab).wait("the patch has ended", has_ended, seconds=600)

    assert not {lab.server(node).pid() for node in PAIR}.intersection(first_processes)
    GUEST.wait_on(lab, "node1")
    RAW.wait_on(lab, "node2")
    assert [guest.wait_answer(lab) for guest in (GUEST, RAW)] == boots


def test_a_guest_that_is_removed_runs_on_as_a_plain_one(lab):
    boot = RAW.say(lab, "kept")
    assert "Run the command on node2" in refused(lab, "node1", "module remove cam --yes")

    sh(lab, "node2", "farmctl module remove cam --yes")

    assert (RAW.wait_answer(lab), "kept" in RAW.records(lab)) == (boot, True)
    assert sh(lab, "node2", "virsh list --autostart --name").split() == ["cam"]
    Farm(lab).wait("the standby forgets it", lambda: "cam" not in sh(lab, "node1", "virsh list --all --name"))
    assert "may be newer" in refused(lab, "node2", "module add vm cam --with node1 --yes")
    sh(lab, "node2", "virsh destroy cam; virsh undefine cam")


def test_an_edit_reaches_the_standby_and_a_later_disk_is_reported(lab):
    edit(lab, "node1", "win", "<name>win</name>", "<name>win</name><title>Doors</title>")
    Farm(lab).wait("the standby has the edit", lambda: "Doors" in sh(lab, "node2", "virsh dumpxml win"), seconds=60)

    sh(lab, "node1", f"truncate -s 1M {IMAGES}/late.raw; virsh attach-disk win {IMAGES}/late.raw vdb --config")
    wait_problem(lab, "node1", "guest-unprotected")
    assert "late.raw is not in the mirror" in refused(lab, "node1", "switchover win")
    assert "late.raw is not in the mirror" in refused(lab, "node1", "drain")
    sh(lab, "node1", "virsh detach-disk win vdb --config")
    wait_problem(lab, "node1", "guest-unprotected", is_open=False)

    sh(lab, "node2", "mv /srv/boot /srv/away")
    assert "node2 could not run the guest of win: it lacks /srv/boot" in refused(lab, "node1", "switchover win")
    sh(lab, "node2", "mv /srv/away /srv/boot")
    sh(lab, "node1", "farmctl status --wait 120")


def test_after_a_failed_restore_it_goes_back_with_its_memory(lab):
    boot = GUEST.wait_answer(lab)
    hook = "/etc/libvirt/hooks/qemu"
    sh(lab, "node2", f"mkdir -p {hook}.d; printf '#!/bin/sh\\n[ $2 != restore ]\\n' >{hook}; chmod +x {hook}")
    sh(lab, "node2", "systemctl restart libvirtd")

    refused(lab, "node1", "switchover win")

    assert GUEST.wait_answer(lab) == boot
    sh(lab, "node2", f"rm {hook}; systemctl restart libvirtd; farmctl module start win")
    GUEST.wait_on(lab, "node1")


def test_saved_memory_is_never_restored_over_another_disk(lab):
    """The guest is saved for a move that cannot end, and somebody changes its disk."""
    boot = GUEST.wait_answer(lab)
    sh(lab, "node1", "farmctl module pause win; touch /run/farm-libvirt/win/move; systemctl stop farm-libvirt@win")
    manifest = json.loads(sh(lab, "node1", f"cat {GUEST.folder}/memory.json"))
    assert list(manifest["disks"]) == [f"{GUEST.folder}/win.qcow2"]

    sh(lab, "node1", f"qemu-io -c 'write 63M 4k' {GUEST.folder}/win.qcow2; farmctl module resume win")

    GUEST.wait_answer(lab, but=boot)


def test_a_check_notices_a_hung_guest_but_a_shutdown_is_not_fought(lab):
    edit_module(lab, CHECK)
    Farm(lab).wait("the check passes", lambda: "7000" in json.dumps(lab.api("node1").module("win").data["checks"]))
    sh(lab, "node1", "farmctl status --wait 120")
    boot = GUEST.say(lab, "hang")
    time.sleep(2)
    boot = GUEST.wait_answer(lab, but=boot)
    sh(lab, "node1", "farmctl status --wait 120")

    assert GUEST.say(lab, "off") == boot
    time.sleep(30)  # Longer than the check needs to fail.
    text = " ".join(sh(lab, "node1", "farmctl status").split())
    assert ("stays off until `virsh start win`" in text, "win down" in text) == (True, True), text
    for node in PAIR:
        sh(lab, node, "timeout 60 farmctl switchover win")
    lose_power(lab, "node1")
    wait_state(lab, "node2", "ALONE (Ready)", name="win")
    assert sh(lab, "node2", "virsh domstate win").strip() == "shut off"
    sh(lab, "node2", "virsh start win")
    GUEST.wait_answer(lab, but=boot)
    get_power(lab, "node1")
    GUEST.wait_on(lab, "node1")


def test_a_backup_has_a_consistent_disk_and_restores(lab):
    with recording(lab, GUEST) as acknowledged:
        in_backup = set(acknowledged.boots)
        sh(lab, "node1", "farmctl module backup win")
    boot = GUEST.say(lab, "too-late")
    lab.server("node1").path("/srv/backup.tar").write_bytes(lab.server("node2").path("/srv/backup.tar").read_bytes())

    sh(lab, "node1", "farmctl module restore win --yes")

    GUEST.wait_answer(lab, but=boot)
    records = GUEST.records(lab)
    assert (in_backup <= records, "too-late" in records) == (True, False)
    GUEST.wait_on(lab, "node1")
    # As after a power cut, the disk may have leaked clusters. That is status 3.
    sh(lab, "node1", f"virsh suspend win; qemu-img check --force-share {GUEST.folder}/win.qcow2 || [ $? = 3 ]")
