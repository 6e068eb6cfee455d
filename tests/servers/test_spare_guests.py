# SPDX-License-Identifier: Apache-2.0
"""A stack and a guest lose their primary twice, and get a new standby each time. The second is the first lost node."""

import pytest

from farmd.lab.plan import VIP
from tests.servers import libvirt_guests, spares, stacks
from tests.servers.database import SERVES, get_power, lose_power, wait_state

pytestmark = pytest.mark.lab


def test_a_stack_gets_new_standbys_with_its_release_and_images(make_servers, package):
    lab = stacks.cluster(make_servers, package, "docker")
    stacks.compose(lab, "node1", "up --detach --wait")
    assert stacks.page(lab, "/cgi-bin/order?1", address="10.77.0.11") == "ordered\n"
    spares.heal_soon(lab)
    stacks.ctl(lab, "node1", f"module add compose {stacks.FOLDER} --vip {VIP} --with node2 --yes")
    wait_state(lab, "node2", "SECOND (Ready)", name="shop")

    lose_power(lab, "node1")
    spares.wait_proven(lab, "shop", "node2", "node3")
    get_power(lab, "node1")
    spares.wait_returned(lab, "node1")
    assert stacks.containers(lab, "node1") == []
    assert stacks.page(lab, "/cgi-bin/order?2") == "ordered\n"

    lose_power(lab, "node2")
    spares.wait_proven(lab, "shop", "node3", "node1")
    assert stacks.orders(lab) == {1, 2}


def test_a_guest_gets_new_standbys_and_its_lost_primary_forgets_it(make_servers, package):
    guest = libvirt_guests.LabGuest("cam", 52, memory_mib=128, has_uefi=False)
    lab = make_servers(3, clients=1, packages=libvirt_guests.PACKAGES)
    libvirt_guests.form_hosts(lab, package)
    spares.heal_soon(lab)
    guest.define(lab, "node1")
    libvirt_guests.sh(lab, "node1", "virsh start cam")
    guest.wait_answer(lab)
    guest.protect(lab, "node1")
    guest.wait_answer(lab)
    assert guest.say(lab, "before", 60)

    lose_power(lab, "node1")
    spares.wait_proven(lab, "cam", "node2", "node3")
    get_power(lab, "node1")
    spares.wait_returned(lab, "node1")
    assert libvirt_guests.sh(lab, "node1", "virsh list --all --name").split() == []

    lose_power(lab, "node2")
    wait_state(lab, "node3", SERVES, 300, "cam")
    spares.wait_proven(lab, "cam", "node3", "node1")
    guest.wait_answer(lab)
    assert "before" in guest.records(lab)
