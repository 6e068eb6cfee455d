# SPDX-License-Identifier: Apache-2.0
"""OCF agents of a mirror module, from the package and under systemd. A stand-in for Hetzner sets the client's route."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP
from tests.servers.conftest import MakeServers
from tests.servers.counting import add_counter, ask_counter
from tests.servers.database import ETCD, PAIR, etcd_runs, form_farm, wait_state
from tests.servers.installing import must
from tests.unit.modules.hetzner_api import READ_ONLY, TOKEN, HetznerApi

pytestmark = pytest.mark.lab

SECRET = "open-sesame"
AGENT = """#!/bin/sh
case $1 in
meta-data) echo '<resource-agent><parameters><parameter name="password" required="1"/></parameters></resource-agent>' ;;
start) echo "$OCF_RESKEY_password" | tee "$HA_RSCTMP/own" ;;
stop) rm -f "$HA_RSCTMP/own" ;;
monitor) [ -e "$HA_RSCTMP/own" ] || exit 7 ;;
esac
"""
TABLES = f"""
[[ocf]]
agent = "bin/own"
secret_files = {{ password = "/srv/password" }}

[[ocf]]
agent = "farmd:hetzner-floating-ip"
routes_vip = true
interval = "1s"
parameters = {{ ip = "{VIP}", endpoint = "ENDPOINT" }}
"""


def test_a_floating_ip_follows_a_mirrors_primary(make_servers: MakeServers, package: Path, tmp_path: Path) -> None:
    lab = make_servers(len(PAIR), clients=1)
    farm, folder = Farm(lab), "/etc/farmd/modules/one"

    def route(ip: str, node: str) -> None:
        lab.exec("client1", ["ip", "route", "replace", ip, "via", str(lab.plan.host(node).addresses[0].ip)])

    def wait_serves(node: str) -> None:
        ask = ["bash", "-c", ask_counter(str(VIP), 8081)]
        farm.wait(f"{node} serves", lambda: api.holder() == node and bool(lab.exec("client1", ask).stdout), seconds=90)
        wait_state(lab, node, "PRIM (Ready)", name="one")
        look = "cat /run/resource-agents/own 2>/dev/null || true"
        wanted = [SECRET * (one == node) for one in PAIR]
        farm.wait("the agent runs only there", lambda: [must(lab, one, look).strip() for one in PAIR] == wanted)

    def is_unfit() -> bool:
        return any(one["code"] == "ocf-standby-unfit" for one in farm.status("node1")["problems"])

    api = netns.in_namespace(lab.plan.switch, lambda: HetznerApi(str(GATEWAY), str(VIP), route=route))
    with api, etcd_runs(lab, tmp_path):
        try:
            form_farm(lab, package, delivery="external")
            must(lab, "node1", f"farmctl cluster tiebreaker {ETCD}")
            add_counter(lab, "one", 8081)
            for node in PAIR:
                must(lab, node, "mkdir /etc/hcloud; install -m 600 -o nobody /dev/null /srv/password")
                lab.server(node).path("/srv/password").write_text(SECRET)
                lab.server(node).path("/etc/hcloud/token").write_text(TOKEN)
            must(lab, "node1", f"mkdir -p {folder}/bin; install /dev/null {folder}/bin/own")
            lab.server("node1").path(f"{folder}/bin/own").write_text(AGENT)
            with lab.server("node1").path(f"{folder}/module.toml").open("a") as file:
                file.write(TABLES.replace("ENDPOINT", api.endpoint))
            must(lab, "node1", "farmctl apply")
            wait_serves("node1")

            lab.server("node2").path("/etc/hcloud/token").write_text(READ_ONLY)
            farm.wait("the primary knows of the standby's token", is_unfit, seconds=60)
            assert "token_readonly" in lab.server("node1").run(["farmctl", "switchover", "one"]).stderr
            lab.server("node2").path("/etc/hcloud/token").write_text(TOKEN)
            farm.wait("that is over", lambda: not is_unfit(), seconds=60)
            wait_state(lab, "node2", "SECOND (Ready)", name="one")
            must(lab, "node1", "farmctl switchover one")
            wait_serves("node2")

            told = must(lab, "node1", "journalctl; farmctl events; grep -rIh '' /var/lib/farmd/modules /etc/farmd")
            assert SECRET not in told
            assert TOKEN not in told
        finally:
            for node in PAIR:
                report = "farmctl status; farmctl status one; journalctl -n 40 -o cat -u farmd"
                print(lab.server(node).run(["sh", "-c", report]).stdout)
