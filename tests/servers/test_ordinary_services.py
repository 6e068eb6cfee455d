# SPDX-License-Identifier: Apache-2.0
"""Debian's services under the generic template `mirror`. All tests share one lab, and the last ones one power cut."""

import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.servers.database import PAIR, add_module, form_farm, wait_listed
from tests.servers.installing import must
from tests.servers.ordinary import PACKAGES, SERVICES

pytestmark = pytest.mark.lab

DHCP_SETTINGS = """
echo INTERFACESv4=eth0 >/etc/default/isc-dhcp-server
echo 'subnet 10.77.0.0 netmask 255.255.255.0 { range 10.77.0.150 10.77.0.160; }' >/etc/dhcp/dhcpd.conf
"""
BOOT_FILES = """
install -d -o daemon -g adm -m 2750 /srv/boot
install -d -o bin -g mail -m 711 /srv/boot/v1
install -d -o daemon -g mail -m 770 /srv/boot/v1/images
"""
OTHER_GROUP_ID = """
systemctl stop postfix
old=$(stat -c %g /usr/sbin/postdrop)
groupmod --gid 777 postdrop
find /usr/sbin /var/spool/postfix -gid $old -exec chgrp postdrop {} +
chmod g+s /usr/sbin/postdrop /usr/sbin/postqueue
"""
"""As on a server that got its packages in another order."""
each_service = pytest.mark.parametrize("service", SERVICES, ids=lambda service: service.unit)


@pytest.fixture(scope="module")
def lab(module_servers):
    return module_servers(3, clients=1, packages=PACKAGES, clone_of=form_farm)


def shell(lab, host, line):
    """Run a line on a node, or on client1 with the programs that node3 has."""
    argv = ["timeout", "120" if host in PAIR else "20", "sh", "-ec", line]
    if host == "client1":
        argv = netns.enter(lab.plan.host(host).namespace, lab.server("node3").command(argv, outer_network=True))
    else:
        argv = lab.command(host, argv)
    return subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def test_dovecots_folder_in_run_is_not_taken_for_its_data(lab):
    said = shell(lab, "node1", f"farmctl module add mirror --name dovecot --service dovecot --vip {VIP} --with node2")
    assert said.returncode
    assert "/var/lib/dovecot" in said.stderr
    assert "/run/" not in said.stdout + said.stderr


@pytest.fixture(scope="module")
def dhcp(lab):
    """ISC's DHCP server, which Debian starts from an init script."""
    for node in PAIR:
        must(lab, node, DHCP_SETTINGS)
    must(lab, "node1", f"{BOOT_FILES} systemctl restart isc-dhcp-server")
    directories = "--directory /var/lib/dhcp --directory /srv/boot/v1/images"
    add_module(lab, "mirror", "dhcp", f"--service isc-dhcp-server {directories}")
    return lab


def dhcpd_pids(lab, node):
    """The processes at the server's port. A drill's is in another network."""
    return set(shell(lab, node, "ss -Hlunp sport = 67 | grep -oP 'pid=\\K\\d+'").stdout.split())


def test_dhcpd_no_longer_starts_at_boot(dhcp):
    assert [shell(dhcp, node, "systemctl is-enabled isc-dhcp-server").stdout for node in PAIR] == ["disabled\n"] * 2


def test_a_dead_dhcpd_is_restarted(dhcp):
    (pid,) = dhcpd_pids(dhcp, "node1")
    must(dhcp, "node1", f"kill -9 {pid}")
    Farm(dhcp).wait("it runs again", lambda: dhcpd_pids(dhcp, "node1") - {pid}, seconds=60)
    wait_listed(dhcp, "node1", "dhcp", "Ready")


def test_a_switchover_names_the_dhcp_setting_that_the_standby_lacks(dhcp):
    must(dhcp, "node1", "echo 'host printer { hardware ethernet 02:00:00:00:09:07; }' >>/etc/dhcp/dhcpd.conf")
    said = shell(dhcp, "node1", "farmctl switchover dhcp")
    must(dhcp, "node1", DHCP_SETTINGS)
    assert said.returncode
    assert "/etc/dhcp/dhcpd.conf" in said.stderr


def test_dhcpd_moves_without_its_pid_file_and_finds_the_same_owners_and_modes(dhcp):
    look = "stat -c '%U %G %a' /srv/boot /srv/boot/v1 /srv/boot/v1/images"
    before = must(dhcp, "node1", look)
    must(dhcp, "node1", "rm /run/dhcpd.pid; farmctl switchover dhcp")
    assert [len(dhcpd_pids(dhcp, node)) for node in PAIR] == [0, 1]
    assert must(dhcp, "node2", look) == before


@pytest.fixture(scope="module")
def five(lab):
    must(lab, "node2", OTHER_GROUP_ID)
    for service in SERVICES:
        for node in PAIR:
            must(lab, node, f"{service.set_up}; systemctl restart {service.unit}")
        directories = " ".join(f"--directory {one}" for one in service.directories)
        add_module(lab, "mirror", service.unit, f"--service {service.unit} {directories}")
    return lab


@each_service
def test_the_standby_passes_its_drill_unasked(five, service):
    passed = f"the standby of {service.unit} last passed its drill"
    Farm(five).wait(passed, lambda: passed in shell(five, "node2", "farmctl status").stdout, seconds=120)


@pytest.fixture(scope="module")
def acknowledged(five):
    """Cut the primary's power while clients store 1, 2, 3 and so on. Returns each service's last confirmed number."""
    counts = dict.fromkeys(SERVICES, 0)
    is_cut = threading.Event()

    def store(service):
        while not is_cut.is_set():
            if (said := shell(five, "client1", f"N={counts[service] + 1}; {service.store}")).returncode:
                print(service.unit, said.stderr)
                return
            counts[service] += 1
            is_cut.wait(0.2)  # Five busy clients would starve the servers.

    with ThreadPoolExecutor(len(SERVICES)) as pool:
        clients = {service: pool.submit(store, service) for service in SERVICES}
        try:
            Farm(five).wait(
                "all store", lambda: all(counts[one] >= 10 or clients[one].done() for one in SERVICES), seconds=90
            )
            five.power("node1", Power.CUT)
            five.link_down("node1")
        finally:
            is_cut.set()
    return counts


@each_service
def test_a_power_cut_loses_nothing_that_a_client_has_stored(five, acknowledged, service):
    count = acknowledged[service]
    assert count >= 10
    wait_listed(five, "node2", service.unit, "ALONE  Ready", seconds=60)
    host = "node2" if service.is_read_on_server else "client1"
    stored = {str(number) for number in range(1, count + 1)}

    def is_all_there():
        missing = stored - set(shell(five, host, service.read).stdout.split())
        print("missing:", sorted(missing))
        return not missing

    Farm(five).wait(f"all {count} are read", is_all_there)
    again = shell(five, "client1", f"N={count + 2}; {service.store}")  # The next one may have arrived unconfirmed.
    assert again.returncode == 0, again.stderr
