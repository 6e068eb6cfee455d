# SPDX-License-Identifier: Apache-2.0
"""A node is down from its failure until after a module's removal, and carries that out when it is back."""

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.servers import libvirt_guests, stacks
from tests.servers.database import wait_state
from tests.servers.libvirt_guests import LabGuest, form_hosts
from tests.servers.stacks import containers, ctl, page, sh
from tests.support.servers.working_application import HOST, NAME, UPLOADS, deploy, running_units

pytestmark = pytest.mark.lab

GUEST = LabGuest("cam", 52, memory_mib=128, format="raw", has_uefi=False)


def outstanding(lab, node):
    """Return, by removed module, the nodes that lag and the node that keeps the data."""
    problems = (problem for problem in Farm(lab).status(node)["problems"] if problem["code"] == "removal-outstanding")
    return {values["removed"]: (values["lagging"], values["keeper"]) for values in (p["values"] for p in problems)}


def fail_over_and_remove(lab, module):
    sh(lab, "node1", "sync")
    lab.power("node1", Power.CUT)
    wait_state(lab, "node2", "ALONE (Ready)", 300, module)
    ctl(lab, "node2", f"module remove {module} --yes")


def bring_back(lab, module):
    is_shown = lambda: outstanding(lab, "node3").get(module) == (["node1"], "node2")  # noqa: E731
    Farm(lab).wait("a third node names the lagging node and the keeper", is_shown, seconds=120)
    lab.power("node1", Power.ON)
    for node in ("node2", "node3", "node1"):
        Farm(lab).wait("nothing is outstanding", lambda node=node: not outstanding(lab, node), seconds=240)
    assert lab.api("node1").mirrors().data["mirrors"] == []
    assert not [unit for unit in running_units(lab, "node1") if unit.endswith(f"@{module}")]


def test_a_former_primary_gives_a_removed_guest_up(make_servers, package):
    lab = make_servers(3, clients=1, packages=libvirt_guests.PACKAGES)
    form_hosts(lab, package)
    GUEST.define(lab, "node1")
    GUEST.protect(lab, "node1")

    fail_over_and_remove(lab, "cam")
    bring_back(lab, "cam")

    assert sh(lab, "node1", "virsh list --all --name").split() == []
    assert "cam.raw" in sh(lab, "node1", f"ls {GUEST.folder}")
    assert sh(lab, "node2", "virsh list --name").split() == ["cam"]
    GUEST.wait_answer(lab)


def test_a_removed_stack_stays_away_and_a_new_application_gets_nothing_of_its_namesake(make_servers, package):
    lab = stacks.cluster(make_servers, package, "docker")
    deploy(lab, "node1", "old", f"--vip {VIP}")
    ctl(lab, "node1", f"module add compose {stacks.FOLDER} --vip {VIP} --with node2 --yes")
    stacks.healthy(lab)
    sh(lab, "node1", f"runuser -u app-{NAME} -- touch {UPLOADS}/old")

    fail_over_and_remove(lab, "shop")
    ctl(lab, "node2", f"module remove {NAME} --yes")
    deploy(lab, "node2", "new")
    sh(lab, "node2", f"runuser -u app-{NAME} -- touch {UPLOADS}/new")
    bring_back(lab, "shop")

    stacks.healthy(lab)
    assert containers(lab, "node1", "--all") == []
    for node in ("node1", "node2"):
        assert sh(lab, node, f"ls {UPLOADS}; cat /srv/farm/{NAME}/release/index.html").split() == ["new", "new"]
    assert sh(lab, "node1", f"ls /srv/farm/.removed/{NAME}-*/uploads/media").split() == ["old"]
    assert page(lab, port=80, host=HOST) == "new"
