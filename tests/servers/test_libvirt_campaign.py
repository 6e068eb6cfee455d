# SPDX-License-Identifier: Apache-2.0
"""Two guests run crosswise, with qcow2, virtio and UEFI, while their nodes fail in turn."""

import itertools
from contextlib import contextmanager

import pytest

from tests.servers.database import get_power, lose_power, other
from tests.servers.libvirt_guests import PACKAGES, LabGuest, form_hosts, recording, sh, watching_the_wire

pytestmark = pytest.mark.lab

GUESTS = {"node1": LabGuest("one", 50), "node2": LabGuest("two", 51)}


@contextmanager
def power_cut(lab, node):
    lose_power(lab, node)
    yield
    get_power(lab, node)


@contextmanager
def pulled_cable(lab, node):
    lab.link_down(node, 0)
    yield
    lab.link_up(node, 0)


@contextmanager
def frozen(lab, node, units):
    """The old guest runs on, with its cable in. Only the kernel keeps it off the network."""
    units += f" farm-mirror@{GUESTS[node].name}"
    sh(lab, node, f"systemctl kill --signal=STOP {units}")
    yield
    sh(lab, node, f"systemctl kill --signal=CONT {units} || :")  # systemd's watchdog may have replaced farmd.


def frozen_daemons(lab, node):
    return frozen(lab, node, "farmd farm-engine")


def frozen_but_for_the_lease(lab, node):
    return frozen(lab, node, "farmd")


FAULTS = (power_cut, pulled_cable, frozen_daemons, pulled_cable, frozen_but_for_the_lease)
ROUNDS = list(zip(itertools.cycle(FAULTS), ["node1", "node2"] * 10))


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = module_servers(3, clients=1, packages=PACKAGES)
    form_hosts(lab, package)
    for node, guest in GUESTS.items():
        guest.define(lab, node)
        guest.protect(lab, node)
    return lab


@pytest.mark.parametrize(
    ("fault", "victim"), ROUNDS, ids=[f"{number}-{fault.__name__}" for number, (fault, _) in enumerate(ROUNDS, 1)]
)
def test_no_record_is_lost_and_no_guest_is_on_the_wire_twice(lab, fault, victim):
    survivor = other(victim)
    moving, staying = GUESTS[victim], GUESTS[survivor]
    for node, guest in GUESTS.items():
        guest.wait_on(lab, node)
    boot = moving.wait_answer(lab)
    with (
        watching_the_wire(lab, GUESTS.values()) as places,
        recording(lab, moving) as moved,
        recording(lab, staying) as stayed,
    ):
        with fault(lab, victim):
            new_boot = moving.wait_answer(lab, but=boot)
            moved.wait_more(lab)
        moving.wait_on(lab, victim)
        staying.wait_on(lab, survivor)

    # A frame of the old guest after the first of the new one would be two more changes of place.
    assert places == {moving.name: [victim, survivor, victim], staying.name: [survivor]}
    assert (set(moved.boots.values()), len(set(stayed.boots.values()))) == ({boot, new_boot}, 1)
