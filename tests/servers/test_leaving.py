# SPDX-License-Identifier: Apache-2.0
"""A node that leaves or is removed stops all that farmd has started there. The tests build on each other."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.servers import stacks
from tests.servers.stacks import containers, ctl, farmctl, page, sh, write
from tests.support.servers.working_application import HOST, NAME, UPLOADS, deploy, running_units

pytestmark = pytest.mark.lab

NODES = ("node1", "node2", "node3")
SECRET = "only-for-members"
DAEMON = {"farmd", "farm-web", "farm-drain", "farm-cover", "farm-bind", "farm-checks"}
APPLICATION = {f"farm-app-{NAME}@web", f"farm-app-{NAME}@worker-thumbs", f"farm-static@{NAME}", "farm-proxy@proxy"}
AGENT = """#!/bin/sh
case $1 in
meta-data) echo '<resource-agent name="flag"><version>1.0</version><parameters/><actions/></resource-agent>' ;;
start) touch /run/flag ;;
stop) rm -f /run/flag ;;
monitor) [ -e /run/flag ] || exit 7 ;;
esac
"""
MODULES = {
    "own/module.toml": 'services = ["own"]\n',
    "flag/module.toml": 'mode = "light"\npriorities = { node2 = 0, node3 = 0 }\n[[ocf]]\nagent = "bin/flag"\n',
    "flag/bin/flag": AGENT,
}


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = stacks.cluster(module_servers, package, "docker")
    for node in NODES:
        write(lab, {"own.service": "[Service]\nExecStart=sleep infinity\n"}, "/etc/systemd/system", node)
        sh(lab, node, "mkdir -m 755 /srv/hold; systemctl start own")
    sh(lab, "node1", "ln -sf /usr/share/zoneinfo/Asia/Kathmandu /etc/localtime")
    sh(lab, "node1", f"echo {SECRET} | farmctl module secret {NAME} TOKEN")
    deploy(lab, "node1", "first", f"--vip {VIP}")
    write(lab, MODULES, "/etc/farmd/modules")
    ctl(lab, "node1", "apply")
    ctl(lab, "node1", f"module add compose {stacks.FOLDER} --vip {VIP} --with node2 --yes")
    stacks.healthy(lab)
    sh(lab, "node1", f"runuser -u app-{NAME} -- touch {UPLOADS}/photo")
    for node in NODES:
        wait(lab, "the upload has spread", lambda node=node: exists(lab, node, f"{UPLOADS}/photo"))
    return lab


def wait(lab, what, condition):
    Farm(lab).wait(what, condition, seconds=180)


def exists(lab, node, path):
    return lab.server(node).run(["test", "-e", path]).returncode == 0


def application(lab, node):
    return json.loads(lab.server(node).run(["farmctl", "--json", "status"]).stdout)["data"]["applications"][0]


def main_pid(lab, node, unit):
    return int(sh(lab, node, f"systemctl show --value --property=MainPID {unit}"))


def files_with_secret(lab, node):
    return sh(lab, node, f"grep -rls {SECRET} /var/lib/farmd /etc/farmd /run/farmd /srv/farm || true").split()


def assert_only_the_users_own_is_left(lab, node, *more):
    assert running_units(lab, node) <= {*DAEMON, *more}
    assert sh(lab, node, f"pgrep -l -u app-{NAME} || true; pgrep -lx 'syncthing|haproxy|nginx' || true") == ""
    assert containers(lab, node) == []
    assert main_pid(lab, node, "own")
    assert exists(lab, node, f"{UPLOADS}/photo")


def test_a_restart_of_farmd_stops_nothing(lab):
    units = sorted(running_units(lab, "node1") - DAEMON)
    before = [main_pid(lab, "node1", unit) for unit in units]
    sh(lab, "node1", "systemctl restart farmd")
    stacks.healthy(lab)
    assert {*APPLICATION, "farm-compose@shop", "farm-mirror@shop"} <= set(units)
    assert [main_pid(lab, "node1", unit) for unit in units] == before


def test_a_timer_has_the_zone_of_the_node_that_has_deployed_it(lab):
    deploy(lab, "node2", "second")
    for node in NODES:
        [timer] = application(lab, node)["timers"]
        assert (timer["schedule"], timer["next"][11:16]) == ("03:00 Asia/Kathmandu", "21:15")
    assert "Asia/Kathmandu" in ctl(lab, "node3", "status")


def test_a_node_that_leaves_lets_its_workers_finish_stops_all_and_starts_it_again(lab):
    stacks.healthy(lab)
    node = application(lab, "node1")["workers"]["mail"][0]
    own = main_pid(lab, node, "own")
    sh(lab, node, "touch /srv/hold/mail /srv/hold/thumbs")

    def is_past_its_deadline():
        """Modules get 20 s to move."""
        return "node-leaving" in Farm(lab).problems(node) and time.monotonic() - began_s > 30

    with ThreadPoolExecutor() as pool:
        began_s = time.monotonic()
        leave = pool.submit(ctl, lab, node, "node leave --within 0")
        try:
            wait(lab, "only the job holds the node", is_past_its_deadline)
            sh(lab, node, "rm /srv/hold/mail")
            wait(lab, "the other worker holds the stop", lambda: "node-stopping" in Farm(lab).problems(node))
            assert not leave.done()
        finally:
            sh(lab, node, "rm -f /srv/hold/*")
        leave.result()

    for worker in ("mail", "thumbs"):
        lines = sh(lab, node, f"journalctl -q -o cat -t farm-app-{NAME}@worker-{worker}").splitlines()
        assert lines[-1] == "job finished"
    assert_only_the_users_own_is_left(lab, node, "farm-registers")
    assert files_with_secret(lab, node)
    assert page(lab, port=80, host=HOST) == "second"

    ctl(lab, node, "undrain")
    stacks.healthy(lab)
    assert running_units(lab, node) >= APPLICATION
    assert main_pid(lab, node, "own") == own


def test_what_no_other_node_can_take_over_stops_too(lab):
    assert exists(lab, "node1", "/run/flag")
    if not containers(lab, "node1"):
        ctl(lab, "node2", "switchover shop")
    assert page(lab, "/cgi-bin/order?7") == "ordered\n"
    ctl(lab, "node2", "module stop shop")

    ctl(lab, "node1", "node leave --force --within 0")

    assert_only_the_users_own_is_left(lab, "node1", "farm-registers")
    assert not exists(lab, "node1", "/run/flag")
    ctl(lab, "node1", "undrain")
    ctl(lab, "node2", "module start shop")
    stacks.healthy(lab)
    assert exists(lab, "node1", "/run/flag")
    assert stacks.orders(lab) == {7}
    ctl(lab, "node1", "module remove flag --yes")  # Its priorities name the node that is removed next.


def test_a_removed_node_forgets_the_secrets_and_stays_out_until_it_joins_again(lab):
    ctl(lab, "node1", "node remove node3 --yes")

    wait(lab, "it knows", lambda: "node-removed" in Farm(lab).problems("node3"))
    wait(lab, "its votes end", lambda: "farm-registers" not in running_units(lab, "node3"))
    assert files_with_secret(lab, "node3") == []
    sh(lab, "node3", "systemctl restart farmd")
    wait(lab, "it still knows", lambda: "node-removed" in Farm(lab).problems("node3"))
    assert "removed-node-stays-out" in farmctl(lab, "node3", "--json undrain")[1]
    assert_only_the_users_own_is_left(lab, "node3")

    invitation = json.loads(sh(lab, "node1", "farmctl --json invite"))["data"]
    sh(lab, "node3", f"mv /etc/farmd/farm.toml /root; farmctl join {invitation['address']} {invitation['token']}")
    wait(lab, "it runs all again", lambda: running_units(lab, "node3") >= APPLICATION)
    stacks.healthy(lab)
    assert SECRET in sh(lab, "node3", f"cat /proc/{main_pid(lab, 'node3', f'farm-app-{NAME}@web')}/environ")


def test_a_node_that_was_replaced_while_it_was_away_stops_when_it_learns_of_it(lab):
    sh(lab, "node3", "sync")
    lab.power("node3", Power.CUT)
    wait(lab, "it is lost", lambda: farmctl(lab, "node1", "node replace node3 --yes")[0] == 0)
    lab.power("node3", Power.ON)
    sh(lab, "node3", "systemctl start own")

    wait(lab, "it has left", lambda: Farm(lab).status("node3")["phase"] == "left")
    wait(lab, "it has no secret", lambda: not files_with_secret(lab, "node3"))
    wait(lab, "its votes end", lambda: running_units(lab, "node3") <= DAEMON)
    assert_only_the_users_own_is_left(lab, "node3")
    assert "node-removed" in Farm(lab).problems("node3")
    assert str(VIP) not in sh(lab, "node3", "ip address")


@pytest.mark.parametrize(("node", "before"), [("node2", "systemctl stop farmd"), ("node1", "true")])
def test_the_removal_of_the_package_stops_all_also_if_farmd_does_not_run(lab, node, before):
    assert running_units(lab, node) >= APPLICATION
    sh(lab, node, f"{before}; apt-get -qy remove farmd")
    assert running_units(lab, node) == set()
    assert_only_the_users_own_is_left(lab, node)
