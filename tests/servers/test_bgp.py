# SPDX-License-Identifier: Apache-2.0
"""The guide to BGP on a whole server: farmd in its sandbox, and Debian's FRR with a socket for its own group."""

from __future__ import annotations

import time

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY
from tests.lab.routers import Routers
from tests.servers.bytecode import install
from tests.servers.documents import recipe
from tests.servers.installing import must

pytestmark = pytest.mark.lab

FAR = "198.51.100.1"


def test_the_guide_announces_a_vip_outside_of_the_subnet(make_servers, package) -> None:
    lab = make_servers(1, packages=("frr",), clients=1)
    farm, server = Farm(lab), lab.server("node1")
    routers = Routers(farm)

    def codes() -> set[str]:
        return {one["code"] for one in farm.status("node1")["problems"] if one["code"].startswith("bgp-")}

    try:
        routers.start_router()
        install(lab, "node1", package)
        must(lab, "node1", f"farmctl init --vip {FAR} --port 80 --delivery directed")
        must(lab, "node1", r"sed -i 's/^\[farm\]$/&\nbgp = true/' /etc/farmd/farm.toml; farmctl apply")
        farm.wait("farmd misses bgpd", lambda: codes() == {"bgp-daemon-down"}, seconds=60)
        must(lab, "node1", r"sed -i -E 's/^(bgpd|bfdd)=no/\1=yes/' /etc/frr/daemons")
        must(lab, "node1", recipe("how-to/bgp.md", "bgp frr").replace("192.0.2.1", str(GATEWAY)))
        farm.wait("the router has the route", lambda: routers.next_hops(FAR) == {"node1"}, seconds=60)
        exported = [{"vip": FAR, "announced": True, "exported": True}]
        farm.wait("farmd knows that", lambda: farm.status("node1")["bgp"] == exported and not codes())
        assert lab.exec("client1", ["curl", "-sS", "-m", "5", f"http://{FAR}/"]).stdout == "node1\n"

        must(lab, "node1", "systemctl stop farmd")
        until_s = time.monotonic() + 8  # Longer than an announcement lasts by itself.
        while time.monotonic() < until_s:
            assert routers.next_hops(FAR) == {"node1"}
            time.sleep(0.2)
        must(lab, "node1", "systemctl stop farm-engine")
        farm.wait("it is withdrawn", lambda: not routers.next_hops(FAR))
    except BaseException:
        print(server.run(["sh", "-c", "farmctl status; ip address; journalctl -n 80 -o cat"]).stdout)
        raise
    finally:
        routers.clean_up()
