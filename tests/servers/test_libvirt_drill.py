# SPDX-License-Identifier: Apache-2.0
"""A guest from virt-install: what it writes, its standby's drill, and its state after a move. In this order."""

import json

import pytest

from farmd.lab.farm import Farm
from tests.servers.database import get_power, lose_power, wait_state
from tests.servers.libvirt_guests import IMAGES, PACKAGES, LabGuest, exchange, form_hosts, sh, watching_the_wire

pytestmark = pytest.mark.lab

GUEST = LabGuest("win", 50)
ADD = "module add vm win --with node2 --yes"
_NO_SECURE_BOOT = "firmware.feature0.name=secure-boot,firmware.feature0.enabled=no"
_KERNEL = f"kernel=/srv/boot/vmlinuz,initrd=/srv/boot/initrd,kernel_args='quiet no_timer_check addr={GUEST.address}'"
INSTALL = f"""
cd {IMAGES}
mkdir /srv/disks; echo licence >/srv/licence.bin; truncate -s 1M /srv/setup.iso; truncate -s 64M golden.img
mkfs.ext4 -q golden.img
qemu-img create -q -f qcow2 -b {IMAGES}/golden.img -F raw /srv/disks/win.qcow2
ln -s /srv/disks/win.qcow2 win.qcow2
virt-install -q --name win --memory 256 --vcpus 1 --import --osinfo debian11 --virt-type qemu --noautoconsole \
    --disk {IMAGES}/win.qcow2 --disk /srv/setup.iso,device=cdrom --network bridge=br0,mac={GUEST.mac} --graphics vnc \
    --boot "uefi,{_NO_SECURE_BOOT},{_KERNEL}" --serial file,path=/srv/out/serial --tpm default \
    --sysinfo type=fwcfg,entry0.name=opt/lab/licence,entry0.file=/srv/licence.bin
virsh change-media win sda --eject --live --config
"""
LEFT_OVERS = """
virsh list --all --name; ls /sys/class/net; ls -A /srv/out /run/farm-trial 2>/dev/null || true
find /var/lib/libvirt /var/log/libvirt /var/log/swtpm /run/libvirt -name '*drill*' -o -name '*farmd-trial'
ls /var/lib/libvirt/swtpm
"""


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = module_servers(3, clients=1, packages=PACKAGES)
    form_hosts(lab, package)
    for node in ("node1", "node2"):
        sh(lab, node, "mkdir /srv/out")
    sh(lab, "node1", INSTALL)
    yield lab
    lab.down()


def refusal(lab, node, command):
    """Return the finding with which a command fails, and all that it says."""
    done = lab.server(node).run(["sh", "-c", f"farmctl --json {command}"], timeout=600)
    assert done.returncode, done.stdout
    return json.loads(done.stderr.splitlines()[-1])["data"].get("finding"), done.stdout + done.stderr


def wait_problem(lab, node, code, *, is_open=True):
    Farm(lab).wait(f"{code} is {is_open}", lambda: (code in Farm(lab).problems(node)) is is_open, seconds=120)


def standing(lab, node):
    return lab.api(node).module("win").data.get("guest")


def wait_no_drill(lab, node):
    Farm(lab).wait("no drill runs", lambda: not lab.api(node).module("win").data["trial"]["running"], seconds=120)


def test_what_the_mirror_would_miss_is_named_before_anything_changes(lab):
    before = sh(lab, "node1", f"virsh dumpxml --inactive win | tee /srv/win.xml; ls {IMAGES}")
    sh(lab, "node1", "virt-xml -q win --edit --qemu-commandline='-drive file=/srv/more.raw'")
    code, text = refusal(lab, "node1", ADD)
    assert (code, "-drive" in text) == ("guest-unfit", True), text

    sh(lab, "node1", "virsh define /srv/win.xml")
    code, text = refusal(lab, "node1", ADD)
    assert (code, "--disposable /srv/out/serial" in text) == ("guest-unfit", True), text
    assert sh(lab, "node1", f"virsh dumpxml --inactive win; ls {IMAGES}") == before


def test_a_guest_that_cannot_start_on_its_standby_is_named_when_it_is_added(lab):
    GUEST.wait_answer(lab)
    with GUEST.connect(lab, 120) as connection:
        boot = exchange(connection, "before")

        text = sh(lab, "node1", f"farmctl {ADD} --disposable /srv/out/serial --directory {GUEST.folder}")

        assert exchange(connection, "after") == boot
    for named in (f"{IMAGES}/win.qcow2", "win_VARS.fd", "/var/lib/libvirt/swtpm/", "/srv/out/serial", "licence.bin"):
        assert named in text, text
    assert sh(lab, "node1", "ls /srv/disks") == ""
    wait_problem(lab, "node2", "standby-test-failed")
    assert "licence.bin" in refusal(lab, "node1", "switchover win")[1]


def test_a_drill_stays_off_the_network_and_leaves_nothing_behind(lab):
    sh(lab, "node2", "echo licence >/srv/licence.bin")
    with watching_the_wire(lab, [GUEST]) as places:
        sh(lab, "node1", "farmctl module drill win --standby")
    wait_no_drill(lab, "node2")

    assert places["win"] == ["node1"]
    left = sh(lab, "node2", LEFT_OVERS)
    assert not [word for word in ("drill", "farmd-trial", "vnet", "serial") if word in left], left
    assert sh(lab, "node2", "ls /var/lib/libvirt/swtpm").split() == sh(lab, "node1", "virsh domuuid win").split()
    sh(lab, "node1", "farmctl status --wait 120")


def test_a_disk_that_is_a_link_to_the_outside_is_reported(lab):
    link = f"{GUEST.folder}/link.raw"
    sh(
        lab,
        "node1",
        f"truncate -s 1M /srv/far.raw; ln -s /srv/far.raw {link}; virsh attach-disk win {link} vdb --config",
    )
    wait_problem(lab, "node1", "guest-unprotected")
    assert "/srv/far.raw" in refusal(lab, "node1", "switchover win")[1]

    sh(lab, "node1", f"virsh detach-disk win vdb --config; rm {link}")
    wait_problem(lab, "node1", "guest-unprotected", is_open=False)


def test_a_paused_guest_arrives_paused(lab):
    sh(lab, "node1", "virsh suspend win")
    Farm(lab).wait("farmd knows", lambda: standing(lab, "node1") == "paused")

    sh(lab, "node1", "farmctl switchover win")

    assert sh(lab, "node2", "virsh domstate win; virsh -q resume win").strip() == "paused"
    GUEST.wait_on(lab, "node2")


def test_a_disk_of_the_running_guest_alone_is_reported_and_a_move_that_reboots_it_fails(lab):
    """QEMU saves no guest that has a VMDK image."""
    attach = f"""cd {GUEST.folder}; truncate -s 1M live.raw; qemu-img create -q -f vmdk old.vmdk 1M
        virsh attach-disk win $PWD/live.raw vdb --live
        virsh attach-disk win $PWD/old.vmdk vdc --subdriver vmdk --mode readonly --live"""
    GUEST.wait_answer(lab)
    sh(lab, "node2", attach)
    wait_problem(lab, "node2", "guest-runs-otherwise")

    code, text = refusal(lab, "node2", "switchover win")

    assert (code, standing(lab, "node1")) == ("guest-changed-by-move", "booted"), text
    GUEST.wait_on(lab, "node1")
    sh(lab, "node1", "farmctl switchover win")
    assert standing(lab, "node2") == "resumed"


def test_a_drill_gives_way_to_a_takeover_and_the_guest_is_given_back(lab):
    GUEST.wait_on(lab, "node2")
    lab.api("node1").drill("win", standby=True)
    Farm(lab).wait("the clone runs", lambda: "farmd-drill-win" in sh(lab, "node1", "virsh list --name"), seconds=120)

    lose_power(lab, "node2")

    wait_state(lab, "node1", "ALONE (Ready)", 120, "win")
    assert sh(lab, "node1", "virsh list --name").split() == ["win"]
    get_power(lab, "node2")
    boot = GUEST.wait_answer(lab)
    assert {"before", "after"} <= GUEST.records(lab)
    GUEST.wait_on(lab, "node1")

    sh(lab, "node1", "farmctl module remove win --yes")

    assert GUEST.wait_answer(lab) == boot
    Farm(lab).wait("the standby forgets it", lambda: not sh(lab, "node2", "virsh list --all --name").split())
    for node in ("node1", "node2"):
        left = sh(lab, node, LEFT_OVERS)
        assert not [word for word in ("drill", "farmd-trial") if word in left], left
