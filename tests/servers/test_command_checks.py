# SPDX-License-Identifier: Apache-2.0
"""Command checks and hooks under systemd 252 and 257, through the routine maintenance of a server."""

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers.database import form_farm
from tests.servers.installing import NODES, must

pytestmark = pytest.mark.lab

# It writes where farmd's sandbox could not, and to the output that it has inherited.
DAEMON = "mkdir /usr/{0} 2>/dev/null || exit 0; (while echo && touch /usr/{0}/lives; do sleep 0.2; done) &"
MODULE = f"""
mode = "light"
floating = true

[[vip]]
address = "ADDRESS"

[[check]]
name = "nginx"
command = "echo $(cat /proc/self/cgroup) >>/run/runs; systemctl is-active nginx"
interval = "300ms"
timeout = "10s"
fall = 1

[[check]]
name = "starts"
command = "{DAEMON.format("by-check")}"

[[hook]]
on = ["master", "backup"]
command = "{DAEMON.format("by-hook")}"

[[hook]]
on = ["fault"]
command = "touch /run/fault"
"""
MAINTENANCE = [
    "for _ in 1 2 3; do systemctl daemon-reload; done",
    "for _ in $(seq 8); do systemctl daemon-reexec; until systemctl is-active nginx; do :; done; done",
    "systemctl restart dbus systemd-journald",
    "systemctl restart farm-checks",
    "systemctl kill --signal=KILL --kill-whom=main farm-checks",
    "systemctl restart farmd",
]


def test_maintenance_fails_no_check_and_ends_no_daemon(make_servers, package):
    lab = make_servers(2, clients=1, debian=(12, 13))
    farm = Farm(lab)
    form_farm(lab, package)
    for number in (1, 2):
        folder = f"/etc/farmd/modules/vip{number}"
        must(lab, "node1", f"mkdir -p {folder}")
        lab.server("node1").path(f"{folder}/module.toml").write_text(MODULE.replace("ADDRESS", str(VIP + number)))
    must(lab, "node1", "farmctl apply")

    def is_served():
        return lab.exec("client1", ["curl", "-sf", "--max-time", "2", f"http://{VIP + 1}/"]).returncode == 0

    def next_runs(node):
        """The control groups of the next runs."""
        runs = lab.server(node).path("/run/runs")
        runs.write_text("")
        farm.wait("the check runs", lambda: runs.read_text().count("\n") > 5, seconds=60)
        return set(runs.read_text().splitlines())

    try:
        farm.wait("the VIP is served", is_served, seconds=60)
        for node in NODES:
            path = lab.server(node).path
            farm.wait("the hook has run", path("/usr/by-hook").exists, seconds=60)
            next_runs(node)
            assert len(next_runs(node)) == 1
            path("/run/fault").unlink(missing_ok=True)
            for line in MAINTENANCE:
                must(lab, node, line)
                next_runs(node)
                assert not path("/run/fault").exists(), line
            for sign in (path("/usr/by-check/lives"), path("/usr/by-hook/lives")):
                sign.unlink()
                farm.wait(f"{sign} is written again", sign.exists)
            assert is_served()
        must(lab, "node2", "systemctl stop nginx")
        farm.wait("a real failure counts", lab.server("node2").path("/run/fault").exists)
    finally:
        for node in NODES:
            print(must(lab, node, "journalctl -n 40 -u farmd -u farm-checks"))
