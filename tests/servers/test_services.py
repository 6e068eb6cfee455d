# SPDX-License-Identifier: Apache-2.0
"""Ordinary services on two whole servers, as their packages set them up; and restarts as administrators do them."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, VIP
from farmd.model.cluster.nodes import Power
from tests.lab.traffic import clients_there
from tests.servers.bytecode import install_on_all
from tests.servers.conftest import MakeServers
from tests.servers.installing import NODES, assert_served_by, must

pytestmark = pytest.mark.lab

SET_UP = f"""
ip route add default via {GATEWAY}
rm -f /etc/unbound/unbound.conf.d/*
printf 'server:\\n interface: 0.0.0.0\\n access-control: 10.77.0.0/24 allow\\n' >/etc/unbound/unbound.conf.d/lan.conf
printf '%s\\n' listen=YES anonymous_enable=YES no_anon_password=YES pasv_min_port=30000 pasv_max_port=30099 \\
    secure_chroot_dir=/var/run/vsftpd/empty seccomp_sandbox=NO isolate=NO isolate_network=NO >/etc/vsftpd.conf
hostname >/srv/ftp/who
systemctl restart unbound vsftpd
"""


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    lab = module_servers(len(NODES), clients=1, packages=("unbound", "vsftpd"))
    install_on_all(lab, package)
    for node in NODES:
        must(lab, node, SET_UP)
    said = must(lab, "node1", f"farmctl init --vip {VIP} --port 80 --port 53/udp --port 21 --port 30000-30099")
    must(lab, "node2", re.findall(r"farmctl join \S+ \S+", said)[0])
    assert_served_by(lab, NODES)
    return lab


def codes(lab: Lab, node: str) -> set[str]:
    return {one["code"] for one in Farm(lab).status(node)["problems"] if one["severity"] == "error"}


def clients(lab: Lab) -> list[str]:
    return [str(one.ip) for one in lab.plan.client_hosts[0].addresses if one.version == 4]


def test_the_finding_names_the_setting_that_makes_unbound_answer_from_the_vip(lab: Lab) -> None:
    Farm(lab).wait("it is found", lambda: codes(lab, "node1") == {"answers-from-wrong-address"}, seconds=120)
    assert "interface-automatic: yes" in must(lab, "node1", "farmctl status")
    refusal = must(lab, "node1", "! farmctl --json module add dns --yes 2>&1")
    assert ("name-server-not-at-vip" in refusal, "interface-automatic: yes" in refusal) == (True, True), refusal
    for node in NODES:
        must(lab, node, "echo ' interface-automatic: yes' >>/etc/unbound/unbound.conf.d/lan.conf")
        must(lab, node, "systemctl restart unbound")
    Farm(lab).wait("it is over", lambda: not codes(lab, "node1") | codes(lab, "node2"), seconds=60)


def test_passive_transfers_move_no_client(lab: Lab) -> None:
    assert_served_by(lab, NODES)
    before = Farm(lab).status("node1")["view"]["ballot"]
    curl = ["curl", "-sS", "-m", "4", f"ftp://{VIP}/who", "--interface"]
    assert {lab.exec("client1", [*curl, client]).stdout.strip() for client in clients(lab) * 3} == set(NODES)
    assert Farm(lab).status("node1")["view"]["ballot"] == before
    assert not codes(lab, "node1")


def test_a_restart_of_all_units_waits_for_a_download(lab: Lab) -> None:
    farm = Farm(lab)
    owners = {lab.api("node1").explain(one, 4711, str(VIP), 80, "tcp").data["owner"]: one for one in clients(lab)}
    curl = ["curl", "-sS", "-r", "0-2500", "--interface", owners["node2"], f"http://{VIP}/stream"]  # Ten seconds.
    with subprocess.Popen(lab.command("client1", curl), stdout=subprocess.PIPE) as download:
        farm.wait("it runs", lambda: bool(clients_there(farm, "node2")))
        journal = must(lab, "node2", "systemctl restart 'farm*'; journalctl --lines 60")
        assert (len(download.communicate(timeout=30)[0]), download.returncode) == (2501, 0), journal
    assert_served_by(lab, NODES)


def test_after_a_power_cut_one_waits_for_the_other_and_a_service_binds_to_the_vip(lab: Lab) -> None:
    must(lab, "node1", f"echo listen_address={VIP} >>/etc/vsftpd.conf")
    order = "mkdir /etc/systemd/system/farmd.service.d; printf '[Unit]\\nAfter=vsftpd.service\\n'"
    must(lab, "node1", f"{order} >/etc/systemd/system/farmd.service.d/late.conf; sync")
    for node in NODES:
        lab.power(node, Power.CUT)

    lab.power("node1", Power.ON)
    Farm(lab).wait("it waits", lambda: "waits-after-boot" in codes(lab, "node1"))
    assert not Farm(lab).status("node1")["lease"]["valid"]
    assert f"{VIP}:21" in must(lab, "node1", "ss -Hltn")
    look = "cat /proc/sys/net/ipv*/ip_nonlocal_bind"
    Farm(lab).wait("binding is strict again", lambda: must(lab, "node1", look).split() == ["0", "0"])

    lab.power("node2", Power.ON)
    assert_served_by(lab, NODES)


def test_the_check_of_a_name_server_fails_where_clients_would_drop_its_answers(lab: Lab) -> None:
    def are_answered() -> bool:
        queries = (["dig", "+tries=1", "+time=1", "-b", client, f"@{VIP}", "localhost"] for client in clients(lab))
        return all(lab.exec("client1", query).returncode == 0 for query in queries)

    def failing_checks() -> list[str]:
        return [one["resource"] for one in lab.api("node2").module("dns").data["checks"] if one["state"] == "down"]

    must(lab, "node1", "farmctl module add dns --yes; farmctl status --wait")
    assert are_answered()

    must(lab, "node2", "sed -i /interface-automatic/d /etc/unbound/unbound.conf.d/lan.conf; systemctl restart unbound")

    Farm(lab).wait("the check fails", lambda: any(name.startswith("dns.") for name in failing_checks()), seconds=90)
    Farm(lab).wait("node1 answers all clients", are_answered, seconds=30)
    assert not lab.api("node2").module("dns").data["serving"]
