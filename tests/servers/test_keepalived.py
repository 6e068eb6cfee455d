# SPDX-License-Identifier: Apache-2.0
"""The move from keepalived as the manual has it: systemd runs keepalived, and farmd's checks and hooks."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from tests.lab.floating import FLOATING
from tests.lab.keepalived.running import undisturbed_client
from tests.lab.traffic import curl
from tests.servers.conftest import MakeServers
from tests.servers.database import PAIR, form_farm
from tests.servers.installing import must

pytestmark = pytest.mark.lab

CONF = f"""
vrrp_script chk_nginx {{
    script "/usr/bin/pgrep -f nginx"
    user nobody
}}
vrrp_instance front {{
    interface eth0
    virtual_router_id 51
    @node1 priority 150
    virtual_ipaddress {{
        {FLOATING}/24
    }}
    track_script {{
        chk_nginx
    }}
    notify /usr/local/bin/note
}}
"""


def test_two_commands_replace_keepalived(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(len(PAIR), packages=("keepalived",))
    farm = Farm(lab)
    for node in PAIR:
        lab.server(node).path("/etc/keepalived/keepalived.conf").write_text(CONF)
        lab.server(node).path("/usr/local/bin/note").write_text('#!/bin/sh\necho "$*" >>/var/tmp/calls\n')
        must(lab, node, "chmod +x /usr/local/bin/note; systemctl enable keepalived; systemctl restart keepalived")
    form_farm(lab, package, has_vip=False)

    def is_master(node: str, priority: int) -> bool:
        is_told = must(lab, node, "tail -n 1 /var/tmp/calls || true").strip() == f"INSTANCE front MASTER {priority}"
        return is_told and curl(farm, "client1", f"http://{FLOATING}/", "-m", "1")[1] == node

    try:
        farm.wait("keepalived serves", lambda: is_master("node1", 150))
        must(lab, "node1", "cd /root; farmctl import keepalived /etc/keepalived/keepalived.conf")
        with undisturbed_client(farm, FLOATING):
            must(lab, "node1", "cd /root; farmctl import take-over --yes")
        for node in PAIR:
            said = must(lab, node, "systemctl is-active keepalived || systemctl is-enabled keepalived || true")
            assert said.split() == ["inactive", "disabled"]
        farm.wait("farmd serves", lambda: is_master("node1", 150))

        must(lab, "node1", "systemctl stop nginx")
        farm.wait("the backup takes over", lambda: is_master("node2", 100))
        must(lab, "node1", "systemctl start nginx")
        farm.wait("the VIP goes back", lambda: is_master("node1", 150))
    finally:
        for node in PAIR:
            report = "cat /var/tmp/calls; farmctl status --verbose; journalctl -n 40 -o cat -u farmd"
            print(lab.server(node).run(["sh", "-c", report]).stdout)
