# SPDX-License-Identifier: Apache-2.0
"""FRR as the lab's router, with BFD and ECMP; FRR or BIRD on the nodes, configured by `farmctl node bgp`."""

from __future__ import annotations

import json
import shutil
import signal
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY
from tests.lab.floating import shell
from tests.unit.fake_farmd import clean_environment, farmctl_command

ROUTER, ROUTER6 = "router", "fd77::254"
NODES_AS, ROUTER_AS = 65001, 65000
DAEMONS = {"node1": "frr", "node2": "frr", "node3": "bird"}


class Routers:
    """The routing daemons of one lab. They end with it."""

    def __init__(self, farm: Farm) -> None:
        self._farm, self._plan = farm, farm.lab.plan
        self._versions = (4,) if self._plan.is_routed else (4, 6)
        self._names = {str(one.ip): host.name for host in self._plan.serving for one in host.addresses}
        self._crash_folders: list[Path] = []

    def start(self) -> None:
        self.start_router()
        for node in DAEMONS:
            self.start_on(node)

    def start_router(self) -> None:
        settings = {"ipv4/ip_forward": "1", "ipv4/fib_multipath_hash_policy": "1"}
        if not self._plan.is_routed:
            settings |= {f"ipv4/conf/{name}/send_redirects": "0" for name in ("all", "br0")}
            settings |= {"ipv6/conf/br0/accept_dad": "0", "ipv6/conf/br0/disable_ipv6": "0"}
            settings |= {"ipv6/conf/all/forwarding": "1", "ipv6/fib_multipath_hash_policy": "1"}
        netns.write_sysctls(self._plan.switch, {f"net/{name}": value for name, value in settings.items()})
        if not self._plan.is_routed:
            netns.ip_batch(self._plan.switch, f"addr add {ROUTER6}/64 dev br0 nodad\n")
            for host in self._plan.hosts:
                netns.write_sysctls(host.namespace, {"net/ipv6/conf/eth0/accept_redirects": "0"})
                netns.ip_batch(host.namespace, f"route add default via {GATEWAY}\nroute add default via {ROUTER6}\n")
        self._start_frr(ROUTER, self._router_text())

    def start_on(self, node: str) -> None:
        host = self._plan.host(node)
        routers = host.links[0].gateways[:1] or (GATEWAY, ROUTER6)
        words = ["node", "bgp", DAEMONS[node], "--as", str(NODES_AS), "--router-as", str(ROUTER_AS)]
        command = farmctl_command(*words, *(f"--router={router}" for router in routers))
        argv = netns.enter(host.namespace, ["env", f"PYTHONPATH={clean_environment()['PYTHONPATH']}", *command])
        text = netns.tool(argv, subject=node)
        if DAEMONS[node] == "frr":
            self._start_frr(node, text)
            return
        folder = self._folder(node)
        (folder / "bird.conf").write_text(text)
        argv = ["bird", "-f", "-c", str(folder / "bird.conf"), "-s", str(self.socket_of(node))]
        netns.start_detached(host.namespace, argv, log=folder / "log")

    def kill_on(self, node: str) -> None:
        namespace = self._namespace(node)
        for process in netns.processes(namespace):
            with suppress(OSError):
                if Path(f"/proc/{process.pid}/comm").read_text().strip() in ("bgpd", "bfdd", "zebra", "bird"):
                    netns.send_signal(namespace, process, signal.SIGKILL)

    def socket_of(self, node: str) -> Path:
        return self._folder(node) / ("bgpd.vty" if DAEMONS[node] == "frr" else "bird.ctl")

    def vtysh(self, name: str, *commands: str) -> str:
        words = [word for command in commands for word in ("-c", command)]
        return netns.tool(["vtysh", "--vty_socket", str(self._folder(name)), *words], subject=name)

    def birdc(self, node: str, command: str) -> str:
        return shell(self._farm, node, f"birdc -s {self.socket_of(node)} {command}")

    def next_hops(self, vip: object) -> set[str]:
        """The nodes to which the router's kernel sends packets for `vip`."""
        argv = ["ip", "-n", self._plan.switch, "-6" if ":" in str(vip) else "-4", "-json", "route", "show", str(vip)]
        routes = json.loads(netns.tool(argv, subject=ROUTER) or "[]")
        return {self._names[hop["gateway"]] for route in routes for hop in route.get("nexthops", [route])}

    def bfd_sessions_up(self) -> int:
        return sum(peer["status"] == "up" for peer in json.loads(self.vtysh(ROUTER, "show bfd peers json")))

    def updates_received(self) -> int:
        neighbours = json.loads(self.vtysh(ROUTER, "show bgp neighbors json")).values()
        return sum(one["messageStats"]["updatesRecv"] for one in neighbours)

    def describe(self) -> None:
        for name in (ROUTER, *DAEMONS):
            print(f"==== {name}\n{(self._folder(name) / 'log').read_text()[-1500:]}")
            print(netns.tool(["ip", "-n", self._namespace(name), "-br", "address"], subject=name))
            with suppress(FarmError, AssertionError):
                if DAEMONS.get(name) == "bird":
                    print(self.birdc(name, "show protocols"), self.birdc(name, "show route"))
                else:
                    shown = ("bgp summary", "bfd peers brief", "ip route", "ipv6 route", "bgp all")
                    print(self.vtysh(name, *(f"show {what}" for what in shown)))

    def clean_up(self) -> None:
        """A daemon of FRR that is killed leaves a folder for crash logs behind."""
        for folder in self._crash_folders:
            shutil.rmtree(folder, ignore_errors=True)

    def _router_text(self) -> str:
        lines = ["route-map nodes permit 10", " set ipv6 next-hop prefer-global", f"router bgp {ROUTER_AS}"]
        lines += [f"bgp router-id {GATEWAY}", "no bgp ebgp-requires-policy", "no bgp default ipv4-unicast"]
        for version in self._versions:
            nodes = [one.ip for host in self._plan.serving for one in host.addresses if one.version == version]
            for node in nodes:
                lines += [f"neighbor {node} {what}" for what in (f"remote-as {NODES_AS}", "bfd")]
                # In a routed lab the router's addresses are /32, so no node is in its subnet.
                lines += [f"neighbor {node} disable-connected-check"] * self._plan.is_routed
            lines.append(f"address-family ipv{version} unicast")
            lines += [f"neighbor {node} {what}" for node in nodes for what in ("activate", "route-map nodes in")]
            lines.append("exit-address-family")
        return "\n".join(lines) + "\n"

    def _start_frr(self, name: str, text: str) -> None:
        folder = self._folder(name)
        shutil.chown(folder, "frr", "frr")
        for daemon in ("zebra", "bfdd", "bgpd"):
            (folder / f"{daemon}.vty").unlink(missing_ok=True)
            argv = [f"/usr/lib/frr/{daemon}", "-f", "/dev/null", "-P", "0", "--vty_socket", str(folder)]
            argv += ["-z", str(folder / "zserv.api"), "-i", str(folder / f"{daemon}.pid"), "--log", "stdout"]
            argv += ["--bfdctl", str(folder / "bfdd.sock")] * (daemon == "bfdd")
            netns.start_detached(self._namespace(name), argv, log=folder / "log")
            self._farm.wait(f"{daemon} runs on {name}", (folder / f"{daemon}.vty").exists)
            self._crash_folders.append(Path(f"/var/tmp/frr/{daemon}.{int((folder / f'{daemon}.pid').read_text())}"))
        (folder / "frr.conf").write_text(text)
        netns.tool(["vtysh", "--vty_socket", str(folder), "-f", str(folder / "frr.conf")], subject=name)

    def _namespace(self, name: str) -> str:
        return self._plan.switch if name == ROUTER else self._plan.host(name).namespace

    def _folder(self, name: str) -> Path:
        folder = self._plan.directory / f"bgp-{name}"
        folder.mkdir(exist_ok=True)
        return folder
