# SPDX-License-Identifier: Apache-2.0
"""The lab of whole servers itself: they boot, serve, and lose with their power what real ones would."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.base.errors import Refused
from farmd.lab import netns
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.servers.conftest import MakeServers

pytestmark = pytest.mark.lab


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers) -> Lab:
    return module_servers(2, clients=1)


def test_a_server_is_a_debian_of_its_own(lab: Lab) -> None:
    first, second = lab.server("node1"), lab.server("node2")

    assert first.run(["systemctl", "is-system-running"]).stdout == "running\n"
    assert [server.run(["hostname"]).stdout for server in (first, second)] == ["node1\n", "node2\n"]
    assert first.path("/etc/machine-id").read_text() != second.path("/etc/machine-id").read_text()
    assert str(VIP) not in first.run(["ip", "address"]).stdout


def test_clients_reach_its_services_and_each_answers_for_itself(lab: Lab) -> None:
    answers = [lab.exec("client1", ["curl", "-s", f"http://10.77.0.{last}/"]).stdout for last in (11, 12)]

    assert answers == ["node1\n", "node2\n"]


def test_one_servers_services_are_not_the_others(lab: Lab) -> None:
    lab.server("node1").run(["systemctl", "stop", "nginx"])

    assert lab.server("node2").run(["systemctl", "is-active", "nginx"]).stdout == "active\n"
    assert lab.exec("client1", ["curl", "-s", "http://10.77.0.12/"]).stdout == "node2\n"


def test_a_power_cut_takes_bridges_and_tracked_connections(lab: Lab) -> None:
    server = lab.server("node2")
    server.run(["ip", "link", "add", "podman0", "type", "bridge"])
    server.run(["nft", "table ip t { chain c { type filter hook input priority 0; ct state new counter; }; }"])
    lab.exec("client1", ["curl", "-s", "http://10.77.0.12/"])
    look = ["sh", "-c", "ip -brief link | grep -c podman0; cat /proc/sys/net/netfilter/nf_conntrack_count"]
    assert "0" not in server.run(look).stdout.split()

    lab.power("node2", Power.CUT)
    lab.power("node2", Power.ON)

    assert server.run(look).stdout.split() == ["0", "0"]


def test_a_power_cut_takes_what_was_not_flushed_and_nothing_else(lab: Lab) -> None:
    server = lab.server("node1")
    server.run(["sh", "-c", "echo kept > /srv/flushed; sync /srv/flushed /srv; echo lost > /srv/cached"])

    lab.power("node1", Power.CUT)
    with pytest.raises(Refused):
        server.run(["true"])
    lab.power("node1", Power.ON)

    assert server.path("/srv/flushed").read_text() == "kept\n"
    # The control: a lab that keeps this would let code pass that never calls fsync.
    assert server.run(["cat", "/srv/cached"]).stdout == ""


def test_a_power_cut_takes_the_rules_of_its_firewall(lab: Lab) -> None:
    server = lab.server("node1")
    assert server.run(["nft", "add", "table", "ip", "nat"]).returncode == 0

    lab.power("node1", Power.CUT)
    lab.power("node1", Power.ON)

    assert "nat" not in server.run(["nft", "list", "tables"]).stdout


def test_a_reboot_keeps_files_and_addresses(lab: Lab) -> None:
    server = lab.server("node2")
    server.run(["sh", "-c", "echo kept > /srv/cached"])
    before = server.run(["cat", "/proc/sys/kernel/random/boot_id"]).stdout

    lab.power("node2", Power.REBOOT)

    assert server.run(["cat", "/proc/sys/kernel/random/boot_id"]).stdout != before
    assert server.path("/srv/cached").read_text() == "kept\n"
    assert lab.exec("client1", ["curl", "-s", "http://10.77.0.12/"]).stdout == "node2\n"


def test_nothing_is_left_of_a_lab(make_servers: MakeServers) -> None:
    lab = make_servers(1, clients=1)
    lab.down()

    assert [name for name in netns.namespaces() if lab.plan.owns_namespace(name)] == []
    assert not lab.plan.directory.exists()
    assert list(Path("/sys/fs/cgroup").glob(f"**/farmd-lab-fl-{lab.plan.name}-*")) == []
    assert str(lab.plan.directory) not in Path("/proc/self/mountinfo").read_text()
    disks = [path.read_text() for path in Path("/sys/block").glob("loop*/loop/backing_file")]
    assert [disk for disk in disks if lab.plan.name in disk] == []
