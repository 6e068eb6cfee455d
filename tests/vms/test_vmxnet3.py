# SPDX-License-Identifier: Apache-2.0
"""A whole farmd on a VLAN on a bond of two vmxnet3 cards, under the kernel of Debian 13: `make vms`.

node3 of an ordinary lab moves into a guest that runs on this machine's files. Each test builds on the one before.
"""

from __future__ import annotations

import json
import shutil
import socket
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from farmd.config.farm.values import Delivery
from farmd.host.net import ethtool
from farmd.lab import netns, render
from farmd.lab.lab import Lab
from farmd.lab.plan import PORT_BY_CONNECTION, VIP, VIP6
from tests.kernels.run import FOLDER, MODULES, find_kernel, run_in_guest
from tests.lab.conftest import MakeFarm, module_farm  # noqa: F401
from tests.support.readable import readable
from tests.vms.guests import PATIENCE_S, wait

pytestmark = [pytest.mark.lab, pytest.mark.timeout(2 * PATIENCE_S)]

NODES = {"node1", "node2", "node3"}
VLAN = 7
TAG = b"\x81\x00" + VLAN.to_bytes(2)
TRUNK = ("127.0.0.1", 7000)
CARDS = (("127.0.0.1", 7001), ("127.0.0.1", 7002))
"""QEMU exchanges each card's frames as datagrams, in node3's namespace."""
SHELL = """exec <>/dev/ttyS1; stty raw -echo; echo "ended 0" >&0
while read -r line; do sh -ec "$line" >&0 2>&0 </dev/null; printf "\\nended $?\\n" >&0; done"""


def tag_frames(has_ended: threading.Event) -> None:
    """The switch's two trunk ports. This machine's kernel may have no VLANs."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as cable, socket.socket(type=socket.SOCK_DGRAM) as trunk:
        cable.bind(("eth0", 3))  # ETH_P_ALL
        trunk.bind(TRUNK)
        while not has_ended.is_set():
            for source in readable([cable, trunk], 1):
                frame = source.recv(65536)
                if source is cable:
                    for card in CARDS:
                        trunk.sendto(frame[:12] + TAG + frame[12:], card)
                elif frame[12:16] == TAG:
                    cable.send(frame[:12] + frame[16:])


class BondedGuest:
    """Takes commands on its second serial line."""

    def __init__(self, lab: Lab, line: socket.socket) -> None:
        self.lab, self.host = lab, lab.plan.host("node3")
        self.home = lab.plan.home(self.host)
        self._line = line
        line.settimeout(PATIENCE_S)
        self._answer()

    def run(self, *commands: str) -> str:
        self._line.sendall("; ".join(commands).encode() + b"\n")
        return self._answer()

    def _answer(self) -> str:
        text = ""
        with self._line.makefile(errors="replace") as lines:
            for line in lines:
                if line.startswith("ended "):
                    assert line == "ended 0\n", text
                    return text
                text += line
        raise AssertionError(f"the guest has died: {text}")

    def start(self, files: Path) -> None:
        """The VLAN gets the name and the addresses of node3's interface."""
        self.run(
            "ip link set lo up", f"ip link add bond7 address {self.host.links[0].mac_text} type bond mode 1 miimon 100"
        )
        for number in range(len(CARDS)):
            card = f"card{number}"
            self.run(
                f"ip link set eth{number} name {card}", f"ip link set {card} master bond7", f"ethtool -K {card} lro off"
            )
        # QEMU's card passes no frames for a MAC address that the bond has given it.
        self.run("ip link set card0 promisc on", "ip link set card1 promisc on")
        self.run("ip link set bond7 up", f"ip link add link bond7 name eth0 type vlan id {VLAN}")
        self.run(*(f"ip {command}" for command in render.host_batch(self.host).splitlines()))
        farmd = f"{sys.executable} -P -m farmd.daemon --config {self.home}/farm.toml"
        self.run(
            f"mkdir -p {self.home.parent}",
            f"cp -a {files} {self.home}",
            f"setsid -f nginx -p {self.home}/nginx/ -c nginx.conf -e error.log >/dev/null 2>&1",
            f"FARMD_LAB={self.lab.plan.name} setsid -f {farmd} >/dev/console 2>&1",
        )

    def answers(self) -> set[str]:
        """Who answers clients whose packets all come by the guest; "" for a client without an answer."""
        found = set()
        for vip, host in ((VIP, VIP), (VIP6, f"[{VIP6}]")):
            entry = f"neigh replace {vip} dev eth0 lladdr {self.host.links[0].mac_text} nud permanent\n"
            netns.ip_batch(self.lab.plan.host("client1").namespace, entry)
            curl = ["curl", "-s", "--noproxy", "*", "--max-time", "10", f"http://{host}:{PORT_BY_CONNECTION}/"]
            for _ in range(20):
                found.add(self.lab.exec("client1", curl).stdout.strip())
                if "" in found:
                    return found
        return found


def vacate_node3(lab: Lab, files: Path) -> None:
    """Its files move to `files`, and its namespace becomes a piece of cable."""
    host = lab.plan.host("node3")
    netns.clear(host.namespace)
    shutil.rmtree(lab.plan.pins / host.name)
    shutil.copytree(lab.plan.home(host), files, ignore=shutil.ignore_patterns("*.sock"))
    netns.write_sysctls(host.namespace, render.sysctls(None))
    port = host.links[0].port
    cable = f"link del {port}\nlink add {port} up master br0 type veth peer name eth0 netns {host.namespace}\n"
    netns.ip_batch(lab.plan.switch, cable)
    netns.ip_batch(host.namespace, f"addr del {VIP}/32 dev lo\nlink set eth0 up\n")
    netns.in_namespace(lab.plan.switch, partial(ethtool.switch, port, ethtool.TX_CHECKSUM, False))


@pytest.fixture(scope="module")
def guest(module_farm: MakeFarm) -> Iterator[BondedGuest]:  # noqa: F811
    kernel = find_kernel(13)
    lab = module_farm(delivery=Delivery.DIRECTED, timing="slow").lab
    namespace = lab.plan.host("node3").namespace
    serial = str(lab.plan.directory / "serial.sock")
    devices = ["-serial", f"unix:{serial}"]
    for number, (address, port) in enumerate(CARDS):
        devices += ["-netdev", f"socket,id=n{number},udp={TRUNK[0]}:{TRUNK[1]},localaddr={address}:{port}"]
        devices += ["-device", f"vmxnet3,netdev=n{number},romfile="]
    modules = (*MODULES, "8021q", "vmxnet3", "nft_ct", "nft_fib_inet", "nft_reject_inet")
    boot = partial(
        run_in_guest, kernel, SHELL, modules=modules, devices=devices, show=partial(print, end="", flush=True)
    )
    has_ended = threading.Event()
    with ExitStack() as stack:
        files = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=FOLDER)), "node3")
        vacate_node3(lab, files)
        listener = stack.enter_context(socket.create_server(serial, family=socket.AF_UNIX))
        listener.settimeout(PATIENCE_S)
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(netns.clear, namespace)
        stack.callback(has_ended.set)
        pool.submit(netns.in_namespace, namespace, partial(tag_frames, has_ended))
        pool.submit(netns.in_namespace, namespace, boot)
        guest = BondedGuest(lab, stack.enter_context(listener.accept()[0]))
        guest.start(files)
        yield guest


def test_the_guest_serves_its_share_and_forwards_the_rest(guest: BondedGuest) -> None:
    wait("all three nodes answer", lambda: guest.answers() == NODES)


def test_the_filter_is_at_tc(guest: BondedGuest) -> None:
    status = json.loads(guest.run(f"curl -sf --unix-socket {guest.home}/api.sock http://localhost/v1/status"))
    assert [attachment["mode"] for attachment in status["data"]["filter"]] == ["tc"]
    assert "xdp" not in guest.run("ip link")


@pytest.mark.parametrize(
    "changes",
    [["card0 down"], ["card0 up", "card1 down"], ["card1 up", "bond7 mtu 2000"]],
    ids=["a card fails", "it returns and the other fails", "a new MTU"],
)
def test_all_clients_are_served_after_a_change_of_the_cards(guest: BondedGuest, changes: list[str]) -> None:
    guest.run(*(f"ip link set {change}" for change in changes))

    assert guest.answers() - {"node3"} == {"node1", "node2"}
    # On a busy machine the guest stalls for seconds, and may be in its hold-down.
    wait("all three nodes answer", lambda: guest.answers() == NODES)
