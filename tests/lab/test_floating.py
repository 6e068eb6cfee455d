# SPDX-License-Identifier: Apache-2.0
"""Floating VIPs: all traffic goes to one node, which may be a router."""

from __future__ import annotations

import pytest

from farmd.config.farm.values import Delivery
from farmd.lab import netns
from farmd.lab.plan import PORT_BY_ADDRESS
from tests.lab.conftest import MakeFarm
from tests.lab.floating import FLOATING, NODES, calls, described_on_failure, hook_script, owner, shell, wait_owner
from tests.lab.traffic import curl

pytestmark = [pytest.mark.root, pytest.mark.lab]

FLOATING6, FAR = "fd77::150", "10.99.0.1"
MODULE = f"""
mode = "light"
floating = true
priorities = {{ node2 = 150, node3 = 120 }}
failback = true
failback_delay = "2s"
[[vip]]
address = "{FLOATING}"
[[vip]]
address = "{FLOATING6}"
[[check]]
command = "test ! -e FOLDER/broken-$(ip netns identify) && true"
interval = "200ms"
[[hook]]
command = "HOOK"
"""


@pytest.mark.parametrize("delivery", [Delivery.FLOOD, Delivery.DIRECTED])
@pytest.mark.rotates(1)
def test_a_router_has_its_vips_on_the_preferred_node(make_farm: MakeFarm, delivery: Delivery) -> None:
    farm = make_farm(delivery=delivery)
    plan = farm.lab.plan
    far_side = plan.host("client2").addresses[0].ip
    shell(farm, "client2", f"ip address add {FAR}/32 dev eth0")
    shell(farm, "client1", f"ip route add {FAR} via {FLOATING}")
    for node in NODES:
        settings = {"ipv4/ip_forward": 1, "ipv4/conf/all/send_redirects": 0, "ipv4/conf/eth0/send_redirects": 0}
        shell(farm, node, " && ".join(f"echo {value} >/proc/sys/net/{name}" for name, value in settings.items()))
        shell(farm, node, f"ip route add {FAR} via {far_side}")
        hook = "type nat hook postrouting priority 100;"
        rule = f"ip daddr {FAR} snat to {FLOATING}"
        netns.nft(plan.host(node).namespace, f"table ip router {{ chain out {{ {hook}\n{rule}\n}}\n}}\n")
        folder = plan.home(plan.host(node)) / "modules" / "gate"
        folder.mkdir(parents=True)
        text = MODULE.replace("FOLDER", str(plan.directory)).replace("HOOK", str(hook_script(farm)))
        (folder / "module.toml").write_text(text)
        farm.lab.api(node).reload()

    def wait_announced(node: str) -> None:
        """In `directed` the former owner forwards packets for the VIP, so an answer does not show this."""
        mac = plan.host(node).links[0].mac_text
        farm.wait(f"client1 knows {node}", lambda: mac in shell(farm, "client1", f"ip neighbour show {FLOATING}"))

    def serves_all(node: str) -> None:
        wait_owner(farm, "gate", node)
        for host in ("client1", next(other for other in NODES if other != node)):
            for vip in (FLOATING, f"[{FLOATING6}]"):
                url = f"http://{vip}:{PORT_BY_ADDRESS}/"
                farm.wait(f"{host} reaches {url}", lambda: curl(farm, host, url, "-m", "1")[1] == node)  # noqa: B023
        wait_announced(node)
        shell(farm, "client1", f"ping -c 2 -i 0.2 -W 2 {FAR}")  # Routed, and answered to the VIP.
        shell(farm, node, f"ping -c 1 -W 2 -I {FLOATING} {far_side}")
        other = next(host for host in plan.serving if host.name != node)
        assert curl(farm, node, f"http://{other.addresses[0].ip}/", "--interface", FLOATING)[1] == other.name

    with described_on_failure(farm):
        serves_all("node2")
        shell(farm, "client1", "ip neighbour flush dev eth0")  # Now it has to ask.
        serves_all("node2")
        farm.wait("nothing is wrong", lambda: not any(farm.status(node)["problems"] for node in NODES))

        farm.wait("its hook has run", lambda: calls(farm, "node2")[-1:] == ["INSTANCE gate MASTER 150"])
        known = len(calls(farm, "node2"))
        (broken := plan.directory / f"broken-{plan.host('node2').namespace}").touch()
        serves_all("node3")
        broken.unlink()
        assert farm.wait("it is back", lambda: owner(farm, "gate") == "node2") >= 2
        serves_all("node2")
        farm.wait("its hooks have run", lambda: len(calls(farm, "node2")) >= known + 3)
        assert calls(farm, "node2")[known:] == [f"INSTANCE gate {one} 150" for one in ("FAULT", "BACKUP", "MASTER")]
        assert any("another node is preferred" in event["text"] for event in farm.events("node3"))

        farm.lab.kill("node2")
        farm.wait("the next one answers", lambda: curl(farm, "client1", f"http://{FLOATING}/", "-m", "1")[1] == "node3")
        wait_announced("node3")
        shell(farm, "client1", f"ping -c 1 -W 2 {FAR}")
